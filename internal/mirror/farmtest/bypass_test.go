package farmtest

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestARegistryCanRedirectItsAPIToAnotherOne(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{})
		front := f.Serve(func(w http.ResponseWriter, r *http.Request) {
			http.Redirect(w, r, f.Hub.URL()+strings.Replace(r.URL.RequestURI(), "/v2/library/", "/v2/project/", 1),
				http.StatusTemporaryRedirect)
		})
		i := testfarm.PutImage(t, f, 8200, "project/app", "latest", 2*mib)
		for range 2 {
			f.Add(testfarm.ChangeUpstream(func(u *mirror.Upstream) { u.Client.URL = front }))
		}
		f.Settle()
		for _, n := range f.Nodes {
			if err := testfarm.PullImage(t.Context(), n, "library/app", "latest"); err != nil {
				t.Error(err)
			}
		}
		if got := testfarm.UpstreamBytes(f, i.Layers[0].Digest); got != i.Layers[0].Size {
			t.Errorf("the upstream sent %d bytes of the layer; want it once", got)
		}
	})
}

// A cloudLogin is a source of credentials whose password changes.
type cloudLogin struct{ version atomic.Int64 }

func (c *cloudLogin) password() string { return fmt.Sprint("password-", c.version.Load()) }

func (c *cloudLogin) Credentials(context.Context) (upstream.Credentials, error) {
	return upstream.Credentials{Username: "farm", Password: upstream.Secret(c.password())}, nil
}

func TestAFarmWhosePasswordHasExpiredGetsANewOne(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		login := new(cloudLogin)
		f := testfarm.Start(t, testfarm.Options{Hub: hub.Config{AuthOff: true, NoRedirect: true}})
		cloud := f.Serve(func(w http.ResponseWriter, r *http.Request) {
			switch _, password, given := r.BasicAuth(); {
			case !given:
				w.Header().Set("WWW-Authenticate", `Basic realm="cloud"`)
				w.WriteHeader(http.StatusUnauthorized)
			case password != login.password():
				http.Error(w, "Your authorization token has expired", http.StatusForbidden)
			default:
				http.Redirect(w, r, f.Hub.URL()+r.URL.RequestURI(), http.StatusTemporaryRedirect)
			}
		})
		all, _ := auth.ParsePattern("*")
		n := f.Add(testfarm.ChangeUpstream(func(u *mirror.Upstream) {
			u.Client.URL, u.Client.Credentials, u.Shared = cloud, []upstream.Rule{
				{Match: all, Source: login},
			}, []auth.Pattern{all}
		}))
		testfarm.PutImage(t, f, 8210, "team/app", "1", 3000)
		testfarm.PutImage(t, f, 8211, "team/app", "2", 3000)
		if err := testfarm.PullImage(t.Context(), n, "team/app", "1"); err != nil {
			t.Fatal(err)
		}
		login.version.Add(1)
		// The node reads its credentials at most once a second.
		f.Eventually("a pull after the password has expired", func() bool {
			return testfarm.PullImage(t.Context(), n, "team/app", "2") == nil
		})
	})
}

// The requests are those of ollama 0.24.
func TestOllamaPullsAModel(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const (
			name = "registry.ollama.ai"
			size = 3 * mib
		)
		f := testfarm.Start(t,
			testfarm.Options{Servers: 2, Hub: hub.Config{AuthOff: true}, Change: func(_ int, c *node.Config) {
				c.Mirror.Upstreams[name] = testfarm.HubAsOther(c)
				testfarm.ChangeUpstream(func(u *mirror.Upstream) { u.Client.URL = "http://127.0.0.1:1" })(c)
			}})
		data, d := testfarm.RandomBytes(8220, size), testfarm.PutBlob(t, f, 8220, size, "library/model")
		raw := fmt.Appendf(nil,
			`{"schemaVersion":2,"mediaType":%q,"config":{"mediaType":"a/b","digest":%q,"size":%d},"layers":[]}`,
			oci.MediaTypeDockerManifest, d, size)
		if _, err := f.Hub.PutManifest("library/model", "latest", oci.MediaTypeDockerManifest, raw); err != nil {
			t.Fatal(err)
		}
		ollama := []string{"User-Agent", "ollama/0.24.0 (amd64 linux) Go/go1.26", "Accept", oci.MediaTypeDockerManifest}
		for _, n := range f.Nodes {
			if r := n.Request(t.Context(), http.MethodGet, "library/model/manifests/latest",
				ollama...); !bytes.Equal(r.Body, raw) {
				t.Fatalf("GET of the manifest = %d %s", r.Status, r.Body)
			}
			location := n.Request(t.Context(), http.MethodGet, "library/model/blobs/"+d.String(),
				ollama...).Header.Get("Location")
			r := n.Request(t.Context(), http.MethodGet, location, "Range", fmt.Sprintf("bytes=%d-%d", mib, mib+99))
			if !bytes.Equal(r.Body, data[mib:mib+100]) {
				t.Errorf("GET of a range at the Location %q = %d with %d bytes; want that part of the model",
					location, r.Status, r.Size)
			}
		}
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("the upstream sent %d bytes of the model; want it once", got)
		}
	})
}
