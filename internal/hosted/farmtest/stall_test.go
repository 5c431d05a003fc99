package farmtest

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// Clients that stall must not hold unlimited memory, and must not keep others from large manifests (P4).
func TestStalledManifestPushesAreInterrupted(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		n := testfarm.Start(t, testfarm.Options{Servers: 1}).Nodes[0]
		app := testfarm.HostedAt(t, n, "team/app")
		large := largeIndex(t)
		conns := startManifestPushes(app, fmt.Sprintf("Content-Length: %d\r\n\r\n{", oci.MaxManifestBytes))

		r := app.Do(http.MethodPut, "/manifests/2", bytes.NewReader(large.Raw), "Content-Type", large.MediaType)
		if r.Status != http.StatusServiceUnavailable || r.Header.Get("Retry-After") == "" {
			t.Fatalf("large push with a full budget = %d, headers %v; want 503 and Retry-After", r.Status, r.Header)
		}
		app.PushSmallImage(18300, "small")

		time.Sleep(time.Second)
		app.Put(large, "2")
		testfarm.NoError(t, conns[0].SetReadDeadline(time.Now().Add(time.Second)))
		response, err := http.ReadResponse(bufio.NewReader(conns[0]), nil)
		testfarm.NoError(t, err)
		defer func() { _ = response.Body.Close() }()
		if body, _ := io.ReadAll(response.Body); response.StatusCode != http.StatusRequestTimeout {
			t.Errorf("oldest stalled push = %d %s; want 408", response.StatusCode, body)
		}
	})
}

// largeIndex returns a manifest that needs a share of the memory budget.
func largeIndex(t *testing.T) testfarm.Document {
	t.Helper()
	return testfarm.ManifestOf(t, oci.MediaTypeOCIIndex, map[string]any{
		"manifests":   []any{},
		"annotations": map[string]string{"padding": strings.Repeat("x", 100<<10)},
	})
}

// A client that sends a few bytes at a time must not be able to keep its memory.
func TestStalledPushIsJudgedByProgress(t *testing.T) {
	for name, c := range map[string]struct{ stepBytes, want int }{
		"slow":    {32 << 10, http.StatusServiceUnavailable},
		"trickle": {1, http.StatusCreated},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				n := testfarm.Start(t, testfarm.Options{Servers: 1}).Nodes[0]
				app := testfarm.HostedAt(t, n, "team/app")
				conns := startManifestPushes(app, fmt.Sprintf("Content-Length: %d\r\n\r\n", oci.MaxManifestBytes))

				for range 4 {
					time.Sleep(500 * time.Millisecond)
					for _, conn := range conns {
						_, err := conn.Write(make([]byte, c.stepBytes))
						testfarm.NoError(t, err)
					}
				}

				large := largeIndex(t)
				r := app.Do(http.MethodPut, "/manifests/2", bytes.NewReader(large.Raw), "Content-Type", large.MediaType)
				if r.Status != c.want {
					t.Errorf("large push with a full budget = %d; want %d", r.Status, c.want)
				}
			})
		})
	}
}

// The size of a chunked manifest is unknown at first, so it reserves the maximum until it has arrived.
func TestChunkedManifestReturnsUnusedMemory(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		n := testfarm.Start(t, testfarm.Options{Servers: 1}).Nodes[0]
		app := testfarm.HostedAt(t, n, "team/app")
		large := largeIndex(t)

		n.Disk.DelaySyncs(500 * time.Millisecond) // keeps the pushes in progress
		chunks := fmt.Sprintf("%x\r\n%s\r\n0\r\n\r\n", len(large.Raw), large.Raw)
		startManifestPushes(app, "Content-Type: "+large.MediaType+"\r\nTransfer-Encoding: chunked\r\n\r\n"+chunks)
		app.Put(large, "2")
		n.Disk.Repair()
	})
}

// startManifestPushes starts enough pushes to fill the memory budget. rest follows the Host header of each request.
func startManifestPushes(app testfarm.HostedRepository, rest string) (conns []net.Conn) {
	t, n := app.T, app.Node
	t.Helper()
	for range 16 {
		conn, err := n.Host.NewProcess().DialContext(t.Context(), "tcp", n.Config.Registry.Listen[0])
		testfarm.NoError(t, err)
		t.Cleanup(func() { _ = conn.Close() })

		_, err = fmt.Fprintf(conn, "PUT /v2/%s/manifests/1 HTTP/1.1\r\nHost: localhost\r\n%s", app.Name, rest)
		testfarm.NoError(t, err)
		conns = append(conns, conn)
		time.Sleep(10 * time.Millisecond)
	}
	return conns
}
