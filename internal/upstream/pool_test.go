package upstream_test

import (
	"crypto/x509"
	"encoding/pem"
	"errors"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/simnet"
)

// downloadAndIdle lets c discover the token service and the CDN, and waits until its connections and token expire.
func (r *distantRegistry) downloadAndIdle(c *upstream.Client) {
	r.t.Helper()
	r.check(read(r.t.Context(), c, repo, digestOf(nil)))
	time.Sleep(2 * time.Minute)
	r.reset()
}

func TestPreconnectSavesRoundTrips(t *testing.T) {
	type cost struct{ roundTrips, dials, requests int }

	withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
		c := r.client()

		for _, step := range []struct {
			repository string
			idle       time.Duration
			want       cost
		}{
			{"first/request", 0, cost{8, 3, 4}},
			{"open/connections", time.Second, cost{3, 0, 3}},
			{"closed/connections", 2 * time.Minute, cost{5, 3, 3}},
		} {
			time.Sleep(step.idle)
			r.reset()

			took := elapsed(func() { r.check(read(t.Context(), c, step.repository, digestOf(nil))) })
			got := cost{int(took / roundTripTime), r.count("dial"), r.count("request")}
			if got != step.want {
				t.Errorf("download from %s cost %+v; want %+v", step.repository, got, step.want)
			}
		}
	})
}

// A slow response on a connection that was opened in advance must not cause a retry. net/http reports such a connection
// as reused, so it could be mistaken for a stale one.
func TestPreconnectDoesNotRepeatSlowRequests(t *testing.T) {
	withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
		c := r.client()
		r.downloadAndIdle(c)
		r.handle(registryHost, func(w http.ResponseWriter, q *http.Request) {
			time.Sleep(3 * time.Second)
			serveRegistry(w, q)
		})

		_, _, _, err := c.Manifest(t.Context(), repo, "1", nil)
		r.check(err)
		time.Sleep(5 * time.Second) // Wait for all handlers to return.

		if got := r.count("request " + registryHost + " GET /v2/" + repo); got != 1 {
			t.Errorf("Manifest sent %d requests for the manifest; want 1", got)
		}
	})
}

// A download must recover quickly if a NAT gateway has dropped an unused connection that was opened in advance.
func TestPreconnectReplacesStaleConnection(t *testing.T) {
	withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
		c := r.client()
		r.downloadAndIdle(c)

		c.IsPublic(t.Context(), repo) // IsPublic requests a token, but sends nothing to the registry.
		time.Sleep(10 * time.Second)
		r.network.BlackholeConns(r.clientHost, r.serverHost)

		withToken := c.As(upstream.ClientIdentity("Bearer token"))
		took := elapsed(func() { r.check(read(t.Context(), withToken, repo, digestOf(nil))) })
		if took > 4*time.Second {
			t.Errorf("download took %v; want at most 4s", took)
		}
	})
}

// The client must not preconnect with the farm's TLS certificate to a CDN that only anonymous requests have used.
func TestPreconnectIgnoresCDNUsedByOtherIdentity(t *testing.T) {
	withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
		config, certificate, err := hub.SelfSigned("farm")
		r.check(err)
		key, err := x509.MarshalPKCS8PrivateKey(config.Certificates[0].PrivateKey)
		r.check(err)
		file := filepath.Join(t.TempDir(), "farm.pem")
		keyPEM := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})
		r.check(os.WriteFile(file, append(certificate, keyPEM...), 0o600))

		farm := r.client(func(cfg *upstream.Config) {
			cfg.CertFile = file
			cfg.KeyFile = file
			cfg.Username = "farm"
			cfg.Password = password
		})
		r.downloadAndIdle(farm.As(upstream.Anonymous()))

		r.handle(registryHost, serveBlob)
		r.check(read(t.Context(), farm, repo, digestOf(nil)))

		if got := r.count("dial " + cdnHost); got != 0 {
			t.Errorf("the farm's download dialled the CDN %d times; want 0", got)
		}
	})
}

func TestPreconnectBlocksInternalAddress(t *testing.T) {
	withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
		c := r.client()
		r.downloadAndIdle(c)

		internal := r.network.AddHost(netip.MustParseAddr("10.0.0.2"))
		_, err := internal.Listen(t.Context(), "tcp", ":443", nil)
		r.check(err)
		r.network.SetName(cdnHost, internal.IP())

		err = read(t.Context(), c, repo, digestOf(nil))
		if got := internal.Received(); got != 0 || !errors.Is(err, oci.ErrInternalAddress) {
			t.Errorf("download returned %v and sent the internal host %d bytes; want ErrInternalAddress and no bytes",
				err, got)
		}
	})
}

// A former CDN that no longer accepts connections must not be dialled for every blob (P17).
func TestPreconnectIsRateLimited(t *testing.T) {
	withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
		r.serverHost.SetNetworkLink(simnet.LAN())
		c := r.client()
		r.downloadAndIdle(c)

		r.handle(registryHost, serveBlob)
		r.network.SetName(cdnHost)
		for range 25 {
			r.check(read(t.Context(), c, repo, digestOf(nil)))
			time.Sleep(100 * time.Millisecond)
		}

		// The rate limit allows 10 connections: a burst of 8, then 2 more. One of them goes to the registry.
		if got := r.count("dial " + cdnHost); got != 9 {
			t.Errorf("25 downloads in 2.5s dialled the CDN %d times; want 9", got)
		}
	})
}

// net/http replays a request that fails on an early connection. Retries must not open early connections, or a failing
// CDN would receive each retry twice (P17).
func TestPreconnectSkipsRetries(t *testing.T) {
	withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
		c := r.client()
		r.downloadAndIdle(c)

		// The early connection becomes idle only if it is ready before the registry redirects.
		r.handle(registryHost, func(w http.ResponseWriter, q *http.Request) {
			time.Sleep(2 * roundTripTime)
			serveRegistry(w, q)
		})
		r.handle(cdnHost, func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })
		if err := read(t.Context(), c, repo, digestOf(nil)); err == nil {
			t.Fatal("download succeeded while the CDN resets every connection; want an error")
		}

		if got := r.count("request " + cdnHost); got != 5 {
			t.Errorf("download sent %d requests to the CDN; want 5: the first attempt, its replay and 3 retries", got)
		}
	})
}

func TestPreconnectDoesNotRepeatRequestAfterIdlePeriod(t *testing.T) {
	withDistantRegistry(t, func(t *testing.T, r *distantRegistry) {
		c := r.client()
		r.downloadAndIdle(c)
		c.IsPublic(t.Context(), repo) // IsPublic leaves an unused connection to the registry.
		time.Sleep(20 * time.Second)

		r.handle(registryHost, func(w http.ResponseWriter, req *http.Request) {
			time.Sleep(3 * time.Second)
			serveRegistry(w, req)
		})
		_, _, _, err := c.Manifest(t.Context(), repo, "1", nil)
		r.check(err)

		time.Sleep(10 * time.Second) // Wait for any duplicate request to finish.
		if got := r.count("request " + registryHost + " GET /v2/" + repo); got != 1 {
			t.Errorf("Manifest sent %d requests; want 1", got)
		}
	})
}
