package farmtest

import (
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// When network congestion ends, a pull from peers must quickly return to full speed and receive few duplicate pieces.
// Duplicates are a risk because the node contacts a second peer for the blob while its link is congested.
func TestPullFromPeersRecoversFromCongestion(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size, rate, congestion = 30_000_000, 300 * testfarm.Mbit, 2 * time.Second
		link := simnet.NetworkLink{Up: rate, Down: rate}
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 7})
		for _, n := range f.Nodes {
			n.Host.SetNetworkLink(link)
		}

		d := testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo)
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Owner(d))

		var delays []time.Duration // time in excess of the minimum transfer time
		for _, n := range f.Others(f.Owner(d)) {
			time.Sleep(10 * time.Second)
			before := n.Host.Received()
			n.Host.SetNetworkLink(simnet.NetworkLink{Up: rate, Down: 4 * testfarm.Mbit})
			wait := testfarm.StartPulls(t, testfarm.BlobPull(t, d), n)
			time.Sleep(congestion)
			n.Host.SetNetworkLink(link)
			delays = append(delays, wait()-congestion-testfarm.TimeFor(size, rate))

			time.Sleep(time.Second)
			if copies := float64(n.Host.Received()-before) / size; copies > 1.2 {
				t.Errorf("%s received %.2f times the blob size over the network; want at most 1.2 times",
					n.Name(), copies)
			}
		}

		slices.Sort(delays)
		if delays[len(delays)/2] > 200*time.Millisecond {
			t.Errorf("pull delays after congestion = %v; want a median of at most 200ms", delays)
		}
	})
}
