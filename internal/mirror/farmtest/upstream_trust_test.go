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

// A malicious upstream that claims to have every digest must not make hosted content readable under its name (P6).
func TestUpstreamCannotExposeHostedContent(t *testing.T) {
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
		server := f.Add(trustLiar)
		withCopy := f.AddAgent(trustLiar)
		f.AddAgent(trustLiar)
		f.Settle()

		h := testfarm.HostedAt(t, server, "team/app")
		h.Blob(layer)
		h.Put(image, "1")
		paths := []string{"/manifests/1", "/manifests/" + image.Digest.String(), "/blobs/" + descriptor.Digest.String()}
		for _, path := range paths {
			h.At(withCopy).Want(http.StatusOK, http.MethodGet, path, nil)
		}

		wantNotFound := func(repo string, nodes ...*testfarm.Node) {
			for _, n := range nodes {
				for _, path := range paths {
					for _, header := range [][]string{nil, {"Range", "bytes=0-99"}} {
						r := n.Request(t.Context(), http.MethodGet, repo+path, header...)
						if r.Status != http.StatusNotFound {
							t.Errorf("GET %s%s %v at %s = %d; want 404", repo, path, header, n.Name(), r.Status)
						}
					}
				}
			}
		}

		wantNotFound("liar.example/x", f.Nodes...)
		f.Kill(server)
		wantNotFound("liar.example/y", withCopy)
	})
}

// An attacker's registry under a cloud provider's domain claims to have every digest. Nodes must not contact it,
// because it is not a configured upstream (P6).
func TestUnlistedRegistryIsNeverContacted(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const unlisted = "x.azurecr.io"
		certificate, ca, err := hub.SelfSigned(unlisted)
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
		f.Network.SetName(unlisted, host.IP())
		server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			t.Errorf("%s received %s %s; want no requests", unlisted, r.Method, r.URL)
			w.Header().Set("Content-Length", fmt.Sprint(mib))
		})}
		listener := tls.NewListener(f.Listen(host, ":443"), certificate)
		go func() { _ = server.Serve(listener) }()
		defer func() { _ = server.Close() }()

		n := f.Nodes[0]
		blob := "/blobs/" + testfarm.PutBlob(t, f, 1, mib, testfarm.SecretRepo).String()
		r := n.Request(t.Context(), http.MethodGet, testfarm.SecretRepo+blob,
			testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)...)
		if r.Status != http.StatusOK {
			t.Fatalf("GET of the private layer as alice = %d; want 200", r.Status)
		}

		for _, path := range []string{unlisted + "/x" + blob, "x" + blob + "?ns=" + unlisted} {
			if r := n.Request(t.Context(), http.MethodGet, path); r.Status != http.StatusNotFound {
				t.Errorf("GET %s = %d; want 404", path, r.Status)
			}
		}
	})
}

// A hosted layer can be pulled through an upstream repository after one download verifies that the upstream has it.
func TestHostedLayerVerifiedOnceAgainstUpstream(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		f.Settle()
		h := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		fast := testfarm.PutBlob(t, f, 1, mib, testfarm.AppRepo)
		large := testfarm.PutBlob(t, f, 2, 3*mib, testfarm.AppRepo)
		h.Blob(testfarm.RandomBytes(1, mib))
		h.Blob(testfarm.RandomBytes(2, 3*mib))

		testfarm.PullAt(t, testfarm.AppRepo, fast, f.Nodes...)
		time.Sleep(61 * time.Minute) // the hourly recheck of the layer must not download it again
		testfarm.PullAt(t, testfarm.AppRepo, fast, f.Nodes...)

		testfarm.SlowDown(f, large, 10<<10) // the download takes five minutes, which exceeds the client's timeout
		_ = f.Nodes[1].Pull(t.Context(), testfarm.AppRepo, large)
		time.Sleep(6 * time.Minute)
		testfarm.PullAt(t, testfarm.AppRepo, large, f.Nodes...)

		got := []int64{testfarm.UpstreamBytes(f, fast), testfarm.UpstreamBytes(f, large)}
		want := []int64{mib, 3 * mib}
		if !slices.Equal(got, want) {
			t.Errorf("upstream sent %v bytes; want %v (one verification download per layer)", got, want)
		}
	})
}

// Requests for unlisted registries are rejected and reported. Built-in upstreams are neither probed nor listed as
// active until they are used.
func TestUnlistedRegistryIsRejectedAndReported(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]

		for _, registry := range []string{"their.example", "a.b.azurecr.io:8443"} {
			r := n.Request(t.Context(), http.MethodGet, "x/manifests/1?ns="+registry)
			if r.Status != http.StatusNotFound {
				t.Errorf("GET of a manifest from %s = %d; want 404", registry, r.Status)
			}
		}

		const line = "not mirrored: a.b.azurecr.io:8443, their.example]"
		f.Eventually("a notice containing "+line, func() bool {
			return strings.Contains(testfarm.WarningsOf(t, f, adminapi.WarnUnmirrored), line)
		})

		probes, err := n.Admin().Probe(t.Context())
		testfarm.NoError(t, err)
		status := n.MustStatus().Upstream
		if len(probes.Upstreams) != 1 || len(status.Upstreams) != 1 || !slices.Contains(status.Builtin, "ghcr.io") {
			t.Errorf("probes = %v, status = %+v; want only docker.io active and ghcr.io built in",
				probes.Upstreams, status)
		}

		n.Request(t.Context(), http.MethodGet, "x/manifests/1?ns=ghcr.io")
		got := slices.Sorted(maps.Keys(n.MustStatus().Upstream.Upstreams))
		if !slices.Equal(got, []string{"docker.io", "ghcr.io"}) {
			t.Errorf("upstreams after a pull from ghcr.io = %v; want [docker.io ghcr.io]", got)
		}
	})
}

// A broken proxy returns 200 for every request to one upstream. Nodes must not take this as evidence that the upstream
// has a private layer (P6).
func TestUpstreamCannotExposePrivateLayer(t *testing.T) {
	t.Parallel()
	const page = "<?xml version=\"1.0\"?><ok/>"
	for name, c := range map[string]struct {
		contentType string
		size        int
		isEarly     bool // also query the broken upstream before the layer is cached
	}{
		"XML":                  {"application/xml", 2 * mib, false},
		"no content type":      {"", 2 * mib, false},
		"binary content type":  {testfarm.OctetStream, 2 * mib, false},
		"matching size":        {testfarm.OctetStream, len(page), false},
		"layer not yet cached": {"application/xml", 2 * mib, true},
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
				got := testfarm.StatusOf(t, f.Nodes[2], http.MethodGet, testfarm.SecretRepo+blob,
					testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)...)
				if got != http.StatusOK {
					t.Fatalf("GET of the private layer as alice = %d; want 200", got)
				}

				for _, n := range f.Nodes {
					r := n.Request(t.Context(), http.MethodGet, "broken.example/x"+blob)
					if r.Status < http.StatusBadRequest {
						t.Errorf("anonymous GET at %s = %d, %v; want an error status", n.Name(), r.Status, r.Err)
					}
				}
			})
		})
	}
}
