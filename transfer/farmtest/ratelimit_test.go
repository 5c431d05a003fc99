package farmtest

import (
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// limitDownloads makes the upstream return 429 for every download by the given nodes.
func limitDownloads(f *testfarm.Farm, nodes ...*testfarm.Node) {
	for _, n := range nodes {
		onDownloads(f, hub.Fault{From: n.Host.IP().String(), Do: hub.Status, Status: http.StatusTooManyRequests})
	}
}

// If a rate limit outlasts the owner's wait, the successor downloads the blob once for the whole farm (P1, P16).
func TestRateLimitedOwnerFailsOverToSuccessor(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		d := testfarm.PutBlob(t, f, 1, mib, testfarm.AppRepo)
		limitDownloads(f, f.Owner(d))

		took := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Nodes...)()
		testfarm.WantWithin(t, "the pull", took, 47*time.Second)
		if got := testfarm.UpstreamBytes(f, d); got != mib {
			t.Errorf("the upstream sent %d bytes; want %d", got, mib)
		}
	})
}

// A successor in another zone must not send the download back to the rate-limited owner (P16).
func TestRateLimitedOwnerFailsOverToOtherZone(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(i int, c *node.Config) {
			c.Zone = []string{"a", "b"}[i]
		}})
		d := testfarm.PutBlob(t, f, 1, mib, testfarm.AppRepo)
		limitDownloads(f, f.Owner(d))

		took := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Owner(d))()
		testfarm.WantWithin(t, "the pull", took, 47*time.Second)
	})
}

// If every host is rate limited, the successor sends one request and does not repeat the owner's wait, which would
// delay the engines' fallback (P16, P17).
func TestRateLimitIsWaitedOutOnlyOnce(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, successorPulls := range map[string]bool{"successor pulls": true, "successor is idle": false} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 5})
				d := testfarm.PutBlob(t, f, 1, mib, testfarm.AppRepo)
				limitDownloads(f, f.Nodes...)
				pulling := f.Others(f.Successor(d))
				if successorPulls {
					pulling = f.Nodes
				}

				took := testfarm.StartPulls(t, func(n *testfarm.Node) error {
					r := n.Request(t.Context(), http.MethodGet, testfarm.AppRepo+"/blobs/"+d.String())
					if r.Status != http.StatusTooManyRequests {
						t.Errorf("GET on %s = %d, %v; want 429", n.Name(), r.Status, r.Err)
					}
					return nil
				}, pulling...)()
				testfarm.WantWithin(t, "the failure", took, 47*time.Second)

				time.Sleep(time.Minute) // also count any requests made after the clients got their responses
				if got := f.Hub.Stats().Faulted; got > 95 {
					t.Errorf("the upstream returned 429 for %d requests; want at most 95", got)
				}
			})
		})
	}
}

// A successor that takes over for any other reason still waits for a brief rate limit to end (P16).
func TestRateLimitIsWaitedOutAfterOtherFailover(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		d := testfarm.PutBlob(t, f, 1, mib, testfarm.AppRepo)
		onDownloads(f, hub.Fault{From: f.Owner(d).Host.IP().String(), Do: hub.Status, Status: http.StatusBadGateway})
		onDownloads(f, hub.Fault{
			From:   f.Successor(d).Host.IP().String(),
			Do:     hub.Status,
			Status: http.StatusTooManyRequests,
			Count:  10,
		})

		testfarm.PullAt(t, testfarm.AppRepo, d, f.Owner(d))
	})
}
