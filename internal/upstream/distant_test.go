package upstream_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/simnet"
)

const (
	registryHost = "registry-1.docker.io"
	tokenHost    = "auth.docker.io"
	cdnHost      = "cdn.docker.test"

	roundTripTime = 200 * time.Millisecond
)

// A distantRegistry simulates Docker Hub's three hosts behind a high-latency link, in virtual time. It records every
// dial and request.
type distantRegistry struct {
	hostnet.Network // the client's network

	t          *testing.T
	network    *simnet.Network
	clientHost *simnet.Host
	serverHost *simnet.Host
	caFile     string

	mu       sync.Mutex
	events   []string                    // such as "dial HOST:PORT" or "request HOST METHOD PATH"
	handlers map[string]http.HandlerFunc // by host
}

func withDistantRegistry(t *testing.T, test func(t *testing.T, r *distantRegistry)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		r := &distantRegistry{
			t:        t,
			network:  simnet.New(),
			caFile:   filepath.Join(t.TempDir(), "ca.pem"),
			handlers: map[string]http.HandlerFunc{},
		}
		t.Cleanup(r.network.Close)

		r.clientHost = r.network.AddHost(netip.MustParseAddr("10.0.0.1"))
		r.Network = r.clientHost
		r.serverHost = r.network.AddHost(netip.MustParseAddr("203.0.113.1"))
		r.serverHost.SetNetworkLink(simnet.NetworkLink{Delay: roundTripTime / 2})

		r.handle(registryHost, serveRegistry)
		r.handle(tokenHost, serveToken)
		r.handle(cdnHost, serveBlob)
		r.listen()

		test(t, r)
	})
}

func (r *distantRegistry) listen() {
	config, ca, err := hub.SelfSigned(registryHost, tokenHost, cdnHost)
	r.check(err)
	r.check(os.WriteFile(r.caFile, ca, 0o600))

	listener, err := r.serverHost.Listen(r.t.Context(), "tcp", ":443", nil)
	r.check(err)

	server := &http.Server{Handler: r, ErrorLog: slog.NewLogLogger(slog.DiscardHandler, slog.LevelDebug)}
	go func() { _ = server.Serve(tls.NewListener(listener, config)) }()
	r.t.Cleanup(func() { _ = server.Close() })
}

func (r *distantRegistry) check(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

func (r *distantRegistry) client(changes ...func(*upstream.Config)) *upstream.Client {
	return client(r.t, "", func(cfg *upstream.Config) {
		defaultRetryWait(cfg)
		cfg.Network = r
		cfg.CAFile = r.caFile
		cfg.AuthRealm = "https://" + tokenHost + "/token"
		for _, change := range changes {
			change(cfg)
		}
	})
}

func (r *distantRegistry) handle(host string, handler http.HandlerFunc) {
	r.network.SetName(host, r.serverHost.IP())

	r.mu.Lock()
	defer r.mu.Unlock()
	r.handlers[host] = handler
}

func (r *distantRegistry) Dial(ctx context.Context, network, address string, c hostnet.Control) (net.Conn, error) {
	r.mu.Lock()
	r.events = append(r.events, "dial "+address)
	r.mu.Unlock()

	return r.Network.Dial(ctx, network, address, c)
}

func (r *distantRegistry) ServeHTTP(w http.ResponseWriter, q *http.Request) {
	r.mu.Lock()
	r.events = append(r.events, "request "+q.Host+" "+q.Method+" "+q.URL.Path)
	handler := r.handlers[q.Host]
	r.mu.Unlock()

	handler(w, q)
}

// count returns the number of events since the last reset that start with prefix.
func (r *distantRegistry) count(prefix string) (n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, event := range r.events {
		if strings.HasPrefix(event, prefix) {
			n++
		}
	}
	return n
}

func (r *distantRegistry) reset() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.events = nil
}

func serveRegistry(w http.ResponseWriter, q *http.Request) {
	switch {
	case q.Header.Get("Authorization") == "":
		challengeTo(w, "https://"+tokenHost+"/token")
	case strings.Contains(q.URL.Path, "/blobs/"):
		http.Redirect(w, q, "https://"+cdnHost+"/blob?signature=secret", http.StatusTemporaryRedirect)
	default:
		w.Header().Set("Content-Type", "application/vnd.oci.image.manifest.v1+json")
		w.Header().Set("Docker-Content-Digest", digestOf([]byte("{}")).String())
		fmt.Fprint(w, "{}")
	}
}

func serveToken(w http.ResponseWriter, _ *http.Request) {
	fmt.Fprintf(w, `{"token": "%d"}`, time.Now().UnixNano())
}

func serveBlob(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("Content-Type", "application/octet-stream")
	fmt.Fprint(w, "data")
}

// A CDN that resets every connection must receive a bounded number of requests (P17). The test counts them on the
// server, because net/http silently retries a failed request on each idle connection.
func TestConnectionResetsCauseBoundedRetries(t *testing.T) {
	withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
		c := r.client()
		download := func(blobs int) {
			var all sync.WaitGroup
			for i := range blobs {
				all.Go(func() { _ = read(t.Context(), c, repo, digestOf(fmt.Append(nil, blobs, i))) })
			}
			all.Wait()
		}
		download(24) // Fill the pool with idle connections.

		r.reset()
		r.handle(cdnHost, func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })
		download(3)

		if got := r.count("request " + cdnHost); got < 3 || got > 30 {
			t.Errorf("three downloads sent %d requests to the CDN; want 3 to 30", got)
		}
	})
}
