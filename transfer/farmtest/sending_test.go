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

// parallelPulls returns a function that pulls all blobs in parallel.
func parallelPulls(t *testing.T, blobs []oci.Digest) func(*testfarm.Node) error {
	return func(n *testfarm.Node) error {
		var group errgroup.Group
		for _, d := range blobs {
			group.Go(func() error { return n.Pull(t.Context(), testfarm.AppRepo, d) })
		}
		return group.Wait()
	}
}

// A swarm respects low rate limits without falling back to the upstream. At the lowest rate, transferring one piece
// takes longer than the timeout for unresponsive peers (P1, P3, P10).
func TestRateLimitCausesNoFailover(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		upload, download int64
		count, size      int
	}{
		"upload":              {upload: 2 * mib, count: 3, size: 10 * mib},
		"download":            {download: 2 * mib, count: 3, size: 10 * mib},
		"upload and download": {upload: 2 * mib, download: 2 * mib, count: 3, size: 10 * mib},
		"small blobs":         {download: mib, count: 20, size: mib},
		"very low upload":     {upload: 25_000, count: 2, size: 5 * mib},
		"very low download":   {download: 25_000, count: 2, size: 5 * mib},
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

				took := testfarm.StartPulls(t, parallelPulls(t, blobs), f.Agents()...)()

				const burst = peers.MaxMessage + 3*mib // the limiter counts concurrent pieces only after they are sent
				total := int64(c.count * c.size)
				limit := max(c.upload, c.download)
				minTime := testfarm.TimeFor(total-burst, limit)
				maxTime := testfarm.TimeFor(total, limit) * 3 / 2
				if took < minTime || took > maxTime {
					t.Errorf("rate-limited pulls took %v; want between %v and %v", took, minTime, maxTime)
				}

				if got := f.Hub.Stats().BlobBytes; got != total {
					t.Errorf("upstream sent %d bytes; want %d", got, total)
				}
				for _, metric := range []string{"lost_peers", "trial_fetches", "takeover_fetches"} {
					if got := f.Sum("p2pd_transfer_" + metric + "_total"); got > 0 {
						t.Errorf("nodes reported a total of %v for the %s metric; want 0", got, metric)
					}
				}
			})
		})
	}
}

// Hosts that lose power during a pull delay the remaining hosts by only a few seconds, and cause no extra upstream
// downloads (P1, P3).
func TestPullSurvivesPeerPowerFailure(t *testing.T) {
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
		testfarm.StartPulls(t, parallelPulls(t, blobs), holder)()

		mayFail := func(n *testfarm.Node) error {
			_ = parallelPulls(t, blobs)(n)
			return nil
		}
		defer testfarm.StartPulls(t, mayFail, lost...)()
		wait := testfarm.StartPulls(t, parallelPulls(t, blobs), others...)
		time.Sleep(100 * time.Millisecond)

		f.CutPower(lost...)
		if took := wait(); took > usual+maxDelay {
			t.Errorf("remaining pulls took %v; want at most %v longer than the normal %v", took, maxDelay, usual)
		}
		if got := f.Hub.Stats().BlobBytes; got != count*size {
			t.Errorf("upstream sent %d bytes; want %d", got, count*size)
		}
	})
}
