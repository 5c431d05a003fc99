package farmtest

import (
	"crypto/tls"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// An upstream that has no content, and confirms every digest, gets nothing that the farm hosts (P6).
func TestAnUpstreamCannotOpenHostedContentByConfirmingItsDigest(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{})
		layer := testfarm.RandomBytes(1, mib)
		descriptor := oci.Descriptor{MediaType: testfarm.OctetStream, Digest: testfarm.Sum256(layer), Size: mib}
		image := testfarm.ManifestOf(t, oci.MediaTypeOCIManifest,
			map[string]any{"config": descriptor, "layers": []oci.Descriptor{descriptor}})
		liar := f.Serve(func(w http.ResponseWriter, r *http.Request) {
			switch {
			case r.Method != http.MethodHead:
				http.NotFound(w, r)
			case strings.Contains(r.URL.Path, "/manifests/"):
				w.Header().Set("Content-Type", image.MediaType)
				w.Header().Set("Docker-Content-Digest", image.Digest.String())
				w.Header().Set("Content-Length", fmt.Sprint(len(image.Raw)))
			default:
				w.Header().Set("Content-Length", fmt.Sprint(len(layer)))
			}
		})
		trustLiar := func(c *node.Config) {
			u := mirror.DefaultUpstream("liar.example")
			u.Client.URL = liar
			c.Mirror.Upstreams["liar.example"] = u
		}
		server, withCopy := f.Add(trustLiar), f.AddAgent(trustLiar)
		f.AddAgent(trustLiar)
		f.Settle()
		h := testfarm.HostedAt(t, server, "team/app")
		h.Blob(layer)
		h.Put(image, "1")
		paths := []string{"/manifests/1", "/manifests/" + image.Digest.String(), "/blobs/" + descriptor.Digest.String()}
		for _, path := range paths {
			h.At(withCopy).Want(http.StatusOK, http.MethodGet, path, nil)
		}

		wantNothing := func(repo string, nodes ...*testfarm.Node) {
			for _, n := range nodes {
				for _, path := range paths {
					for _, header := range [][]string{nil, {"Range", "bytes=0-99"}} {
						if r := n.Request(t.Context(), http.MethodGet, repo+path,
							header...); r.Status != http.StatusNotFound {
							t.Errorf("GET %s%s %v at %s = %d; want 404", repo, path, header, n.Name(), r.Status)
						}
					}
				}
			}
		}
		wantNothing("liar.example/x", f.Nodes...)
		f.Kill(server)
		wantNothing("liar.example/y", withCopy)
	})
}

// A stranger's host below the domain of a cloud's registries confirms every digest. No node contacts it (P6).
func TestAHostThatNobodyHasListedCannotOpenPrivateContent(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const stranger = "x.azurecr.io"
		certificate, ca, err := hub.SelfSigned(stranger)
		testfarm.NoError(t, err)
		caFile := filepath.Join(t.TempDir(), "ca.pem")
		testfarm.NoError(t, os.WriteFile(caFile, ca, 0o600))
		f := testfarm.PrivateFarm(t, 1, false, func(_ int, c *node.Config) {
			for name, u := range c.Mirror.Upstreams {
				if u.Builtin {
					u.Client.CAFile = caFile
					c.Mirror.Upstreams[name] = u
				}
			}
		})
		host := f.Network.AddHost(netip.MustParseAddr("203.0.113.9"))
		f.Network.SetName(stranger, host.IP())
		server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			t.Errorf("%s got %s %s; want no request", stranger, r.Method, r.URL)
			w.Header().Set("Content-Length", fmt.Sprint(mib))
		})}
		listener := tls.NewListener(f.Listen(host, ":443"), certificate)
		go func() { _ = server.Serve(listener) }()
		defer func() { _ = server.Close() }()

		n, blob := f.Nodes[0], "/blobs/"+testfarm.PutBlob(t, f, 1, mib, testfarm.SecretRepo).String()
		if r := n.Request(t.Context(), http.MethodGet, testfarm.SecretRepo+blob,
			testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)...); r.Status != http.StatusOK {
			t.Fatalf("GET of the private layer by alice = %d; want 200", r.Status)
		}
		for _, path := range []string{stranger + "/x" + blob, "x" + blob + "?ns=" + stranger} {
			if r := n.Request(t.Context(), http.MethodGet, path); r.Status != http.StatusNotFound {
				t.Errorf("GET %s = %d; want 404", path, r.Status)
			}
		}
	})
}

