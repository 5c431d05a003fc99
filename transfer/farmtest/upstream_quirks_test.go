package farmtest

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http/httpproxy"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// These tests reproduce unusual behaviour that has been observed in real registries.

func TestPullSucceedsWhenUpstreamRejectsHEAD(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for _, status := range []int{
		http.StatusUnauthorized, http.StatusForbidden, http.StatusNotFound, http.StatusMethodNotAllowed,
		http.StatusBadRequest, http.StatusInternalServerError,
	} {
		t.Run(fmt.Sprint(status), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 2})
				i := testfarm.PutImage(t, f, 7000+uint64(status), "library/known", "latest", 2*mib, 3000)
				if err := i.AddTo(f.Hub, "library/second", "latest"); err != nil {
					t.Fatal(err)
				}
				if err := testfarm.PullImage(t.Context(), f.Nodes[0], "library/known", "latest"); err != nil {
					t.Fatal(err)
				}

				f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodHead, Do: hub.Status, Status: status})
				f.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Method: http.MethodHead, Do: hub.Status, Status: status})

				for _, n := range f.Nodes {
					for _, l := range i.Layers { // without a manifest, the upstream must confirm each layer
						if err := n.Pull(t.Context(), "library/second", l.Digest); err != nil {
							t.Errorf("pulling a layer cached from another repository: %v", err)
						}
					}
					if err := testfarm.PullImage(t.Context(), n, "library/second", "latest"); err != nil {
						t.Error(err)
					}
				}
				if f.Hub.Stats().Faulted == 0 {
					t.Error("no upstream request hit the fault; want at least one")
				}
			})
		})
	}
}

func TestDeniedTagListDoesNotBlockAnonymousPull(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		testfarm.PutImage(t, f, 7010, "library/nolist", "latest", mib)
		f.Hub.MustFault(hub.Fault{Kind: hub.Tags, Do: hub.Status, Status: http.StatusUnauthorized})

		for _, n := range f.Nodes {
			r := n.Request(t.Context(), http.MethodGet, "library/nolist/tags/list")
			if r.Status != http.StatusUnauthorized {
				t.Errorf("GET tags/list = %d; want 401", r.Status)
			}
			if err := testfarm.PullImage(t.Context(), n, "library/nolist", "latest"); err != nil {
				t.Errorf("PullImage() after a denied tag list request = %v; want nil", err)
			}
		}
	})
}

func TestReferrersWorkWithoutTagListing(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		for _, status := range []int{http.StatusUnauthorized, http.StatusNotFound, http.StatusMethodNotAllowed} {
			repo := fmt.Sprint("library/nolist", status)
			i := testfarm.PutImage(t, f, 7011, repo, "latest", 3000)
			f.Hub.MustFault(hub.Fault{Kind: hub.Tags, Repo: repo, Do: hub.Status, Status: status})
			r := f.Nodes[0].Request(t.Context(), http.MethodGet, repo+"/referrers/"+i.Digest.String())
			if r.Status != http.StatusOK {
				t.Errorf("with tags/list returning %d, GET referrers = %d; want 200", status, r.Status)
			}
		}
	})
}

func TestDeniedTagListDoesNotBlockAuthenticatedPull(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Hub: hub.Config{
			Basic:   true,
			Users:   map[string]string{"a": "b"},
			Private: map[string][]string{"team/app": {"a"}},
		}})
		testfarm.PutImage(t, f, 7012, "team/app", "latest", 3000)
		f.Hub.MustFault(hub.Fault{Kind: hub.Tags, Do: hub.Status, Status: http.StatusForbidden})

		header := append([]string{"Authorization", "Basic YTpi"}, testfarm.AcceptAll...) // user "a", password "b"
		list := f.Nodes[0].Request(t.Context(), http.MethodGet, "team/app/tags/list", header...)
		pull := f.Nodes[0].Request(t.Context(), http.MethodGet, "team/app/manifests/latest", header...)
		if list.Status != http.StatusForbidden || pull.Status != http.StatusOK {
			t.Errorf("GET tags/list = %d, then GET manifest = %d; want 403, then 200", list.Status, pull.Status)
		}
	})
}

