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

// Upstreams in these tests do what real ones have done.

func TestAnUpstreamThatRefusesHeadRefusesNoPull(t *testing.T) {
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
							t.Errorf("a layer that the farm has through another repository: %v", err)
						}
					}
					if err := testfarm.PullImage(t.Context(), n, "library/second", "latest"); err != nil {
						t.Error(err)
					}
				}
			})
		})
	}
}

func TestARefusedListMakesNoRepositoryPrivate(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		testfarm.PutImage(t, f, 7010, "library/nolist", "latest", mib)
		f.Hub.MustFault(hub.Fault{Kind: hub.Tags, Do: hub.Status, Status: http.StatusUnauthorized})
		for _, n := range f.Nodes {
			if r := n.Request(t.Context(), http.MethodGet,
				"library/nolist/tags/list"); r.Status != http.StatusUnauthorized {
				t.Errorf("GET of the tags = %d; want the upstream's 401", r.Status)
			}
			if err := testfarm.PullImage(t.Context(), n, "library/nolist", "latest"); err != nil {
				t.Errorf("pull after the upstream has refused to list the tags: %v", err)
			}
		}
	})
}

func TestReferrersNeedNoListOfTags(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		for _, status := range []int{http.StatusUnauthorized, http.StatusNotFound, http.StatusMethodNotAllowed} {
			repo := fmt.Sprint("library/nolist", status)
			i := testfarm.PutImage(t, f, 7011, repo, "latest", 3000)
			f.Hub.MustFault(hub.Fault{Kind: hub.Tags, Repo: repo, Do: hub.Status, Status: status})
			if r := f.Nodes[0].Request(t.Context(), http.MethodGet,
				repo+"/referrers/"+i.Digest.String()); r.Status != http.StatusOK {
				t.Errorf("GET of referrers while lists of tags get %d = %d; want 200", status, r.Status)
			}
		}
	})
}

func TestARefusedListEndsNoPermissionToPull(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Hub: hub.Config{
			Basic:   true,
			Users:   map[string]string{"a": "b"},
			Private: map[string][]string{"team/app": {"a"}},
		}})
		testfarm.PutImage(t, f, 7012, "team/app", "latest", 3000)
		f.Hub.MustFault(hub.Fault{Kind: hub.Tags, Do: hub.Status, Status: http.StatusForbidden})
		header := append([]string{"Authorization", "Basic YTpi"}, testfarm.AcceptAll...) // a:b
		list := f.Nodes[0].Request(t.Context(), http.MethodGet, "team/app/tags/list", header...)
		pull := f.Nodes[0].Request(t.Context(), http.MethodGet, "team/app/manifests/latest", header...)
		if list.Status != http.StatusForbidden || pull.Status != http.StatusOK {
			t.Errorf("GET of the tags = %d, and then of a manifest = %d; want 403 and 200", list.Status, pull.Status)
		}
	})
}

func TestAForbiddenLayerMakesNoRepositoryPrivate(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Hub: hub.Config{NoRedirect: true}})
		d := testfarm.PutImage(t, f, 7013, "library/app", "blocked", mib).Layers[0].Digest.String()
		testfarm.PutImage(t, f, 7014, "library/app", "latest", 3000)
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Ref: d, Do: hub.Status, Status: http.StatusForbidden})
		for _, n := range f.Nodes {
			testfarm.GetManifest(t, n, "library/app/manifests/blocked")
			for _, method := range []string{http.MethodGet, http.MethodHead} {
				if r := n.Request(t.Context(), method, "library/app/blobs/"+d); r.Status != http.StatusForbidden {
					t.Errorf("%s of the layer = %d; want the upstream's 403", method, r.Status)
				}
			}
			if err := testfarm.PullImage(t.Context(), n, "library/app", "latest"); err != nil {
				t.Errorf("pull of another image: %v", err)
			}
		}
	})
}

func TestALoginPageIsNoContent(t *testing.T) {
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
				"blobs/" + hidden.String(), // the farm has it, but a login page does not say that this repository does
			} {
				for _, method := range []string{http.MethodGet, http.MethodHead} {
					r := n.Request(t.Context(), method, "library/portal/"+path, testfarm.AcceptAll...)
					if r.Status < 400 || strings.Contains(string(r.Body), "<html>") {
						t.Errorf("%s %s while the upstream sends a login page = %d %.100q; want an error",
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
				t.Errorf("pull after the login: %v", err)
			}
		}
	})
}