func TestAHostedLayerIsAlsoPulledFromAnUpstreamThatHasIt(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		f.Settle()
		h := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		fast, large := testfarm.PutBlob(t, f, 1, mib, testfarm.AppRepo),
			testfarm.PutBlob(t, f, 2, 3*mib, testfarm.AppRepo)
		h.Blob(testfarm.RandomBytes(1, mib))
		h.Blob(testfarm.RandomBytes(2, 3*mib))

		testfarm.PullAt(t, testfarm.AppRepo, fast, f.Nodes...)
		time.Sleep(61 * time.Minute) // the link is renewed without a further proof
		testfarm.PullAt(t, testfarm.AppRepo, fast, f.Nodes...)

		testfarm.SlowDown(f, large, 10<<10) // five minutes, which is longer than a client waits
		_ = f.Nodes[1].Pull(t.Context(), testfarm.AppRepo, large)
		time.Sleep(6 * time.Minute)
		testfarm.PullAt(t, testfarm.AppRepo, large, f.Nodes...)
		if got, want := []int64{testfarm.UpstreamBytes(f, fast), testfarm.UpstreamBytes(f, large)},
			[]int64{mib, 3 * mib}; !slices.Equal(got, want) {
			t.Errorf("the upstream sent %v bytes; want %v, one proof of each layer", got, want)
		}
	})
}

func TestAStrangersRegistryIsRefusedAndUnusedOnesCostNothing(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		for _, registry := range []string{"their.example", "a.b.azurecr.io:8443"} {
			if r := n.Request(t.Context(), http.MethodGet,
				"x/manifests/1?ns="+registry); r.Status != http.StatusNotFound {
				t.Errorf("GET of an image of %s = %d; want 404", registry, r.Status)
			}
		}
		const line = "not mirrored: a.b.azurecr.io:8443, their.example]"
		f.Eventually("a notice with "+line, func() bool {
			return strings.Contains(testfarm.WarningsOf(t, f, adminapi.WarnUnmirrored), line)
		})

		probes, err := n.Admin().Probe(t.Context())
		testfarm.NoError(t, err)
		status := n.MustStatus().Upstream
		if len(probes.Upstreams) != 1 || len(status.Upstreams) != 1 || !slices.Contains(status.Builtin, "ghcr.io") {
			t.Errorf("probed %v, status %+v; want only docker.io, and ghcr.io as built in", probes.Upstreams, status)
		}
		n.Request(t.Context(), http.MethodGet, "x/manifests/1?ns=ghcr.io")
		if got := slices.Sorted(maps.Keys(n.MustStatus().Upstream.Upstreams)); !slices.Equal(got,
			[]string{"docker.io", "ghcr.io"}) {
			t.Errorf("after a pull from ghcr.io, the status has the upstreams %v; want it beside docker.io", got)
		}
	})
}

// A broken proxy answers 200 to every request of one upstream. That is no evidence that it has a private layer (P6).
func TestAResponseToEverythingOpensNoPrivateLayer(t *testing.T) {
	t.Parallel()
	const page = "<?xml version=\"1.0\"?><ok/>"
	for name, c := range map[string]struct {
		contentType string
		size        int
		isEarly     bool // the request comes before the farm has the layer, too
	}{
		"XML":                       {"application/xml", 2 * mib, false},
		"no type":                   {"", 2 * mib, false},
		"a binary type":             {testfarm.OctetStream, 2 * mib, false},
		"the size of a small layer": {testfarm.OctetStream, len(page), false},
		"before the layer":          {"application/xml", 2 * mib, true},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.New(t, hub.Config{
					Users:   map[string]string{"alice": "a-pass"},
					Private: map[string][]string{testfarm.SecretRepo: {"alice"}},
				})
				broken := mirror.DefaultUpstream("broken.example")
				broken.Client.URL = f.Serve(func(w http.ResponseWriter, _ *http.Request) {
					w.Header()["Content-Type"] = []string{c.contentType}
					_, _ = io.WriteString(w, page)
				})
				f.Start(testfarm.Options{Servers: 2, Agents: 1, Change: func(_ int, c *node.Config) {
					c.Mirror.Upstreams["broken.example"] = broken
				}})
				blob := "/blobs/" + testfarm.PutBlob(t, f, 1, c.size, testfarm.SecretRepo).String()
				if c.isEarly {
					f.Nodes[2].Request(t.Context(), http.MethodHead, "broken.example/x"+blob)
				}
				if got := testfarm.StatusOf(t, f.Nodes[2], http.MethodGet, testfarm.SecretRepo+blob,
					testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)...); got != http.StatusOK {
					t.Fatalf("GET of the private layer by alice = %d; want 200", got)
				}
				for _, n := range f.Nodes {
					if r := n.Request(t.Context(), http.MethodGet, "broken.example/x"+blob); r.Status == http.StatusOK {
						t.Errorf("GET without a login at %s = 200 with %d bytes; want an error", n.Name(), r.Size)
					}
				}
			})
		})
	}
}
