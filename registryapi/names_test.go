package registryapi_test

import (
	"net"
	"net/url"
	"testing"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

func TestReferrersFilterPreservesPlusSign(t *testing.T) {
	registry := registrytest.NewMemory()
	var got string
	registry.Refer = func(_ oci.Digest, artifactType string) (mirror.Page, error) {
		got = artifactType
		return mirror.Page{Raw: []byte("{}")}, nil
	}
	server := serve(t, registrytest.Config(), registry)

	for _, encoded := range []string{"application/spdx+json", "application%2Fspdx%2Bjson"} {
		got = ""
		send(t, server, "GET", "/v2/library/app/referrers/"+registrytest.UnknownDigest+"?artifactType="+encoded)
		if got != "application/spdx+json" {
			t.Errorf("artifactType=%s was decoded as %q; want application/spdx+json", encoded, got)
		}
	}
}

func TestTagListLinkEscapesSpaces(t *testing.T) {
	registry := registrytest.NewMemory()
	registry.AddImage("docker.io", "library/app", "1")
	registry.Next = `</v2/library/app/tags/list?last=a+b%2Bc>; rel="next"`
	server := serve(t, registrytest.Config(), registry)

	want := `</v2/library/app/tags/list?last=a%20b%2Bc>; rel="next"`
	if got := send(t, server, "GET", "/v2/library/app/tags/list").Header.Get("Link"); got != want {
		t.Errorf("Link header = %s; want %s", got, want)
	}
}

// containerd always sends an image's registry host in the ns parameter, even if that host is the mirror itself. The
// node must not mistake its own address for an upstream.
func TestNamespaceParameterIgnoresNodeAddress(t *testing.T) {
	registry := registrytest.NewMemory()
	registry.AddImage("docker.io", "library/app", "1")
	registry.AddImage("quay.io", "team/tool", "1")
	server := serve(t, registrytest.Config(), registry)
	u, err := url.Parse(server.URL)
	if err != nil {
		t.Fatal(err)
	}

	own := []string{u.Host, "localhost:" + u.Port(), "[::1]:" + u.Port()}
	if networks, err := net.InterfaceAddrs(); err == nil {
		for _, n := range networks {
			if ip := n.(*net.IPNet).IP; ip.IsLoopback() {
				own = append(own, net.JoinHostPort(ip.String(), u.Port()))
			}
		}
	}

	for _, ns := range own {
		for _, path := range []string{"library/app", "quay.io/team/tool", ns + "/quay.io/team/tool"} {
			if ns[0] == '[' && path[0] == '[' {
				continue // repository names cannot contain brackets
			}
			if got := send(t, server, "GET", "/v2/"+path+"/manifests/1?ns="+ns); got.Status != 200 {
				t.Errorf("GET %s?ns=%s = %d %s; want 200", path, ns, got.Status, got.Body)
			}
		}
	}

	for _, ns := range []string{"localhost:1", "localhost", "registry.example:" + u.Port(), "192.0.2.1:" + u.Port()} {
		registrytest.WantError(t, "ns="+ns, send(t, server, "GET", "/v2/library/app/manifests/1?ns="+ns), 404,
			"NAME_UNKNOWN")
	}
}