func TestOnlyTheDigestDecidesTheSize(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		size   int64
		faults []hub.Fault
	}{
		"header too long":            {3 * mib, []hub.Fault{{Do: hub.WrongHeader, At: 7}}},
		"header too long, no ranges": {3 * mib, []hub.Fault{{Do: hub.WrongHeader, At: 7}, {Do: hub.NoRange}}},
		"header too long by a piece": {
			3 * mib, []hub.Fault{{Do: hub.WrongHeader, At: mib}, {Do: hub.NoRange}},
		},
		"header and body too long":            {3 * mib, []hub.Fault{{Do: hub.WrongLength, At: 7}, {Do: hub.NoRange}}},
		"header too long for a small layer":   {5000, []hub.Fault{{Do: hub.WrongHeader, At: 7}}},
		"no header and no ranges":             {3*mib + 5, []hub.Fault{{Do: hub.NoLength}}},
		"no header for a small layer, either": {5000, []hub.Fault{{Do: hub.NoLength}}},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 2})
				i := testfarm.PutImage(t, f, 7100+uint64(len(name)), "library/size", "latest", c.size)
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
						t.Errorf("HEAD of the layer = %d with length %q; want %d", r.Status, got, c.size)
					}
				}
			})
		})
	}
}

func TestAWrongSizeKeepsNoClientFromPartsOfALayer(t *testing.T) {
	t.Parallel()
	const size = 3*mib + 5
	for name, c := range map[string]struct {
		claimed int // by the manifest; 0 without a manifest
		fault   hub.Fault
	}{
		"header too long":                      {size, hub.Fault{Do: hub.WrongHeader, At: 7}},
		"header and body too long":             {size, hub.Fault{Do: hub.WrongLength, At: 7}},
		"no header":                            {size, hub.Fault{Do: hub.NoLength}},
		"ranges of a larger blob":              {size, hub.Fault{Do: hub.WrongTotal, At: 7}},
		"manifest too large":                   {size + mib, hub.Fault{Do: hub.Delay, Wait: time.Millisecond}},
		"ranges of a larger blob, no manifest": {0, hub.Fault{Do: hub.WrongTotal, At: 7}},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 2})
				seed := 7150 + uint64(len(name))
				data, d := testfarm.RandomBytes(seed, size), testfarm.PutBlob(t, f, seed, size, "library/parts")
				if c.claimed > 0 {
					raw := fmt.Appendf(nil,
						`{"schemaVersion":2,"mediaType":%q,`+
							`"config":{"mediaType":"a/b","digest":%q,"size":%d},"layers":[]}`,
						oci.MediaTypeOCIManifest, d, c.claimed)
					if _, err := f.Hub.PutManifest("library/parts", "latest", oci.MediaTypeOCIManifest,
						raw); err != nil {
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
							t.Errorf("GET of 10 bytes at %d = %d, %q, %q, %v; want %q",
								off, r.Status, r.Header.Get("Content-Range"), r.Body, r.Err, want)
						}
					}
				}
				// One answer shows the doubt, one is measured, and one is kept.
				if got := testfarm.UpstreamBytes(f, d); got > 3*(size+7) {
					t.Errorf("the upstream sent %d bytes of a blob of %d; want it to be measured once", got, size)
				}
			})
		})
	}
}

func TestAManifestWithAWrongSizeIsNotBelieved(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		claimed int
		fault   *hub.Fault
	}{
		"too small":            {2 * mib, nil},
		"too large":            {4 * mib, nil},
		"too small, no header": {2 * mib, &hub.Fault{Kind: hub.Blob, Do: hub.NoLength}},
		"too large, no header": {4 * mib, &hub.Fault{Kind: hub.Blob, Do: hub.NoLength}},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1})
				d := testfarm.PutBlob(t, f, 7200+uint64(len(name)), 3*mib, "library/claim")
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
				f.Eventually("a pull of the layer", func() bool {
					return f.Nodes[0].Pull(t.Context(), "library/claim", d) == nil
				})
			})
		})
	}
}

func TestAWrongSizeIsForgottenWhenTheUpstreamIsRepaired(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		d := testfarm.PutBlob(t, f, 7300, 3*mib,
			"library/repaired") // no manifest names it, so only the header says its size
		for _, do := range []hub.Fault{{Do: hub.WrongHeader, At: 7}, {Do: hub.NoRange}} {
			do.Kind = hub.Blob
			f.Hub.MustFault(do)
		}
		for _, n := range f.Nodes {
			if r := n.Request(t.Context(), http.MethodGet,
				"library/repaired/blobs/"+d.String()); r.Status == http.StatusOK && r.Err == nil {
				t.Errorf("GET of 7 bytes too many = 200 with %d bytes and a clean end", r.Size)
			}
		}
		if err := f.Hub.ClearFault(""); err != nil {
			t.Fatal(err)
		}
		f.Nodes[0].Restart()
		f.Settle()
		for _, n := range f.Nodes {
			// The first response may break off: it has the old size until the upstream's new answer shows that this is
			// wrong.
			f.Eventually("a pull after the repair", func() bool {
				return n.Pull(t.Context(), "library/repaired", d) == nil
			})
		}
	})
}