func TestDeniedLayerDoesNotBlockOtherImagesInRepo(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Hub: hub.Config{NoRedirect: true}})
		d := testfarm.PutImage(t, f, 7013, "library/app", "blocked", mib).Layers[0].Digest.String()
		testfarm.PutImage(t, f, 7014, "library/app", "latest", 3000)
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Ref: d, Do: hub.Status, Status: http.StatusForbidden})

		for _, n := range f.Nodes {
			testfarm.GetManifest(t, n, "library/app/manifests/blocked")
			for _, method := range []string{http.MethodGet, http.MethodHead} {
				if r := n.Request(t.Context(), method, "library/app/blobs/"+d); r.Status != http.StatusForbidden {
					t.Errorf("%s request for a layer that the upstream forbids = %d; want 403", method, r.Status)
				}
			}

			if err := testfarm.PullImage(t.Context(), n, "library/app", "latest"); err != nil {
				t.Errorf("pulling another image from the same repository: %v", err)
			}
		}
	})
}

func TestUpstreamLoginPageIsNotServedAsContent(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Change: testfarm.TagTTL(1)})
		known := testfarm.PutImage(t, f, 7020, "library/portal", "known", mib)
		fresh := testfarm.PutImage(t, f, 7021, "library/portal", "new", mib)
		hidden := testfarm.PutBlob(t, f, 7022, mib, "library/other")
		if err := testfarm.PullImage(t.Context(), f.Nodes[0], "library/portal", "known"); err != nil {
			t.Fatal(err)
		}
		testfarm.PullAt(t, "library/other", hidden, f.Nodes...)

		fault := f.Hub.MustFault(hub.Fault{Do: hub.LoginPage})
		for _, n := range f.Nodes {
			for _, path := range []string{
				"manifests/new", "manifests/" + fresh.Digest.String(), "blobs/" + fresh.Layers[0].Digest.String(),
				"tags/list",
				"blobs/" + hidden.String(), // cached from another repository; a login page must not grant access
			} {
				for _, method := range []string{http.MethodGet, http.MethodHead} {
					r := n.Request(t.Context(), method, "library/portal/"+path, testfarm.AcceptAll...)
					if r.Status < 400 || strings.Contains(string(r.Body), "<html>") {
						t.Errorf("request %s %s = %d %.100q while the upstream sends a login page; want an error",
							method, path, r.Status, r.Body)
					}
				}
			}
			testfarm.WantStale(t, n, "library/portal/manifests/known", known)
		}

		if err := f.Hub.ClearFault(fault); err != nil {
			t.Fatal(err)
		}
		for _, n := range f.Nodes {
			if err := testfarm.PullImage(t.Context(), n, "library/portal", "new"); err != nil {
				t.Errorf("PullImage() after the upstream recovered = %v; want nil", err)
			}
		}
	})
}

// If Content-Length is wrong or missing, the node uses the digest to determine the blob's actual size.
func TestWrongBlobSizeInContentLengthIsCorrected(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		seed   uint64
		size   int64
		faults []hub.Fault
	}{
		"length too large":            {7115, 3 * mib, []hub.Fault{{Do: hub.WrongHeader, At: 7}}},
		"length too large, no ranges": {7126, 3 * mib, []hub.Fault{{Do: hub.WrongHeader, At: 7}, {Do: hub.NoRange}}},
		"length too large by one piece": {
			7126, 3 * mib, []hub.Fault{{Do: hub.WrongHeader, At: mib}, {Do: hub.NoRange}},
		},
		"trailing data":                 {7124, 3 * mib, []hub.Fault{{Do: hub.WrongLength, At: 7}, {Do: hub.NoRange}}},
		"small layer, length too large": {7133, 5000, []hub.Fault{{Do: hub.WrongHeader, At: 7}}},
		"missing length, no ranges":     {7123, 3*mib + 5, []hub.Fault{{Do: hub.NoLength}}},
		"small layer, missing length":   {7135, 5000, []hub.Fault{{Do: hub.NoLength}}},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 2})
				i := testfarm.PutImage(t, f, c.seed, "library/size", "latest", c.size)
				for _, fault := range c.faults {
					fault.Kind = hub.Blob
					f.Hub.MustFault(fault)
				}

				for _, n := range f.Nodes {
					if err := testfarm.PullImage(t.Context(), n, "library/size", "latest"); err != nil {
						t.Error(err)
					}
					r := n.Request(t.Context(), http.MethodHead, "library/size/blobs/"+i.Layers[0].Digest.String())
					if got := r.Header.Get("Content-Length"); got != fmt.Sprint(c.size) {
						t.Errorf("HEAD layer = %d with Content-Length %q; want length %d", r.Status, got, c.size)
					}
				}
			})
		})
	}
}

