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

func TestASilentUpstreamGetsOneProbeAtATimeAndStillRequestsForBlobs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var requests atomic.Int64
		var isBack atomic.Bool
		data := random(1000)
		p := &pipes{serve: func(q *http.Request, conn net.Conn) bool {
			requests.Add(1)
			switch {
			case !isBack.Load():
				return hang(conn)
			case q.URL.Path == "/v2/"+repo+"/manifests/1":
				return reply(conn, 200, "", minimalManifest)
			}
			return reply(conn, 200, "", string(data))
		}}
		c := p.in(t, nil)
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
			t.Errorf("100 calls made %d requests in %v; want 1 within a second", sent, took)
		}
		if s := c.Stats(); s.Cause != upstream.CauseConnection || !s.Repeated {
			t.Errorf("Stats = %+v; want a repeated problem of the connection", s)
		}

		isBack.Store(true) // the probe still hangs
		if _, err := fetch(t.Context(), c, digestOf(data), 0, -1); err != nil {
			t.Errorf("fetch of a blob = %v; want it tried", err)
		}
		if err := get(); err != nil || c.Stats().Problem != "" {
			t.Errorf("Manifest after a response = %v, problem %q; want neither", err, c.Stats().Problem)
		}
		time.Sleep(time.Minute) // the probe ends
	})
}

func TestNoStatusStopsRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var isBack atomic.Bool
		p := &pipes{serve: func(_ *http.Request, conn net.Conn) bool {
			if isBack.Load() {
				return reply(conn, 200, "", minimalManifest)
			}
			return reply(conn, 500, "", "")
		}}
		c := p.in(t, nil)
		for range 20 {
			if _, _, _, err := c.Manifest(t.Context(), repo, "1", nil); !errors.Is(err, oci.ErrUpstreamFailed) {
				t.Fatalf("Manifest = %v; want ErrUpstreamFailed", err)
			}
		}
		isBack.Store(true)
		if _, _, _, err := c.Manifest(t.Context(), repo, "1", nil); err != nil {
			t.Errorf("Manifest right after the outage = %v", err)
		}
	})
}
