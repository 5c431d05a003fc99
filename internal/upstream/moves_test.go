package upstream_test

import (
	"io"
	"net/http"
	"net/netip"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/upstream"
)

// resolveFor resolves a tag on the given number of connections, with a pause between requests, and ignores errors.
func (r *distantRegistry) resolveFor(c *upstream.Client, d time.Duration, conns int, pause time.Duration) {
	var all sync.WaitGroup
	end := time.Now().Add(d)
	for i := range conns {
		all.Go(func() {
			time.Sleep(time.Duration(i) * 700 * time.Millisecond)
			for time.Now().Before(end) {
				_, _, _ = c.Resolve(r.t.Context(), repo, "1", nil)
				time.Sleep(pause)
			}
		})
	}
	all.Wait()
}

// serveProxy starts an HTTP proxy that tunnels to the registry's hosts, and returns its URL.
func (r *distantRegistry) serveProxy() string {
	host := r.network.AddHost(netip.MustParseAddr("10.0.0.2"))
	listener, err := host.Listen(r.t.Context(), "tcp", ":3128", nil)
	r.check(err)

	proxy := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, q *http.Request) {
		server, err := host.Dial(q.Context(), "tcp", q.Host, nil)
		if err != nil {
			w.WriteHeader(http.StatusBadGateway)
			return
		}
		defer server.Close()

		conn, _, _ := http.NewResponseController(w).Hijack()
		defer conn.Close()
		_, _ = io.WriteString(conn, "HTTP/1.1 200 OK\r\n\r\n")
		go func() {
			_, _ = io.Copy(server, conn)
			_ = server.Close()
		}()
		_, _ = io.Copy(conn, server)
	})}
	go func() { _ = proxy.Serve(listener) }()
	r.t.Cleanup(func() { _ = proxy.Close() })

	return "http://10.0.0.2:3128"
}

// Regular requests must not keep a client on a server that the registry's name no longer points to (P16).
func TestMovedRegistryGetsNoRequests(t *testing.T) {
	for name, tc := range map[string]struct {
		conns           int
		response, pause time.Duration
		isProxied       bool
	}{
		"idle":  {conns: 1, pause: 10 * time.Second},
		"busy":  {conns: 4, response: 900 * time.Millisecond, pause: 10 * time.Millisecond},
		"proxy": {conns: 1, pause: 10 * time.Second, isProxied: true},
	} {
		t.Run(name, func(t *testing.T) {
			withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
				r.handle(registryHost, func(w http.ResponseWriter, q *http.Request) {
					time.Sleep(tc.response)
					serveRegistry(w, q)
				})
				c := r.client(func(cfg *upstream.Config) {
					if tc.isProxied {
						cfg.Proxy = r.serveProxy()
					}
				})

				var load sync.WaitGroup
				load.Go(func() { r.resolveFor(c, 3*time.Minute, tc.conns, tc.pause) })
				time.Sleep(100 * time.Second)
				if got := r.count("request " + registryHost); got < 9 {
					t.Errorf("the server received %d requests before the move; want at least 9", got)
				}

				r.network.SetName(registryHost, r.network.AddHost(netip.MustParseAddr("203.0.113.2")).IP())
				time.Sleep(time.Minute)
				r.reset()
				load.Wait()

				if got := r.count("request " + registryHost); got > 0 {
					t.Errorf("the former server received %d requests more than a minute after the move; want 0", got)
				}
			})
		})
	}
}

// A new connection costs up to three round trips, and is impossible while DNS fails.
func TestUnmovedRegistryKeepsConnection(t *testing.T) {
	for name, addresses := range map[string][]netip.Addr{
		"added address": {netip.MustParseAddr("203.0.113.2"), netip.MustParseAddr("203.0.113.1")},
		"DNS failure":   nil,
	} {
		t.Run(name, func(t *testing.T) {
			withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
				c := r.client()
				r.resolveFor(c, 20*time.Second, 1, 10*time.Second)

				r.network.SetName(registryHost, addresses...)
				r.reset()
				r.resolveFor(c, 3*time.Minute, 1, 10*time.Second)

				dials, requests := r.count("dial "+registryHost), r.count("request "+registryHost)
				if dials > 0 || requests < 17 {
					t.Errorf("%d requests needed %d new connections; want at least 17 and 0", requests, dials)
				}
			})
		})
	}
}

// A CDN's addresses rotate often, and any of them serves the same verified blobs.
func TestMovedCDNKeepsRegistryConnection(t *testing.T) {
	withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
		c := r.client()
		_, err := c.MeasureBlob(t.Context(), repo, digestOf([]byte("data")), 4)
		r.check(err)

		r.network.SetName(cdnHost, netip.MustParseAddr("203.0.113.2"))
		r.reset()
		r.resolveFor(c, time.Minute, 1, 10*time.Second)

		if got := r.count("dial " + registryHost); got > 0 {
			t.Errorf("the lookups needed %d new connections to the registry; want 0", got)
		}
	})
}