func TestWrongBlobSizeDoesNotAffectRangeRequests(t *testing.T) {
	t.Parallel()
	const size = 3*mib + 5
	for name, c := range map[string]struct {
		seed    uint64
		claimed int // size listed in the manifest, or 0 for no manifest
		fault   hub.Fault
	}{
		"length too large":                 {7165, size, hub.Fault{Do: hub.WrongHeader, At: 7}},
		"trailing data":                    {7174, size, hub.Fault{Do: hub.WrongLength, At: 7}},
		"missing length":                   {7159, size, hub.Fault{Do: hub.NoLength}},
		"wrong Content-Range":              {7173, size, hub.Fault{Do: hub.WrongTotal, At: 7}},
		"wrong size in manifest":           {7168, size + mib, hub.Fault{Do: hub.Delay, Wait: time.Millisecond}},
		"wrong Content-Range, no manifest": {7186, 0, hub.Fault{Do: hub.WrongTotal, At: 7}},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 2})
				data := testfarm.RandomBytes(c.seed, size)
				d := testfarm.PutBlob(t, f, c.seed, size, "library/parts")
				if c.claimed > 0 {
					raw := fmt.Appendf(nil,
						`{"schemaVersion":2,"mediaType":%q,`+
							`"config":{"mediaType":"a/b","digest":%q,"size":%d},"layers":[]}`,
						oci.MediaTypeOCIManifest, d, c.claimed)
					_, err := f.Hub.PutManifest("library/parts", "latest", oci.MediaTypeOCIManifest, raw)
					if err != nil {
						t.Fatal(err)
					}
				}

				c.fault.Kind = hub.Blob
				f.Hub.MustFault(c.fault)

				for _, n := range f.Nodes {
					if c.claimed > 0 {
						testfarm.GetManifest(t, n, "library/parts/manifests/latest")
					}
					for _, off := range []int64{mib, size - 10} {
						r := n.Request(t.Context(), http.MethodGet, "library/parts/blobs/"+d.String(), "Range",
							fmt.Sprintf("bytes=%d-%d", off, off+9))
						want := fmt.Sprintf("bytes %d-%d/%d", off, off+9, size)
						if r.Status != http.StatusPartialContent ||
							r.Header.Get("Content-Range") != want || !bytes.Equal(r.Body, data[off:off+10]) {
							t.Errorf("GET at offset %d = %d, range %q, body %q, error %v; want 206 with range %q",
								off, r.Status, r.Header.Get("Content-Range"), r.Body, r.Err, want)
						}
					}
				}

				// The farm may download the blob three times: to detect the wrong size, to measure it and to cache it.
				if got := testfarm.UpstreamBytes(f, d); got > 3*(size+7) {
					t.Errorf("upstream sent %d bytes of a %d-byte blob; want at most 3 copies", got, size)
				}
			})
		})
	}
}

