package farmtest

import (
	"bytes"
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A push must fail if fewer than MinCopies servers can store it. The catalog keeps its quorum throughout the test, so
// a lack of replicas is the only possible cause of failure.
func TestPushRequiresMinCopies(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4, Change: func(_ int, c *node.Config) {
			c.Replicas.Copies = 4
			c.Replicas.MinCopies = 3
		}})
		voters, others := f.Nodes[0].Voters()
		up := voters[:2]
		h := testfarm.HostedAt(t, up[0], "copies/app")

		all := h.PushImage("all", 6000, mib) // 3 blobs
		for _, n := range f.Nodes {
			if got := testfarm.HostedOf(t, n).Blobs; got != 3 {
				t.Errorf("%s stores %d blobs after the push; want 3", n.ID(), got)
			}
		}

		others[0].Stop()
		fewer := h.At(up[1]).PushImage("fewer", 6001, mib)
		if err := h.Pull("fewer"); err != nil {
			t.Error(err)
		}
		running := f.Others(others[0])
		f.Eventually("the status to report under-replicated blobs", func() bool {
			return testfarm.UnderreplicatedBlobs(t, running) > 0
		})

		voters[2].Stop()
		data := testfarm.RandomBytes(6002, 400<<10)
		wantUnavailable(h, http.MethodPost, "/blobs/uploads/?digest="+testfarm.Sum256(data).String(),
			bytes.NewReader(data))
		variant := manifestVariant(t, fewer.Raw)
		wantUnavailable(h, http.MethodPut, "/manifests/refused", bytes.NewReader(variant.Raw),
			"Content-Type", variant.MediaType)

		for _, n := range up {
			h.At(n).Want(http.StatusNotFound, http.MethodGet, "/blobs/"+testfarm.Sum256(data).String(), nil)
			h.At(n).Want(http.StatusNotFound, http.MethodGet, "/manifests/refused", nil, testfarm.AcceptAll...)
			h.At(n).Want(http.StatusNotFound, http.MethodGet, "/manifests/"+variant.Digest.String(), nil,
				testfarm.AcceptAll...)
			for _, tag := range []string{"all", "fewer"} {
				if err := h.At(n).Pull(tag); err != nil {
					t.Errorf("pull while nodes are down: %v", err)
				}
			}
		}

		others[0].Start()
		voters[2].Start()
		f.Settle()
		f.SettleCatalog(f.Nodes...)
		f.Eventually("all blobs to be fully replicated", func() bool {
			for _, n := range f.Nodes {
				if testfarm.HostedOf(t, n).Blobs < 6 {
					return false
				}
			}
			return testfarm.UnderreplicatedBlobs(t, f.Nodes) == 0
		})

		h.Put(variant, "refused")
		for _, n := range f.Nodes {
			for _, ref := range []string{"all", fewer.Digest.String(), all.Digest.String(), "refused"} {
				if err := h.At(n).Pull(ref); err != nil {
					t.Error(err)
				}
			}
		}
	})
}
