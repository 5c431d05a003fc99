package farmtest

import (
	"bytes"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// Without a quorum, pulls must keep working, while writes and listings return 503. The test loses the quorum twice:
// first by stopping the leader and a follower, and then by stopping both followers.
func TestNoQuorumAllowsOnlyPulls(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4})
		upstreamImage := testfarm.PutImage(t, f, 4000, "library/going", "on", 300<<10)
		h := testfarm.HostedAt(t, f.Nodes[0], "quorum/app")
		m := h.PushSmallImage(4001, "1")
		big := h.PushImage("big", 4002, 2*mib+9)

		gone := pushVariant(h, m, "gone", 1).Digest.String()
		blob := h.Blob(testfarm.RandomBytes(4003, 300<<10)).Digest.String()
		paths := []string{"/manifests/" + gone, "/blobs/" + blob}
		for _, status := range []int{http.StatusOK, http.StatusNotFound} {
			for _, n := range f.Nodes {
				for _, path := range paths {
					h.At(n).Want(status, http.MethodGet, path, nil, testfarm.AcceptAll...)
				}
			}
			for _, path := range paths {
				h.Do(http.MethodDelete, path, nil)
			}
		}

		f.SettleCatalog(f.Nodes...) // ensure that every voter has applied the pushes
		for _, leaderStays := range []bool{false, true} {
			leader := f.Nodes[0].Leader()
			voters, others := f.Nodes[0].Voters()
			if len(voters) != 3 || len(others) != 1 {
				t.Fatalf("farm has %d voters and %d non-voters; want 3 and 1", len(voters), len(others))
			}

			var survivor *testfarm.Node
			for _, v := range voters {
				if (v == leader) == leaderStays {
					survivor = v
				}
			}

			var lost []*testfarm.Node
			var stops []func() error
			for _, v := range voters {
				if v != survivor {
					lost = append(lost, v)
					stops = append(stops, func() error { v.Stop(); return nil })
				}
			}
			testfarm.Concurrently(t, stops...)

			for _, n := range []*testfarm.Node{survivor, others[0]} {
				checkWithoutQuorum(h.At(n), m, big, upstreamImage)
				for _, path := range paths {
					r := h.At(n).Do(http.MethodGet, path, nil, testfarm.AcceptAll...)
					if r.Status != http.StatusServiceUnavailable && r.Status != http.StatusNotFound {
						t.Errorf("GET %s (deleted) on %s without a quorum = %d; want 503 or 404",
							path, n.ID(), r.Status)
					}
				}
			}

			for _, n := range lost {
				n.Start()
			}
			f.Settle()
			f.SettleCatalog(f.Nodes...)

			for i, n := range f.Nodes {
				if got := h.At(n).Resolved("1"); got != m.Digest.String() {
					t.Errorf("tag on %s after the voters restart = %q; want %s", n.ID(), got, m.Digest)
				}
				next := pushVariant(h.At(n), m, "after", 10*i)
				if got := h.At(f.Nodes[(i+1)%4]).Resolved("after"); got != next.Digest.String() {
					t.Errorf("tag pushed to %s resolves to %q on the next node; want %s", n.ID(), got, next.Digest)
				}
			}
		}
	})
}

// checkWithoutQuorum checks that a node without a quorum serves pulls but returns 503 for writes and listings.
func checkWithoutQuorum(h testfarm.HostedRepository, m testfarm.Document, big, upstreamImage *images.Image) {
	data := []byte("cannot be kept now")
	for range 2 {
		wantUnavailable(h, http.MethodPost, "/blobs/uploads/", nil)
		wantUnavailable(h, http.MethodPost, "/blobs/uploads/?digest="+testfarm.Sum256(data).String(),
			bytes.NewReader(data))
		wantUnavailable(h, http.MethodPost, "/blobs/uploads/?mount="+big.Layers[0].Digest.String()+"&from="+h.Name, nil)
		wantUnavailable(h, http.MethodPut, "/manifests/2", bytes.NewReader(m.Raw), "Content-Type", m.MediaType)
		wantUnavailable(h, http.MethodDelete, "/manifests/1", nil)
		wantUnavailable(h, http.MethodDelete, "/manifests/"+m.Digest.String(), nil)
		wantUnavailable(h, http.MethodGet, "/manifests/unknown", nil, testfarm.AcceptAll...)
		wantUnavailable(h, http.MethodGet, "/tags/list", nil)
		wantUnavailable(h, http.MethodGet, "/referrers/"+m.Digest.String(), nil)
		wantUnavailable(h, http.MethodGet, "/v2/_catalog", nil)

		r := h.Want(http.StatusOK, http.MethodHead, "/manifests/1", nil, testfarm.AcceptAll...)
		if r.Header.Get("Docker-Content-Digest") != m.Digest.String() || r.Header.Get("Warning") == "" {
			h.T.Errorf("HEAD tag on %s: headers = %v; want the last known digest and a Warning header",
				h.Node.ID(), r.Header)
		}
	}

	for _, d := range []string{"1", "big", m.Digest.String(), big.Digest.String()} {
		if err := h.Pull(d); err != nil {
			h.T.Errorf("pulling hosted image %s without a quorum: %v", d, err)
		}
	}

	for _, ref := range []string{"on", upstreamImage.Digest.String()} {
		if err := testfarm.PullImage(h.T.Context(), h.Node, "library/going", ref); err != nil {
			h.T.Errorf("pull from the upstream without a quorum: %v", err)
		}
	}
}

