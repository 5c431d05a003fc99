package farmtest

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
)

// However many hosts have slow links, the upstream sends one copy. A fast host downloads it if there is one (P1, P3).
func TestSlowHostsLeaveDownloadToFastHost(t *testing.T) {
	t.Parallel()
	const size, rate = 4 * mib, 20 * testfarm.Mbit
	onSlowLink := testfarm.TimeFor(size, rate)
	for name, c := range map[string]struct {
		slowHosts int // in the order of the ring, starting with the owner
		limit     time.Duration
	}{
		"owner":               {1, time.Second},
		"owner and successor": {2, onSlowLink},
		"all hosts":           {8, 2*onSlowLink + time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 7})
				d := testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo)
				nodes := inRingOrder(f, d)
				for _, n := range nodes[:c.slowHosts] {
					n.Host.SetNetworkLink(simnet.NetworkLink{Up: rate, Down: rate})
				}

				took := testfarm.StartPulls(t, testfarm.BlobPull(t, d), nodes[len(nodes)-1])()

				testfarm.WantWithin(t, "the pull", took, c.limit)
				if sent := testfarm.UpstreamBytes(f, d); sent != size {
					t.Errorf("upstream sent %d bytes; want one copy of %d", sent, size)
				}
			})
		})
	}
}
