package farmtest

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// Nodes must release all transfer state after a pull, even if a brief network partition has caused two nodes to request
// the same blob from each other (P4).
func TestSwarmClosesAfterPartitionHeals(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for seed := range uint64(testsize.Pick(3, 20)) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Seed: seed})
				const size = 2 * mib
				app := testfarm.PutImage(t, f, seed, testfarm.AppRepo, "1", size, size, size, size, size, size, size,
					size, size)
				f.Hub.SetRate(40 * testfarm.Mbit)

				wait := testfarm.StartPulls(t, testfarm.LayerPulls(t, app, 9), f.Nodes...)
				time.Sleep(500 * time.Millisecond)
				f.Nodes[seed%3].Host.Disconnect()
				time.Sleep(3 * time.Second)
				f.Nodes[seed%3].Host.Reconnect()
				wait()

				time.Sleep(3 * time.Minute) // a cancelled upload can take two minutes to stop
				for _, n := range f.Nodes {
					if stats := n.Transfer(); stats.Swarms+stats.Registrations > 0 {
						t.Errorf("%s has %d swarms and %d registrations 3m after the pull; want none",
							n.Name(), stats.Swarms, stats.Registrations)
					}
				}
			})
		})
	}
}

// When a peer is slow, one node tests whether the upstream is faster. If that trial download fails, the nodes keep
// using the slow peer.
func TestSlowPeerIsKeptIfTrialDownloadFails(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		holder := f.Nodes[0]
		d := testfarm.PutOwnedBy(t, f, holder, 1, 12*mib)
		testfarm.PullAt(t, testfarm.AppRepo, d, holder)
		holder.Host.SetNetworkLink(simnet.NetworkLink{Up: 5 * testfarm.Mbit})
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: http.StatusBadGateway})

		testfarm.PullAt(t, testfarm.AppRepo, d, f.Others(holder)...)
		var trials, takeovers int64
		for _, n := range f.Nodes {
			trials += n.Transfer().Trials
			takeovers += n.Transfer().Takeovers
		}
		if trials != 1 || takeovers != 0 {
			t.Errorf("nodes tried the upstream %d times and took over the download %d times; want 1 and 0",
				trials, takeovers)
		}
	})
}
