package registryapi_test

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

// Clients that stop reading must not hold unlimited memory, and must not keep others from large manifests (P4).
func TestStalledManifestReadsAreInterrupted(t *testing.T) {
	const fitting = 16 // manifests that fit in the memory budget
	synctest.Test(t, func(t *testing.T) {
		registry := registrytest.NewMemory()
		repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}
		padding := strings.Repeat("x", oci.MaxManifestBytes-100)
		for i := range fitting + 1 {
			registry.AddManifest(repo, fmt.Sprint(i), oci.MediaTypeOCIIndex, fmt.Sprint(i, padding))
		}
		registry.AddManifest(repo, "small", oci.MediaTypeOCIIndex, "small")

		pipes := registrytest.NewPipes()
		server := &http.Server{Handler: registrytest.NewHandler(t, registrytest.Config(), registry, nil)}
		go func() { _ = server.Serve(pipes) }()
		defer func() { _ = server.Close() }()

		// get reads only the headers.
		get := func(tag any, status int) io.Reader {
			t.Helper()
			conn := pipes.Dial()
			_, _ = fmt.Fprintf(conn, "GET /v2/library/app/manifests/%v HTTP/1.1\r\nHost: localhost\r\n\r\n", tag)
			response, err := http.ReadResponse(bufio.NewReader(conn), nil)
			if err != nil || response.StatusCode != status {
				t.Fatalf("GET manifest %v = %+v, %v; want status %d", tag, response, err, status)
			}
			return response.Body
		}

		var stalled []io.Reader
		for i := range fitting {
			stalled = append(stalled, get(i, http.StatusOK))
		}
		get(1, http.StatusOK) // shares the memory of the earlier response
		get("small", http.StatusOK)
		get(fitting, http.StatusServiceUnavailable)

		for range 4 {
			time.Sleep(500 * time.Millisecond)
			for _, body := range stalled {
				if _, err := io.CopyN(io.Discard, body, 64<<10); err != nil {
					t.Fatal(err)
				}
			}
		}
		get(fitting, http.StatusServiceUnavailable) // slow clients are not interrupted

		time.Sleep(time.Second)
		if _, err := io.Copy(io.Discard, get(fitting, http.StatusOK)); err != nil {
			t.Errorf("reading a manifest while others have stalled = %v; want nil", err)
		}
		if _, err := io.Copy(io.Discard, stalled[0]); err == nil {
			t.Error("the oldest stalled response was completed; want it interrupted")
		}
		if _, err := io.Copy(io.Discard, stalled[1]); err != nil {
			t.Errorf("reading the second stalled response = %v; want nil, because one interruption sufficed", err)
		}
	})
}
