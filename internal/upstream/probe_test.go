package upstream_test

import (
	"errors"
	"net"
	"net/http"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

// While the upstream is unresponsive, manifest requests fail fast and share a single probe. Blob requests are still
// sent.
func TestUnresponsiveUpstreamGetsSingleHealthProbe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var requests atomic.Int64
		var recovered atomic.Bool
		data := random(1000)
		p := &pipeNetwork{serve: func(q *http.Request, conn net.Conn) bool {
			requests.Add(1)
			switch {
			case !recovered.Load():
				return hang(conn)
			case q.URL.Path == "/v2/"+repo+"/manifests/1":
				return reply(conn, 200, "", minimalManifest)
			}
			return reply(conn, 200, "", string(data))
		}}
		c := p.client(t, nil)
		get := func() error { _, _, _, err := c.Manifest(t.Context(), repo, "1", nil); return err }

		if err := get(); !errors.Is(err, oci.ErrUnreachable) {
			t.Fatalf("Manifest = %v; want ErrUnreachable", err)
		}

		before := requests.Load()
		took := elapsed(func() {
			for range 100 {
				_ = get()
			}
		})
		if sent := requests.Load() - before; sent != 1 || took > time.Second {
			t.Errorf("100 Manifest calls sent %d requests in %v; want 1 request in at most 1s", sent, took)
		}
		if s := c.Stats(); s.Cause != upstream.CauseConnection || !s.Repeated {
			t.Errorf("Stats() = %+v; want it to report repeated connection failures", s)
		}

		recovered.Store(true) // The probe that is already in flight continues to hang.
		if _, err := fetch(t.Context(), c, digestOf(data), 0, -1); err != nil {
			t.Errorf("blob download failed while the health probe was hanging: %v", err)
		}
		if err := get(); err != nil || c.Stats().Problem != "" {
			t.Errorf("Manifest() after recovery = %v with Stats().Problem = %q; want nil and no problem",
				err, c.Stats().Problem)
		}
		time.Sleep(time.Minute) // Wait for the probe to time out.
	})
}

func TestServerErrorsDoNotBlockLaterRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var recovered atomic.Bool
		p := &pipeNetwork{serve: func(_ *http.Request, conn net.Conn) bool {
			if recovered.Load() {
				return reply(conn, 200, "", minimalManifest)
			}
			return reply(conn, 500, "", "")
		}}
		c := p.client(t, nil)

		for range 20 {
			if _, _, _, err := c.Manifest(t.Context(), repo, "1", nil); !errors.Is(err, oci.ErrUpstreamFailed) {
				t.Fatalf("Manifest = %v; want ErrUpstreamFailed", err)
			}
		}

		recovered.Store(true)
		if _, _, _, err := c.Manifest(t.Context(), repo, "1", nil); err != nil {
			t.Errorf("Manifest() immediately after the outage = %v; want nil", err)
		}
	})
}
