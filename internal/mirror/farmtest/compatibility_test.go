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

func TestPullFollowsRedirectToOtherRegistry(t *testing.T) {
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
			t.Errorf("upstream sent %d bytes of the layer; want %d", got, i.Layers[0].Size)
		}
	})
}

// rotatingCredentials is a credential source whose password changes with its version.
type rotatingCredentials struct{ version atomic.Int64 }

func (c *rotatingCredentials) password() string { return fmt.Sprint("password-", c.version.Load()) }

func (c *rotatingCredentials) Credentials(context.Context) (upstream.Credentials, error) {
	return upstream.Credentials{Username: "farm", Password: upstream.Secret(c.password())}, nil
}

func TestExpiredFarmPasswordIsRefreshed(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		creds := new(rotatingCredentials)
		f := testfarm.Start(t, testfarm.Options{Hub: hub.Config{AuthOff: true, NoRedirect: true}})

		cloud := f.Serve(func(w http.ResponseWriter, r *http.Request) {
			switch _, password, given := r.BasicAuth(); {
			case !given:
				w.Header().Set("WWW-Authenticate", `Basic realm="cloud"`)
				w.WriteHeader(http.StatusUnauthorized)
			case password != creds.password():
				http.Error(w, "Your authorization token has expired", http.StatusForbidden)
			default:
				http.Redirect(w, r, f.Hub.URL()+r.URL.RequestURI(), http.StatusTemporaryRedirect)
			}
		})

		all, _ := auth.ParsePattern("*")
		n := f.Add(testfarm.ChangeUpstream(func(u *mirror.Upstream) {
			u.Client.URL = cloud
			u.Client.Credentials = []upstream.Rule{{Match: all, Source: creds}}
			u.Shared = []auth.Pattern{all}
		}))

		testfarm.PutImage(t, f, 8210, "team/app", "1", 3000)
		testfarm.PutImage(t, f, 8211, "team/app", "2", 3000)
		if err := testfarm.PullImage(t.Context(), n, "team/app", "1"); err != nil {
			t.Fatal(err)
		}

		creds.version.Add(1)
		// The node reads its credentials at most once a second.
		f.Eventually("a pull to succeed with the new password", func() bool {
			return testfarm.PullImage(t.Context(), n, "team/app", "2") == nil
		})
	})
}

// This test sends the requests that Ollama 0.24 uses to pull a model.
func TestOllamaPullsModel(t *testing.T) {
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

		data := testfarm.RandomBytes(8220, size)
		d := testfarm.PutBlob(t, f, 8220, size, "library/model")
		raw := fmt.Appendf(nil,
			`{"schemaVersion":2,"mediaType":%q,"config":{"mediaType":"a/b","digest":%q,"size":%d},"layers":[]}`,
			oci.MediaTypeDockerManifest, d, size)
		if _, err := f.Hub.PutManifest("library/model", "latest", oci.MediaTypeDockerManifest, raw); err != nil {
			t.Fatal(err)
		}

		ollama := []string{"User-Agent", "ollama/0.24.0 (amd64 linux) Go/go1.26", "Accept", oci.MediaTypeDockerManifest}
		for _, n := range f.Nodes {
			r := n.Request(t.Context(), http.MethodGet, "library/model/manifests/latest", ollama...)
			if !bytes.Equal(r.Body, raw) {
				t.Fatalf("GET of the manifest = %d %s; want the upstream's manifest", r.Status, r.Body)
			}

			location := n.Request(t.Context(), http.MethodGet, "library/model/blobs/"+d.String(),
				ollama...).Header.Get("Location")
			r = n.Request(t.Context(), http.MethodGet, location, "Range", fmt.Sprintf("bytes=%d-%d", mib, mib+99))
			if !bytes.Equal(r.Body, data[mib:mib+100]) {
				t.Errorf("range GET of Location %q = %d with %d bytes; want the 100 requested bytes",
					location, r.Status, r.Size)
			}
		}

		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes of the model; want %d", got, size)
		}
	})
}