func TestReferrersThatLeadNowhereAreNone(t *testing.T) {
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
						t.Errorf("GET of the referrers = %d %s; want an index", r.Status, r.Body)
					}
					return len(index.Manifests)
				}
				if n := count(i.Digest.String()); n != 0 {
					t.Errorf("%d referrers; want none", n)
				}
				other := testfarm.PutImage(t, f, 7401, "library/signed", "other", 3000)
				index := fmt.Appendf(nil,
					`{"schemaVersion":2,"mediaType":%q,"manifests":[{"mediaType":%q,"digest":%q,"size":1}]}`,
					oci.MediaTypeOCIIndex, oci.MediaTypeOCIManifest, i.Digest)
				if _, err := f.Hub.PutManifest("library/signed", strings.Replace(other.Digest.String(), ":", "-", 1),
					oci.MediaTypeOCIIndex, index); err != nil {
					t.Fatal(err)
				}
				if n := count(other.Digest.String()); n != 1 {
					t.Errorf("%d referrers; want the one under the fallback tag", n)
				}
			})
		})
	}
}

func TestManifestsThatAreStoredElsewhereCanBePulled(t *testing.T) {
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
					t.Errorf("HEAD of %s = %d %s; want %s",
						reference, r.Status, r.Header.Get("Docker-Content-Digest"), i.Digest)
				}
			}
		}
	})
}

func TestAllTagsAreListedWhateverTheLinkHeadersLookLike(t *testing.T) {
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
				if err := json.Unmarshal(r.Body, &list); err != nil ||
					!slices.Equal(list.Tags, want) || r.Header.Get("Link") != "" {
					t.Errorf("GET of the tags with %q = %d %s, Link %q; want %v",
						query, r.Status, r.Body, r.Header.Get("Link"), want)
				}
			}
		}
	})
}

func TestAnUpstreamCanBeAProjectOfAnotherRegistry(t *testing.T) {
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
			if r := n.Request(t.Context(), http.MethodGet, "library/app/tags/list"); r.Status != http.StatusOK ||
				!strings.Contains(string(r.Body), "latest") {
				t.Errorf("GET of the tags = %d %s", r.Status, r.Body)
			}
		}
		if got := testfarm.UpstreamBytes(f, i.Layers[0].Digest); got != mib {
			t.Errorf("the upstream sent %d bytes of the layer; want it once", got)
		}
	})
}

func TestProxiesOfTheEnvironmentAreUsed(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Hub: hub.Config{AuthOff: true, NoRedirect: true}})
		proxy := f.Serve(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Host != "registry.test" { // a proxy gets whole URLs
				http.Error(w, "no such host", http.StatusBadGateway)
				return
			}
			r.URL.Scheme, r.URL.Host = "https", f.Hub.Host()
			r.RequestURI = ""
			answer, err := f.Client(f.Outside).Transport.RoundTrip(r)
			if err != nil {
				http.Error(w, err.Error(), http.StatusBadGateway)
				return
			}
			defer func() { _ = answer.Body.Close() }()
			copyAnswer(w, answer)
		})
		testfarm.PutImage(t, f, 7800, "library/app", "latest", mib)
		n := f.Add(func(c *node.Config) {
			u := c.Mirror.Upstreams[oci.DockerHub]
			u.Client.URL = "http://registry.test"
			u.Client.EnvironmentProxy = httpproxy.Config{HTTPProxy: proxy}
			c.Mirror.Upstreams[oci.DockerHub] = u
		})
		if err := testfarm.PullImage(t.Context(), n, "library/app", "latest"); err != nil {
			t.Errorf("pull through the proxy: %v", err)
		}
	})
}

func TestAStorageThatRefusesIsNotAskedAgainAndAgain(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{1, 3} {
		for _, status := range []int{http.StatusForbidden, http.StatusNotFound, http.StatusGone} {
			t.Run(fmt.Sprintf("%d nodes, %d", nodes, status), func(t *testing.T) {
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
						t.Errorf("GET of a layer that the storage refuses = %d", r.Status)
					}
					s, most := f.Hub.Stats(), int64(3)
					if status == http.StatusForbidden && nodes > 1 { // it may concern one address, so each node tries
						most = int64(4 * nodes)
					}
					if got := s.Redirects + s.Blobs[d].Gets + s.Blobs[d].Heads; got > most {
						t.Errorf("one GET of a client made %d requests at the upstream; want at most %d", got, most)
					}
					if r := f.Nodes[0].Request(t.Context(), http.MethodGet, "library/refused/manifests/latest",
						testfarm.AcceptAll...); r.Status != http.StatusOK {
						t.Errorf("GET of the manifest afterwards = %d; want 200: the repository is still public",
							r.Status)
					}
				})
			})
		}
	}
}

func TestManyLargeBlobsOfASlowUpstreamAllStart(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const (
			// Bytes a second: each blob would take minutes, and the first piece of all together takes 12 s.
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
		// begin requests a blob and returns when the response has begun. The rest arrives until the test ends.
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
				return fmt.Errorf("GET of a blob of %s = %d", repo, r.StatusCode)
			}
			return nil
		}
		if err := begin("library/ahead", prefetched.Layers[0].Digest); err != nil { // starts the other layers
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

// copyAnswer sends an answer of an upstream to a client.
func copyAnswer(w http.ResponseWriter, answer *http.Response) {
	maps.Copy(w.Header(), answer.Header)
	w.WriteHeader(answer.StatusCode)
	_, _ = io.Copy(w, answer.Body) // the client notices
}
