package pushapi_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/hosted/relay"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/test/registrytest"
)

// A directRelay relays requests by calling a handler directly. It simulates a single server with the ID s1.
type directRelay struct{ server *registryapi.Handler }

func (d directRelay) Pass(r *http.Request, server string) (*relay.Response, error) {
	if server != "" && server != "s1" {
		return nil, relay.ErrServerGone
	}
	passed := httptest.NewRequest(r.Method, r.URL.RequestURI(), r.Body)
	passed.Host = r.Host
	passed.Header = r.Header
	passed.ContentLength = r.ContentLength

	w := httptest.NewRecorder()
	d.server.ServeRelayed(w, passed)
	return &relay.Response{Server: "s1", Status: w.Code, Header: w.Header(), Body: w.Body.Bytes()}, nil
}

// agentConfig returns the configuration for an agent whose server has no user accounts.
func agentConfig(t *testing.T) registrytest.HostedSetup {
	t.Helper()
	cfg := registrytest.WithPermissions(t, "")
	cfg.Relay = directRelay{registrytest.NewHostedHandler(t, cfg, registrytest.NewHosted(t, nil))}
	cfg.ServerID = ""
	return cfg
}

func TestRelayPreservesRepositoryName(t *testing.T) {
	agent := registrytest.ServeHosted(t, agentConfig(t), registrytest.NewHosted(t, nil))
	for _, c := range []struct{ host, prefix, ns string }{
		{"localhost", registrytest.HostedPrefix + "/", ""},
		{registrytest.HostedPrefix, "", ""},
		{"localhost", "", "ns=" + registrytest.HostedPrefix},
	} {
		text := "a blob for " + c.host + c.ns
		d := oci.FromBytes(oci.SHA256, []byte(text)).String()
		base := "/v2/" + c.prefix + "team/app"

		upload := registrytest.Send(t, agent, c.host, "POST", base+"/blobs/uploads/?"+c.ns, nil).Header.Get("Location")
		if !strings.HasPrefix(upload, base+"/blobs/uploads/s1_") || !strings.HasSuffix(upload, c.ns) {
			t.Fatalf("case %+v: upload Location = %q; want it to contain the requested repository and the server ID",
				c, upload)
		}

		upload, _, _ = strings.Cut(upload, "?")
		gone := registrytest.Send(t, agent, c.host, "PATCH", strings.Replace(upload, "/s1_", "/s2_", 1)+"?"+c.ns,
			strings.NewReader(text))
		registrytest.WantError(t, "PATCH upload on a removed server", gone, http.StatusNotFound,
			"BLOB_UPLOAD_UNKNOWN")

		a := registrytest.Send(t, agent, c.host, "PUT", upload+"?digest="+d+"&"+c.ns, strings.NewReader(text))
		if a.Status != http.StatusCreated || !strings.HasPrefix(a.Header.Get("Location"), base+"/blobs/"+d) {
			t.Errorf("case %+v: PUT returned status %d, headers %v; want 201 and a Location in the same repository",
				c, a.Status, a.Header)
		}

		a = registrytest.Send(t, agent, c.host, "POST",
			"/v2/"+c.prefix+"other/blobs/uploads/?mount="+d+"&from="+c.prefix+"team/app&"+c.ns, nil)
		if a.Status != http.StatusCreated {
			t.Errorf("case %+v: blob mount returned status %d and body %s; want 201", c, a.Status, a.Body)
		}
	}
}

// A farm without users accepts pushes only from local clients. The relaying node must enforce this rule, because the
// receiving server does not see the client's address.
func TestRelayDeniesAnonymousRemotePush(t *testing.T) {
	const uploads = "http://localhost/v2/" + registrytest.HostedPrefix + "/app/blobs/uploads/"
	for _, c := range []struct{ serverID, method, upload string }{
		{"", http.MethodPost, ""},
		{"s2", http.MethodPatch, "s1_upload"},
		{"s2", http.MethodGet, "s1_upload"},
	} {
		cfg := agentConfig(t)
		cfg.ServerID = c.serverID
		r := httptest.NewRequest(c.method, uploads+c.upload, nil)
		w := httptest.NewRecorder()

		registrytest.NewHostedHandler(t, cfg, registrytest.NewHosted(t, nil)).ServeHTTP(w, r)
		if w.Code != http.StatusForbidden {
			t.Errorf("case %+v: request from %s = %d; want 403", c, r.RemoteAddr, w.Code)
		}
	}
}