// Docker abandons a pull if it cannot list an image's referrers, so it gets the last known list, or an empty one if no
// server is reachable. Other clients must get an error, or they could copy the image without its signatures.
func TestNoQuorumListsReferrersOnlyForDocker(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const docker = "docker/29.8.1 go/go1.26 os/linux containerd-client/2.2.0 storage-driver/overlayfs"
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1, Change: func(_ int, c *node.Config) {
			c.AnonymousWrites = false
		}})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		testfarm.SetPermissions(t, f, "rules: [{match: farm.internal/team/*, who: alice, allow: [read, write]}]")
		h := testfarm.HostedAt(t, f.Agents()[0], "team/app")
		alice := testfarm.BasicAuth("alice:a")

		image := testfarm.RandomImage(t, 4006, "amd64")
		signature, err := images.Signature(t.TempDir(), image)
		testfarm.NoError(t, err)
		for _, i := range []*images.Image{image, signature} {
			f.Eventually("the push to succeed", func() bool {
				const registry = "http://alice:a@127.0.0.1:5000"
				return images.PushWith(t.Context(), h.Node.Client(), i, registry, h.Name, "", images.Auth{}) == nil
			})
		}

		path := "/referrers/" + image.Digest.String()
		r := h.Want(http.StatusOK, http.MethodGet, path, nil, "Authorization", alice, "User-Agent", docker)
		if !bytes.Contains(r.Body, []byte(signature.Digest.String())) || r.Header.Get("Warning") != "" {
			t.Errorf("referrers with a quorum = %s, headers %v; want the signature and no warning", r.Body, r.Header)
		}

		servers := f.Servers()
		time.Sleep(time.Second) // lets every server apply the push
		for i, lost := range [][]*testfarm.Node{servers[:2], servers[2:]} {
			f.Kill(lost...)
			want := []string{signature.Digest.String(), `"manifests":[]`}[i]

			r = h.Want(http.StatusOK, http.MethodGet, path, nil, "Authorization", alice, "User-Agent", docker)
			if !bytes.Contains(r.Body, []byte(want)) || r.Header.Get("Warning") == "" {
				t.Errorf("referrers without a quorum = %s, headers %v; want %s and a warning", r.Body, r.Header, want)
			}
			for _, client := range []string{"oras/1.3.0", "regclient/regsync", "containerd/2.2.0", "docker/26.1.5"} {
				wantUnavailable(h, http.MethodGet, path, nil, "Authorization", alice, "User-Agent", client)
			}
		}
	})
}

func TestNoQuorumStopsServingTagsAfterTTL(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Change: func(_ int, c *node.Config) {
			c.Hosted.StaleTagTTL = time.Second
		}})
		h := testfarm.HostedAt(t, f.Nodes[0], "quorum/app")
		h.PushSmallImage(4004, "1")

		f.Nodes[1].Stop()
		f.Eventually("the status to report that pulls by tag fail", func() bool {
			return strings.Contains(h.Node.MustStatus().Catalog.Problem, "hosted images cannot be pulled by tag")
		})
		wantUnavailable(h, http.MethodGet, "/manifests/1", nil, testfarm.AcceptAll...)
	})
}

func TestNoQuorumAllowsPullAfterVoterRestart(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		n := f.Nodes[0]
		testfarm.HostedAt(t, n, "quorum/app").PushSmallImage(4005, "1")

		f.Nodes[1].Stop()
		f.Eventually("the catalog to lose its leader", func() bool { return n.MustStatus().Catalog.Leader == "" })

		n.Stop()
		n.Start()
		if err := testfarm.HostedAt(t, n, "quorum/app").Pull("1"); err != nil {
			t.Errorf("pull after a restart without a quorum: %v", err)
		}
	})
}

// Any client gets the last known referrers of an imported image, because an error would make Docker abandon the pull.
func TestNoQuorumListsReferrersOfImport(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		image := testfarm.RandomImage(t, 4007, "amd64")
		signature, err := images.Signature(t.TempDir(), image)
		testfarm.NoError(t, err)
		for name, i := range map[string]*images.Image{"app:1": image, "app:signature": signature} {
			testfarm.ImportInto(t, f, testfarm.LayoutOf(t, i, "docker.io/team/"+name).Tar(t), imageapi.Import{})
		}

		time.Sleep(time.Second) // lets every server apply the import
		f.Kill(f.Nodes[:2]...)
		r := f.Nodes[2].Request(t.Context(), http.MethodGet, "docker.io/team/app/referrers/"+image.Digest.String())
		if !bytes.Contains(r.Body, []byte(signature.Digest.String())) || r.Header.Get("Warning") == "" {
			t.Errorf("referrers without a quorum = %s, headers %v; want the signature and a warning", r.Body, r.Header)
		}
	})
}
