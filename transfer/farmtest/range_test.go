package farmtest

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// rangePulls returns a function that reads a whole blob of appRepo in so many ranges at once.
func rangePulls(data []byte, count int) func(*testfarm.Node) error {
	d := oci.FromBytes(oci.SHA256, data)
	return func(n *testfarm.Node) error {
		var group errgroup.Group
		for i := range count {
			from, to := len(data)*i/count, len(data)*(i+1)/count
			group.Go(func() error {
				return testfarm.GetBytes(n, d, data[from:to], "Range", fmt.Sprintf("bytes=%d-%d", from, to-1))
			})
		}
		return group.Wait()
	}
}

// P1.
func TestRangesThatCoverALayerFetchItOnceAndCacheIt(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size, rate = 10_000_000, mib
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Hub: hub.Config{Rate: rate}})
		for seed, owner := range []*testfarm.Node{f.Nodes[0], f.Nodes[2]} {
			data := testfarm.BytesOwnedBy(f, owner, uint64(seed), size)
			d := testfarm.PutData(t, f, testfarm.AppRepo, data)
			if took, direct := testfarm.StartPulls(t, rangePulls(data, 16), f.Nodes[:2]...)(), testfarm.TimeFor(size,
				rate); took > direct*13/10 {
				t.Errorf("the ranges took %v; want at most 1.3 times %v", took, direct)
			}
			for _, n := range f.Nodes[:2] {
				f.Eventually("the cached layer", func() bool {
					return n.MustStatus().Store.Bytes >= int64(seed+1)*size
				})
			}
			wantOnlyTheSwarm(t, f, d, size)
		}
	})
}

// wantOnlyTheSwarm checks that the upstream has sent a blob once, and that no node has passed a range through.
func wantOnlyTheSwarm(t *testing.T, f *testfarm.Farm, d oci.Digest, size int64) {
	t.Helper()
	if got := testfarm.UpstreamBytes(f, d); got != size {
		t.Errorf("upstream sent %d bytes; want %d", got, size)
	}
	for _, n := range f.Nodes {
		if got := n.Metric(testfarm.ColdRangeBytes); got != 0 {
			t.Errorf("%s has passed %.0f bytes through; want none", n.ID(), got)
		}
	}
}

// This is a counted exception to P1.
func TestARangeOfABlobThatNoNodeHasIsPassedThroughAndCounted(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size, length = 8 * mib, 1000
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		data, d := testfarm.RandomBytes(1, size), testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo)
		for _, n := range f.Nodes {
			for range 2 {
				if err := testfarm.GetRange(n, data, 5*mib, length); err != nil {
					t.Error(err)
				}
			}
			if got := n.Metric(testfarm.ColdRangeBytes); got != 2*length {
				t.Errorf("%s = %.0f at %s; want %d", testfarm.ColdRangeBytes, got, n.ID(), 2*length)
			}
		}
		time.Sleep(time.Minute)
		if got := testfarm.UpstreamBytes(f, d); got != 4*length {
			t.Errorf("upstream sent %d bytes; want %d: each range, and nothing else", got, 4*length)
		}
	})
}

// P1.
func TestARangeOfABlobThatAnotherNodeHasComesFromTheSwarm(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, ownerMissesIt := range map[string]bool{"the owner has it": false, "the owner knows who has it": true} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size = 8 * mib
				f := testfarm.Start(t, testfarm.Options{Servers: 3})
				data, d := testfarm.RandomBytes(1, size), testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo)
				owner := f.Owner(d)
				others := f.Others(owner)
				if ownerMissesIt {
					owner.Stop()
				}
				testfarm.PullAt(t, testfarm.AppRepo, d, others[0])
				if ownerMissesIt {
					owner.Start()
				}
				f.Settle()
				time.Sleep(5 * time.Minute) // the swarm ends, and the holder announces the blob
				for _, n := range []*testfarm.Node{others[1], owner} {
					if err := testfarm.GetRange(n, data, 5*mib, 1000); err != nil {
						t.Error(err)
					}
				}
				wantOnlyTheSwarm(t, f, d, size)
			})
		})
	}
}

// P1.
func TestARangeAtANodeThatMayNotReadTheUpstreamComesFromTheSwarm(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*node.Config){
		"no egress":   func(c *node.Config) { c.Egress = node.EgressNo },
		"no fallback": func(c *node.Config) { c.Tracker.UpstreamFallback = false },
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size = 4 * mib
				f := testfarm.Start(t, testfarm.Options{Servers: 1})
				n := f.AddAgent(change)
				f.Settle()
				data := testfarm.BytesOwnedBy(f, f.Nodes[0], 1, size)
				d := testfarm.PutData(t, f, testfarm.AppRepo, data)
				if err := testfarm.GetRange(n, data, size-1000, 1000); err != nil {
					t.Error(err)
				}
				wantOnlyTheSwarm(t, f, d, size)
			})
		})
	}
}

