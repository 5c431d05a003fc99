package pushapi_test

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

// If the Host header is the hosted prefix, repository names omit that prefix. For example, team/app on the host
// farm.internal is the same repository as farm.internal/team/app on the node's own address.
func TestPushWithHostedPrefixAsHostHeader(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	send := func(method, path, body string) *http.Response {
		t.Helper()
		r, err := http.NewRequestWithContext(t.Context(), method, p.Server.URL+path, strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		r.Host = "Farm.Internal:80"

		resp, err := http.DefaultClient.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = resp.Body.Close() })
		return resp
	}

	blob := "some bytes"
	d := oci.FromBytes(oci.SHA256, []byte(blob))
	started := send("POST", "/v2/team/app/blobs/uploads/", "")
	location := started.Header.Get("Location")
	if started.StatusCode != http.StatusAccepted || !strings.HasPrefix(location, "/v2/team/app/blobs/uploads/") {
		t.Fatalf("POST to host farm.internal = %d, Location %q; want 202 and a path without the hosted prefix",
			started.StatusCode, location)
	}

	if put := send("PUT", location+"?digest="+d.String(), blob); put.StatusCode != http.StatusCreated {
		t.Fatalf("PUT to host farm.internal = %d; want 201", put.StatusCode)
	}
	if a := p.Do("GET", "/blobs/"+d.String(), nil); a.Status != http.StatusOK || a.Body != blob {
		t.Errorf("GET blob from the node's address = %d %q; want 200 %q", a.Status, a.Body, blob)
	}

	mounted := send("POST", "/v2/team/other/blobs/uploads/?mount="+d.String()+"&from=team/app", "")
	if mounted.StatusCode != http.StatusCreated {
		t.Errorf("mount on host farm.internal = %d; want 201", mounted.StatusCode)
	}

	list := send("GET", "/v2/_catalog", "")
	text, _ := io.ReadAll(list.Body)
	if strings.Contains(string(text), "farm.internal") || !strings.Contains(string(text), "team/app") {
		t.Errorf("GET _catalog on host farm.internal = %s; want team/app without the hosted prefix", text)
	}
}
