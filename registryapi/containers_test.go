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

// serveContainers serves f on a port for containers until the test ends.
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

// The clients come over loopback, which has more rights on any other port (P6).
func TestContainersOnlyReadWhatTheirLoginAllows(t *testing.T) {
	cfg := withUsers(t)
	cfg.Grants = p2pengineapi.Grants(func(string, oci.Repository) bool {
		return true
	})
	f := registrytest.NewHosted(t, nil)
	blob, manifest := pushAs(t, registrytest.ServeHosted(t, cfg, f), basicOf("alice"), "team/app", "1")
	server := serveContainers(t, cfg, f)
	const bridge = "172.17.0.1:5020"

	for request, action := range everyRequest("team/app", blob, manifest, "upload") {
		method, path, _ := strings.Cut(request, " ")
		withLogin := registrytest.Send(t, server, bridge, method, path, nil, "Authorization", basicOf("alice")).Status
		if method != http.MethodGet && method != http.MethodHead && withLogin != http.StatusMethodNotAllowed {
			t.Errorf("%s with a login: status %d; want 405", request, withLogin)
		}
		if action == auth.Read && withLogin != http.StatusOK {
			t.Errorf("%s with a login: status %d; want 200", request, withLogin)
		}
		grant := "docker/26.1.5 UpstreamClient(" + p2pengineapi.UserAgent("SECRET") + ")"
		if got := registrytest.Send(t, server, "127.0.0.1:5000", method, path, nil, "User-Agent",
			grant).Status; got < http.StatusBadRequest {
			t.Errorf("%s with the grant of p2pengine: status %d; want a refusal", request, got)
		}
	}
	for host, want := range map[string]int{
		bridge:                      200,
		"[fd00::1]:5020":            200,
		"host.docker.internal:5020": 200,
		"rebound.example.com:5020":  421,
	} {
		if got := registrytest.Send(t, server, host, http.MethodGet, "/v2/", nil).Status; got != want {
			t.Errorf("GET /v2/ for the host %s: status %d; want %d", host, got, want)
		}
	}
}

// firstIsRemote is a network on which the first client is another machine.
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

func TestThePortForContainersClosesTheConnectionsOfOtherMachines(t *testing.T) {
	cfg := withUsers(t)
	cfg.Network = new(firstIsRemote)
	server := serveContainers(t, cfg, registrytest.NewHosted(t, nil))
	if r, err := server.Client().Get(server.URL + "/livez"); err == nil {
		_ = r.Body.Close()
		t.Errorf("another machine gets the answer %s; want none", r.Status)
	}
	if got := registrytest.Send(t, server, "localhost", http.MethodGet, "/v2/", nil).Status; got != http.StatusOK {
		t.Errorf("the next client gets status %d; want 200", got)
	}
}
