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
	const stalled = 16 // fills the memory budget
	testfarm.Test(t, func(t *testing.T) {
		n := testfarm.Start(t, testfarm.Options{Servers: 1}).Nodes[0]
		app := testfarm.HostedAt(t, n, "team/app")
		large := testfarm.ManifestOf(t, oci.MediaTypeOCIIndex, map[string]any{
			"manifests":   []any{},
			"annotations": map[string]string{"padding": strings.Repeat("x", 100<<10)},
		})

		var conns []net.Conn
		for range stalled {
			conn, err := n.Host.NewProcess().DialContext(t.Context(), "tcp", n.Config.Registry.Listen[0])
			testfarm.NoError(t, err)
			defer func() { _ = conn.Close() }()
			_, err = fmt.Fprintf(conn,
				"PUT /v2/%s/manifests/1 HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n{",
				app.Name, oci.MaxManifestBytes)
			testfarm.NoError(t, err)
			conns = append(conns, conn)
			time.Sleep(10 * time.Millisecond)
		}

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
