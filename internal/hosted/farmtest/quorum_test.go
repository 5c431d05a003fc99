package farmtest

import (
	"bytes"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// The farm has three voters and one other node. It loses two voters for a while: first the leader and another one, then
// the two that do not lead.
func TestHostedContentWithoutAQuorum(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4})
		up := testfarm.PutImage(t, f, 4000, "library/going", "on", 300<<10)
		h := testfarm.HostedAt(t, f.Nodes[0], "quorum/app")
		m := h.Small(4001, "1")
		big := h.PushImage("big", 4002, 2*mib+9)

		gone, blob := pushVariant(h, m, "gone",
			1).Digest.String(), h.Blob(testfarm.RandomBytes(4003, 300<<10)).Digest.String()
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

		f.SettleCatalog(f.Nodes...) // so that every voter can tell of what was pushed
		for _, leaderStays := range []bool{false, true} {
			leader := f.Nodes[0].Leader()
			voters, others := f.Nodes[0].Voters()
			if len(voters) != 3 || len(others) != 1 {
				t.Fatalf("%d voters, %d others; want 3 and 1", len(voters), len(others))
			}
			var stays *testfarm.Node
			for _, v := range voters {
				if (v == leader) == leaderStays {
					stays = v
				}
			}
			var lost []*testfarm.Node
			var stops []func() error
			for _, v := range voters {
				if v != stays {
					lost = append(lost, v)
					stops = append(stops, func() error { v.Stop(); return nil })
				}
			}
			testfarm.Concurrently(t, stops...)
			for _, n := range []*testfarm.Node{stays, others[0]} {
				withoutQuorum(h.At(n), m, big, up)
				for _, path := range paths {
					if r := h.At(n).Do(http.MethodGet, path, nil,
						testfarm.AcceptAll...); r.Status != http.StatusServiceUnavailable &&
						r.Status != http.StatusNotFound {
						t.Errorf("GET %s, which was deleted, at %s without a quorum = %d; want 503 or 404",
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
					t.Errorf("the tag at %s is %q once the voters are back; want %s", n.ID(), got, m.Digest)
				}
				next := pushVariant(h.At(n), m, "after", 10*i)
				if got := h.At(f.Nodes[(i+1)%4]).Resolved("after"); got != next.Digest.String() {
					t.Errorf("the tag pushed at %s is %q at the next node; want %s", n.ID(), got, next.Digest)
				}
			}
		}
	})
}

// withoutQuorum checks what one node can and cannot do without a quorum.
func withoutQuorum(h testfarm.HostedRepository, m testfarm.Document, big, up *images.Image) {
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
			h.T.Errorf("HEAD of a tag at %s: %v; want the last known digest and a warning", h.Node.ID(), r.Header)
		}
	}
	for _, d := range []string{"1", "big", m.Digest.String(), big.Digest.String()} {
		if err := h.Pull(d); err != nil {
			h.T.Errorf("hosted pull of %s without a quorum: %v", d, err)
		}
	}
	for _, ref := range []string{"on", up.Digest.String()} {
		if err := testfarm.PullImage(h.T.Context(), h.Node, "library/going", ref); err != nil {
			h.T.Errorf("pull from the upstream without a quorum: %v", err)
		}
	}
}

func TestStaleTagsEnd(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Change: func(_ int, c *node.Config) {
			c.Hosted.StaleTagTTL = time.Second
		}})
		h := testfarm.HostedAt(t, f.Nodes[0], "quorum/app")
		h.Small(4004, "1")
		f.Nodes[1].Stop()
		f.Eventually("a warning that tags fail", func() bool {
			return strings.Contains(h.Node.MustStatus().Catalog.Problem, "hosted images cannot be pulled by tag")
		})
		wantUnavailable(h, http.MethodGet, "/manifests/1", nil, testfarm.AcceptAll...)
	})
}

func TestAVoterThatRestartsWithoutAQuorumServesPulls(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		n := f.Nodes[0]
		testfarm.HostedAt(t, n, "quorum/app").Small(4005, "1")
		f.Nodes[1].Stop()
		f.Eventually("the loss of the quorum", func() bool { return n.MustStatus().Catalog.Leader == "" })
		n.Stop()
		n.Start()
		if err := testfarm.HostedAt(t, n, "quorum/app").Pull("1"); err != nil {
			t.Errorf("pull after a restart without a quorum: %v", err)
		}
	})
}