func TestWrongBlobSizeInManifestIsIgnored(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		seed    uint64
		claimed int
		fault   *hub.Fault
	}{
		"size too small":                    {7209, 2 * mib, nil},
		"size too large":                    {7209, 4 * mib, nil},
		"size too small, no Content-Length": {7220, 2 * mib, &hub.Fault{Kind: hub.Blob, Do: hub.NoLength}},
		"size too large, no Content-Length": {7220, 4 * mib, &hub.Fault{Kind: hub.Blob, Do: hub.NoLength}},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1})
				d := testfarm.PutBlob(t, f, c.seed, 3*mib, "library/claim")
				raw := fmt.Appendf(nil,
					`{"schemaVersion":2,"mediaType":%q,"config":{"mediaType":"a/b","digest":%q,"size":%d},"layers":[]}`,
					oci.MediaTypeOCIManifest, d, c.claimed)
				if _, err := f.Hub.PutManifest("library/claim", "latest", oci.MediaTypeOCIManifest, raw); err != nil {
					t.Fatal(err)
				}

				if c.fault != nil {
					f.Hub.MustFault(*c.fault)
				}

				testfarm.GetManifest(t, f.Nodes[0], "library/claim/manifests/latest")
				f.Eventually("a successful pull of the layer", func() bool {
					return f.Nodes[0].Pull(t.Context(), "library/claim", d) == nil
				})
			})
		})
	}
}

func TestWrongBlobSizeIsCorrectedAfterUpstreamRecovers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		// No manifest lists the blob, so its size is known only from Content-Length.
		d := testfarm.PutBlob(t, f, 7300, 3*mib, "library/repaired")
		for _, fault := range []hub.Fault{{Do: hub.WrongHeader, At: 7}, {Do: hub.NoRange}} {
			fault.Kind = hub.Blob
			f.Hub.MustFault(fault)
		}

		for _, n := range f.Nodes {
			r := n.Request(t.Context(), http.MethodGet, "library/repaired/blobs/"+d.String())
			if r.Status == http.StatusOK && r.Err == nil {
				t.Errorf("GET with a wrong Content-Length = 200 with a complete %d-byte body; want an error", r.Size)
			}
		}

		if err := f.Hub.ClearFault(""); err != nil {
			t.Fatal(err)
		}
		f.Nodes[0].Restart()
		f.Settle()

		for _, n := range f.Nodes {
			// The first response may be aborted, because the node uses the stale size until the upstream reports the
			// correct size.
			f.Eventually("a successful pull after the upstream recovers", func() bool {
				return n.Pull(t.Context(), "library/repaired", d) == nil
			})
		}
	})
}

// If the upstream's referrers API is unusable, the node returns the index tagged sha256-<digest>, or an empty index if
// that tag does not exist.
func TestReferrersAPIFallsBackToDigestTag(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]hub.Fault{
		"redirect to a missing page": {Do: hub.Nowhere},
		"login page":                 {Do: hub.LoginPage},
		"bad request":                {Do: hub.Status, Status: http.StatusBadRequest},
		"not acceptable":             {Do: hub.Status, Status: http.StatusNotAcceptable},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1})
				i := testfarm.PutImage(t, f, 7400, "library/signed", "latest", 3000)
				fault.Kind = hub.Referrers
				f.Hub.MustFault(fault)
				testfarm.GetManifest(t, f.Nodes[0], "library/signed/manifests/latest")

				count := func(d string) int {
					r := f.Nodes[0].Request(t.Context(), http.MethodGet, "library/signed/referrers/"+d)
					var index struct{ Manifests []json.RawMessage }
					if err := json.Unmarshal(r.Body, &index); err != nil || r.Status != http.StatusOK {
						t.Errorf("GET referrers = %d %s; want 200 with an index", r.Status, r.Body)
					}
					return len(index.Manifests)
				}

				if n := count(i.Digest.String()); n != 0 {
					t.Errorf("got %d referrers without a fallback tag; want 0", n)
				}

				other := testfarm.PutImage(t, f, 7401, "library/signed", "other", 3000)
				index := fmt.Appendf(nil,
					`{"schemaVersion":2,"mediaType":%q,"manifests":[{"mediaType":%q,"digest":%q,"size":1}]}`,
					oci.MediaTypeOCIIndex, oci.MediaTypeOCIManifest, i.Digest)
				_, err := f.Hub.PutManifest("library/signed", strings.Replace(other.Digest.String(), ":", "-", 1),
					oci.MediaTypeOCIIndex, index)
				if err != nil {
					t.Fatal(err)
				}

				if n := count(other.Digest.String()); n != 1 {
					t.Errorf("got %d referrers with a fallback tag; want 1", n)
				}
			})
		})
	}
}

