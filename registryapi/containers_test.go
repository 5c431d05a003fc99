package registryapi_test

import (
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/test/registrytest"
)

// serveContainers serves f on the port reserved for local containers until the test ends.
func serveContainers(t *testing.T, cfg registrytest.HostedSetup, f *registrytest.Hosted) *httptest.Server {
	t.Helper()
	server := httptest.NewUnstartedServer(nil)
	cfg.ContainerPort = server.Listener.Addr().(*net.TCPAddr).Port
	server.Listener = registryapi.ContainerListener(cfg.Config, server.Listener, registrytest.DiscardLogger())
	server.Config = registryapi.NewServer(cfg.Config, registrytest.NewHostedHandler(t, cfg, f),
		registrytest.DiscardLogger())
	server.Start()
	t.Cleanup(server.Close)
	return server
}

// The port for local containers is read-only, and does not accept the secrets (grants) that authorize p2pengine's
// pulls. This applies even to loopback clients, which have more permissions on the other ports (P6).
func TestContainerPortAllowsOnlyAuthorizedReads(t *testing.T) {
	cfg := withUsers(t)
	cfg.Grants = p2pengineapi.Grants(func(string, oci.Repository) bool {
		return true
	})
	f := registrytest.NewHosted(t, nil)
	blob, manifest := pushAs(t, registrytest.ServeHosted(t, cfg, f), basicAuth("alice"), "team/app", "1")
	server := serveContainers(t, cfg, f)
	const bridge = "172.17.0.1:5020"

	for request, action := range hostedRequests("team/app", blob, manifest, "upload") {
		method, path, _ := strings.Cut(request, " ")
		status := registrytest.Send(t, server, bridge, method, path, nil, "Authorization", basicAuth("alice")).Status
		if method != http.MethodGet && method != http.MethodHead && status != http.StatusMethodNotAllowed {
			t.Errorf("%s with credentials = %d; want 405", request, status)
		}
		if action == auth.Read && status != http.StatusOK {
			t.Errorf("%s with credentials = %d; want 200", request, status)
		}

		want := http.StatusMethodNotAllowed
		if method == http.MethodGet || method == http.MethodHead {
			want = http.StatusUnauthorized
		}
		grant := "docker/26.1.5 UpstreamClient(" + p2pengineapi.UserAgent("SECRET") + ")"
		got := registrytest.Send(t, server, "127.0.0.1:5000", method, path, nil, "User-Agent", grant).Status
		if got != want {
			t.Errorf("%s with a p2pengine grant = %d; want %d", request, got, want)
		}
	}

	for host, want := range map[string]int{
		bridge:                      200,
		"[fd00::1]:5020":            200,
		"host.docker.internal:5020": 200,
		"rebound.example.com:5020":  421,
	} {
		if got := registrytest.Send(t, server, host, http.MethodGet, "/v2/", nil).Status; got != want {
			t.Errorf("GET /v2/ with Host %s = %d; want %d", host, got, want)
		}
	}
}

// firstIsRemote is a network that reports its first client as remote and all later clients as local.
type firstIsRemote struct {
	hostnet.OS
	clients atomic.Int32
}

func (n *firstIsRemote) CheckOnHost(_, _ netip.Addr) error {
	if n.clients.Add(1) == 1 {
		return errors.New("another machine")
	}
	return nil
}

func TestContainerPortRejectsRemoteClients(t *testing.T) {
	cfg := withUsers(t)
	cfg.Network = new(firstIsRemote)
	server := serveContainers(t, cfg, registrytest.NewHosted(t, nil))

	if r, err := server.Client().Get(server.URL + "/livez"); err == nil {
		_ = r.Body.Close()
		t.Errorf("GET from a remote client = %s; want a connection error", r.Status)
	}

	if got := registrytest.Send(t, server, "localhost", http.MethodGet, "/v2/", nil).Status; got != http.StatusOK {
		t.Errorf("GET from a local client = %d; want 200", got)
	}
}