// The ranges are those of a resumed pull, and of a client that downloads a large layer part by part (P1).
func TestLongRangesComeFromTheSwarm(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	const size = 40 * mib
	for name, off := range map[string]int64{"the rest": 24 * mib, "a part": 8 * mib} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 2})
				data, d := testfarm.RandomBytes(1, size), testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo)
				testfarm.StartPulls(t, func(n *testfarm.Node) error { return testfarm.GetRange(n, data, off, 16*mib) },
					f.Nodes...)()
				testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes...)
				wantOnlyTheSwarm(t, f, d, size)
			})
		})
	}
}

// Only a node that is neither the owner nor its successor has the blob (P1).
func TestARangeComesFromAHolderThatTheOwnerDoesNotKnow(t *testing.T) {
	t.Parallel()
	for name, ownerReturns := range map[string]bool{"the owner has just started": true, "the owner is lost": false} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size = 4 * mib
				f := testfarm.Start(t, testfarm.Options{Servers: 3})
				data, d := testfarm.RandomBytes(1, size), testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo)
				owner, holder := f.Owner(d), f.LastOwner(d)
				asker := f.Others(owner, holder)[0]
				owner.Stop()
				asker.Stop()
				testfarm.PullAt(t, testfarm.AppRepo, d, holder)
				asker.Start()
				if ownerReturns {
					owner.Start()
				}
				f.Settle()
				if err := testfarm.GetRange(asker, data, 2*mib, 1000); err != nil {
					t.Error(err)
				}
				if got := testfarm.UpstreamBytes(f, d); got != size {
					t.Errorf("upstream sent %d bytes; want %d", got, size)
				}
			})
		})
	}
}

// P3.
func TestTheSuccessorReadsForAnOwnerThatCannotReachTheUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		owner := f.AddAgent(testfarm.WithoutUpstream)
		f.Settle()
		data := testfarm.BytesOwnedBy(f, owner, 1, 4*mib)
		d := testfarm.PutData(t, f, testfarm.AppRepo, data)
		if err := testfarm.GetRange(owner, data, 2*mib, 1000); err != nil {
			t.Error(err)
		}
		testfarm.PullAt(t, testfarm.AppRepo, d, owner)
	})
}

func TestANodeAloneReadsARangeFromTheUpstreamOnlyIfItMay(t *testing.T) {
	t.Parallel()
	for name, may := range map[string]bool{"direct": true, "never": false} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1})
				n := f.AddAgent(func(c *node.Config) { c.Tracker.UpstreamFallback = may })
				f.Settle()
				data := testfarm.BytesOwnedBy(f, f.Nodes[0], 1, 4*mib)
				d := testfarm.PutData(t, f, testfarm.AppRepo, data)
				testfarm.StatusOf(t, n, http.MethodHead,
					testfarm.AppRepo+"/blobs/"+d.String()) // so only the bytes are missing
				f.Kill(f.Nodes[0])
				err := testfarm.GetRange(n, data, 2*mib, 1000)
				if (err == nil) != may || (testfarm.UpstreamBytes(f, d) > 0) != may {
					t.Errorf("GET of a range = %v, and the upstream sent %d bytes; want it read: %v",
						err, testfarm.UpstreamBytes(f, d), may)
				}
			})
		})
	}
}

func TestARangeOfAnUpstreamWithoutRangesComesInOrder(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size = 48 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		data := testfarm.RandomBytes(1801, size)
		d := testfarm.PutBlob(t, f, 1801, size, testfarm.AppRepo)
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Ref: d.String(), Do: hub.NoRange})
		testfarm.SlowDown(f, d, 32*mib)
		var asks []func() error
		for i, n := range f.Nodes {
			for k := range 3 {
				off := int64(30+4*k+i) * mib
				asks = append(asks, func() error { return testfarm.GetRange(n, data, off, 1000) })
			}
		}
		testfarm.Concurrently(t, asks[0])
		testfarm.Concurrently(t, asks[1:]...)
		// The one answer without a range has cost what the kernels held before it was closed.
		if got := testfarm.UpstreamBytes(f, d); got > size+12*mib {
			t.Errorf("upstream sent %d bytes for six ranges of a blob of %d; want about the blob once", got, size)
		}
	})
}

// P1.
func TestARangeOfABlobThatIsBeingFetchedComesFromTheSwarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		const size = 40 * mib
		data := testfarm.RandomBytes(1810, size)
		d := testfarm.PutBlob(t, f, 1810, size, testfarm.AppRepo) // no manifest: it is asked for as a whole
		testfarm.SlowDown(f, d, 16*mib)
		owner := f.Owner(d)
		pulled := make(chan error, 1)
		go func() { pulled <- owner.Pull(t.Context(), testfarm.AppRepo, d) }()
		f.Eventually("the first bytes", func() bool { return testfarm.UpstreamBytes(f, d) > mib })
		var asks []func() error
		for i, n := range f.Nodes {
			off := int64(32+4*i) * mib
			asks = append(asks, func() error { return testfarm.GetRange(n, data, off, 1000) })
		}
		testfarm.Concurrently(t, asks...)
		if err := <-pulled; err != nil {
			t.Error(err)
		}
		wantOnlyTheSwarm(t, f, d, size)
	})
}