func TestPullFollowsManifestRedirects(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Hub: hub.Config{RedirectManifests: true}})
		i := testfarm.PutImage(t, f, 7500, "library/stored", "latest", mib)

		for _, n := range f.Nodes {
			for _, reference := range []string{"latest", i.Digest.String()} {
				if err := testfarm.PullImage(t.Context(), n, "library/stored", reference); err != nil {
					t.Error(err)
				}

				r := n.Request(t.Context(), http.MethodHead, "library/stored/manifests/"+reference,
					testfarm.AcceptAll...)
				if r.Status != http.StatusOK || r.Header.Get("Docker-Content-Digest") != i.Digest.String() {
					t.Errorf("HEAD manifest %s = %d with digest %s; want 200 with %s",
						reference, r.Status, r.Header.Get("Docker-Content-Digest"), i.Digest)
				}
			}
		}
	})
}

func TestTagListFollowsCursorPagination(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Hub: hub.Config{TagCursors: true}})
		want := []string{"a", "b", "c", "d", "e"}
		for at, tag := range want {
			testfarm.PutImage(t, f, 7600+uint64(at), "library/tags", tag, 3000)
		}

		for _, n := range f.Nodes {
			for _, query := range []string{"", "?n=2"} {
				r := n.Request(t.Context(), http.MethodGet, "library/tags/tags/list"+query)
				var list struct{ Tags []string }
				err := json.Unmarshal(r.Body, &list)
				if err != nil || !slices.Equal(list.Tags, want) || r.Header.Get("Link") != "" {
					t.Errorf("GET tags/list with query %q = %d %s, Link %q; want %v and no Link header",
						query, r.Status, r.Body, r.Header.Get("Link"), want)
				}
			}
		}
	})
}

func TestUpstreamURLWithPathPrefix(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Change: func(_ int, c *node.Config) {
			u := c.Mirror.Upstreams[oci.DockerHub]
			u.Client.URL = "https://registry-1.docker.io/v2/proxy"
			c.Mirror.Upstreams[oci.DockerHub] = u
		}})
		i := testfarm.PutImage(t, f, 7700, "proxy/library/app", "latest", mib)

		for _, n := range f.Nodes {
			if err := testfarm.PullImage(t.Context(), n, "library/app", "latest"); err != nil {
				t.Error(err)
			}
			r := n.Request(t.Context(), http.MethodGet, "library/app/tags/list")
			if r.Status != http.StatusOK || !strings.Contains(string(r.Body), "latest") {
				t.Errorf("GET tags/list = %d %s; want 200 with the tag latest", r.Status, r.Body)
			}
		}

		if got := testfarm.UpstreamBytes(f, i.Layers[0].Digest); got != mib {
			t.Errorf("upstream sent %d bytes of the layer; want %d", got, mib)
		}
	})
}

func TestUpstreamUsesProxyFromEnvironment(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Hub: hub.Config{AuthOff: true, NoRedirect: true}})
		proxy := f.Serve(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Host != "registry.test" { // proxy requests contain absolute URLs
				http.Error(w, "no such host", http.StatusBadGateway)
				return
			}

			r.URL.Scheme = "https"
			r.URL.Host = f.Hub.Host()
			r.RequestURI = ""
			resp, err := f.Client(f.Outside).Transport.RoundTrip(r)
			if err != nil {
				http.Error(w, err.Error(), http.StatusBadGateway)
				return
			}
			defer func() { _ = resp.Body.Close() }()
			copyResponse(w, resp)
		})

		testfarm.PutImage(t, f, 7800, "library/app", "latest", mib)
		n := f.Add(func(c *node.Config) {
			u := c.Mirror.Upstreams[oci.DockerHub]
			u.Client.URL = "http://registry.test"
			u.Client.EnvironmentProxy = httpproxy.Config{HTTPProxy: proxy}
			c.Mirror.Upstreams[oci.DockerHub] = u
		})

		if err := testfarm.PullImage(t.Context(), n, "library/app", "latest"); err != nil {
			t.Errorf("PullImage() through the proxy = %v; want nil", err)
		}
	})
}

