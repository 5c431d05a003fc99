package farmtest

import (
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// allAtOnce returns a function that pulls all blobs in parallel.
func allAtOnce(t *testing.T, blobs []oci.Digest) func(*testfarm.Node) error {
	return func(n *testfarm.Node) error {
		var group errgroup.Group
		for _, d := range blobs {
			group.Go(func() error { return n.Pull(t.Context(), testfarm.AppRepo, d) })
		}
		return group.Wait()
	}
}

// At the lowest rate, one piece takes longer than any node waits for a silent peer (P1, P3, P10).
func TestASwarmUnderLowLimitsKeepsThemAndReadsTheUpstreamOnce(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		upload, download int64
		count, size      int
	}{
		"upload":            {upload: 2 * mib, count: 3, size: 10 * mib},
		"download":          {download: 2 * mib, count: 3, size: 10 * mib},
		"both":              {upload: 2 * mib, download: 2 * mib, count: 3, size: 10 * mib},
		"small blobs":       {download: mib, count: 20, size: mib},
		"very low upload":   {upload: 25_000, count: 2, size: 5 * mib},
		"very low download": {download: 25_000, count: 2, size: 5 * mib},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4, Change: func(_ int, cfg *node.Config) {
					cfg.Peers.Upload = c.upload
					cfg.Peers.Download = c.download
				}})
				var blobs []oci.Digest
				for seed := range uint64(c.count) {
					blobs = append(blobs, testfarm.PutOwnedBy(t, f, f.Nodes[0], seed, c.size))
				}
				took := testfarm.StartPulls(t, allAtOnce(t, blobs), f.Agents()...)()

				const burst = peers.MaxMessage + 3*mib // pieces that start at the same moment are counted afterwards
				all, limit := int64(c.count*c.size), max(c.upload, c.download)
				least, most := testfarm.TimeFor(all-burst, limit), testfarm.TimeFor(all, limit)*3/2
				if took < least || took > most {
					t.Errorf("the pulls took %v; want %v to %v", took, least, most)
				}
				if got := f.Hub.Stats().BlobBytes; got != all {
					t.Errorf("upstream sent %d bytes; want %d", got, all)
				}
				for _, metric := range []string{"lost_peers", "trial_fetches", "takeover_fetches"} {
					if got := f.Sum("p2pd_transfer_" + metric + "_total"); got > 0 {
						t.Errorf("the nodes count %v %s; want none", got, metric)
					}
				}
			})
		})
	}
}

// P1, P3.
func TestReceiversThatLosePowerDelayTheOthersByAFewSeconds(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const count, size, usual = 3, 48 * mib, 1500 * time.Millisecond
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 5})
		holder := f.Nodes[0]
		lost := f.Nodes[1:4]
		others := f.Nodes[4:]
		var blobs []oci.Digest
		for seed := range uint64(count) {
			blobs = append(blobs, testfarm.PutOwnedBy(t, f, holder, seed, size))
		}
		testfarm.StartPulls(t, allAtOnce(t, blobs), holder)()

		mayFail := func(n *testfarm.Node) error {
			_ = allAtOnce(t, blobs)(n)
			return nil
		}
		defer testfarm.StartPulls(t, mayFail, lost...)()
		wait := testfarm.StartPulls(t, allAtOnce(t, blobs), others...)
		time.Sleep(100 * time.Millisecond)
		f.CutPower(lost...)
		if took := wait(); took > usual+maxDelay {
			t.Errorf("the other hosts took %v; want at most %v more than the usual %v", took, maxDelay, usual)
		}
		if got := f.Hub.Stats().BlobBytes; got != count*size {
			t.Errorf("upstream sent %d bytes; want %d", got, count*size)
		}
	})
}
