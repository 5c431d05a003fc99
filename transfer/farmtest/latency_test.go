package farmtest

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// Pulling an uncached blob must not wait for a timer or for a node that is not involved in the transfer. The test runs
// in virtual time, so CPU time does not affect the measured duration.
func TestColdPullHasNoExtraLatency(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		d := testfarm.PutOwnedBy(t, f, f.Nodes[0], 1, 2*mib)
		time.Sleep(time.Minute) // wait for all nodes to announce their blobs
		f.Nodes[2].Host.Disconnect()

		if took := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Nodes[1])(); took > 100*time.Millisecond {
			t.Errorf("cold pull of 2 MiB took %v; want at most 100ms", took)
		}
	})
}

// On a fast link, the sender fills its send window all the time. It must resume as soon as a piece is acknowledged.
func TestTransferDoesNotStallOnFastLink(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const pieces, rate = 64, 25 * testfarm.Gbit
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		for _, n := range f.Nodes {
			n.Host.SetNetworkLink(simnet.NetworkLink{Up: rate, Down: rate, Delay: simnet.LAN().Delay})
		}
		holder, puller := f.Nodes[0], f.Nodes[1]
		d := testfarm.PutOwnedBy(t, f, holder, 1, pieces*mib)
		testfarm.PullAt(t, testfarm.AppRepo, d, holder)
		time.Sleep(time.Minute) // wait for the swarm to close

		took := testfarm.StartPulls(t, testfarm.BlobPull(t, d), puller)()

		testfarm.WantWithin(t, "pull", took, 28*time.Millisecond)
		if got := holder.Transfer().Scatters; got != pieces {
			t.Errorf("holder pushed %d pieces; want %d", got, pieces)
		}
	})
}

// If the upstream delays every response by 25 seconds, pulls succeed and each layer is downloaded only once (P1, P3).
func TestPullWaitsForDelayedUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", 2*mib)
		for _, kind := range []hub.Kind{hub.Manifest, hub.Blob} {
			f.Hub.MustFault(hub.Fault{Kind: kind, Do: hub.Delay, Wait: 25 * time.Second})
		}

		testfarm.StartPulls(t, testfarm.LayerPulls(t, i, 1), f.Nodes...)()
		testfarm.WantCopies(t, f, i, 1)

		// No manifest lists this blob, so the node must wait for two slow upstream responses: its size, then its data.
		data := testfarm.RandomBytes(2, 2*mib)
		testfarm.PutData(t, f, testfarm.AppRepo, data)
		testfarm.StartPulls(t, func(n *testfarm.Node) error { return testfarm.GetRange(n, data, 5, 5) }, f.Nodes...)()
	})
}

// A node waits for an unresponsive upstream until the configured timeout expires, and then returns 503 (P3).
func TestUpstreamTimeoutIsConfigurable(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const timeout = 2 * time.Minute
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(_ int, c *node.Config) {
			testfarm.ChangeUpstream(func(u *mirror.Upstream) { u.Client.Timeout = timeout })(c)
		}})
		d := testfarm.PutOwnedBy(t, f, f.Nodes[0], 1, 2*mib)
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.Hang})

		r := f.Nodes[1].Request(t.Context(), http.MethodGet, testfarm.AppRepo+"/blobs/"+d.String())
		if r.Status != http.StatusServiceUnavailable || !strings.Contains(string(r.Body), oci.DockerHub) {
			t.Errorf("GET = %d %s; want 503, with the name of the upstream", r.Status, r.Body)
		}

		const hedgeDelay = timeout / 15
		if r.First < timeout || r.First > hedgeDelay+timeout+maxDelay {
			t.Errorf("response arrived after %v; want %v to %v", r.First, timeout, hedgeDelay+timeout+maxDelay)
		}
	})
}

// If the upstream always returns 429 for a blob, the client eventually gets that status. Progress on other downloads
// must not extend the wait.
func TestUpstreamRateLimitOnBlobReturns429(t *testing.T) {
	t.Parallel()
	for retryAfter, limit := range map[time.Duration]time.Duration{0: 5 * time.Minute, time.Hour: time.Second} {
		t.Run(fmt.Sprint("Retry-After ", retryAfter), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
				owner := f.Nodes[0]
				d := testfarm.PutOwnedBy(t, f, owner, 0, mib)
				f.Hub.MustFault(hub.Fault{
					Kind:   hub.Blob,
					Method: http.MethodGet,
					Ref:    d.String(),
					Do:     hub.Status,
					Status: http.StatusTooManyRequests,
					Wait:   retryAfter,
				})

				replies := make(chan testfarm.Reply, 1)
				go func() {
					replies <- f.Nodes[1].Request(t.Context(), http.MethodGet,
						testfarm.AppRepo+"/blobs/"+d.String())
				}()
				time.Sleep(time.Second)
				for seed := uint64(1); seed <= 12 && len(replies) == 0; seed++ {
					testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutOwnedBy(t, f, owner, seed, 1000), owner)
					time.Sleep(30 * time.Second)
				}

				if r := <-replies; r.Status != http.StatusTooManyRequests || r.First > limit {
					t.Errorf("GET = %d after %v, %v; want 429 within %v", r.Status, r.First, r.Err, limit)
				}
			})
		})
	}
}

// If the upstream throttles each connection, a node uses several connections without downloading any data twice (P1).
func TestDownloadUsesParallelConnections(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size, rate = 80 * mib, 4 * mib
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", size)
		testfarm.SlowDown(f, oci.MustDigest(i.Layers[0].Digest.String()), rate)

		took := testfarm.StartPulls(t, testfarm.LayerPulls(t, i, 1), f.Nodes...)()
		if alone := testfarm.TimeFor(size, rate); took > alone*6/10 {
			t.Errorf("pull took %v; want at most 60%% of the single-connection time (%v)", took, alone)
		}
		testfarm.WantCopies(t, f, i, 1)
	})
}