func TestRetriesAfterCDNErrorAreLimited(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{1, 3} {
		for _, status := range []int{http.StatusForbidden, http.StatusNotFound, http.StatusGone} {
			t.Run(fmt.Sprintf("nodes=%d,status=%d", nodes, status), func(t *testing.T) {
				testfarm.Test(t, func(t *testing.T) {
					f := testfarm.Start(t, testfarm.Options{Servers: nodes})
					i := testfarm.PutImage(t, f, 7900, "library/refused", "latest", 2*mib)
					d := i.Layers[0].Digest.String()
					f.Hub.MustFault(hub.Fault{
						Kind:   hub.Blob,
						Method: http.MethodGet,
						Ref:    d,
						Do:     hub.Status,
						Status: status,
					})
					for _, n := range f.Nodes {
						testfarm.GetManifest(t, n, "library/refused/manifests/latest")
					}

					f.Hub.Reset()
					r := f.Nodes[0].Request(t.Context(), http.MethodGet, "library/refused/blobs/"+d)
					if r.Status < 400 {
						t.Errorf("GET layer rejected by the CDN = %d; want an error status", r.Status)
					}

					s := f.Hub.Stats()
					maxRequests := int64(3)
					if status == http.StatusForbidden && nodes > 1 { // a 403 may be IP-specific, so every node tries
						maxRequests = int64(4 * nodes)
					}
					if got := s.Redirects + s.Blobs[d].Gets + s.Blobs[d].Heads; got > maxRequests {
						t.Errorf("one client GET caused %d upstream requests; want at most %d", got, maxRequests)
					}

					manifest := f.Nodes[0].Request(t.Context(), http.MethodGet, "library/refused/manifests/latest",
						testfarm.AcceptAll...)
					if manifest.Status != http.StatusOK {
						t.Errorf("GET manifest after the CDN error = %d; want 200", manifest.Status)
					}
				})
			})
		}
	}
}

// Every response must start before it times out, even if many large downloads compete for a slow upstream.
func TestSlowUpstreamDoesNotStarveConcurrentDownloads(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const (
			// At this rate (bytes per second), the blobs take minutes to download, but their first pieces only 12s.
			rate  = 2 * mib
			blobs = 24
		)
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Hub: hub.Config{Rate: rate}})
		n := f.Nodes[0]
		sizes := slices.Repeat([]int64{8 * mib}, 12)
		prefetched := testfarm.PutImage(t, f, 8000, "library/ahead", "latest", sizes...)
		small := testfarm.PutImage(t, f, 8001, "library/little", "latest", 5000)
		testfarm.GetManifest(t, n, "library/ahead/manifests/latest")

		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		// begin requests a blob and returns when the headers arrive. The download continues in the background.
		begin := func(repo string, d fmt.Stringer) error {
			q, err := http.NewRequestWithContext(ctx, http.MethodGet, n.URL()+"/v2/"+repo+"/blobs/"+d.String(), nil)
			if err != nil {
				return err
			}

			r, err := n.Client().Do(q)
			if err != nil {
				return err
			}
			context.AfterFunc(ctx, func() { _ = r.Body.Close() })
			if r.StatusCode != http.StatusOK {
				return fmt.Errorf("GET blob from %s = %d; want 200", repo, r.StatusCode)
			}
			return nil
		}

		if err := begin("library/ahead", prefetched.Layers[0].Digest); err != nil { // prefetches the other layers
			t.Fatal(err)
		}

		var all []func() error
		for i := range blobs {
			d := testfarm.PutBlob(t, f, 8100+uint64(i), 8*mib, "library/large")
			all = append(all, func() error { return begin("library/large", d) })
		}
		all = append(all, func() error { return testfarm.PullImage(ctx, n, "library/little", "latest") })
		testfarm.Concurrently(t, all...)

		if err := n.Pull(t.Context(), "library/little", small.Layers[0].Digest); err != nil {
			t.Error(err)
		}
	})
}

// copyResponse forwards an upstream response to a client.
func copyResponse(w http.ResponseWriter, resp *http.Response) {
	maps.Copy(w.Header(), resp.Header)
	w.WriteHeader(resp.StatusCode)
	_, _ = io.Copy(w, resp.Body) // the client detects a truncated body
}
