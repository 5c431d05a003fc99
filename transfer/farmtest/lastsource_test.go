package farmtest

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// disconnectFor disconnects a node's host from the network for the duration d.
func disconnectFor(n *testfarm.Node, d time.Duration) {
	n.Host.Disconnect()
	time.AfterFunc(d, n.Host.Reconnect)
}

// If the upstream fails, nodes wait for an unresponsive peer that has the blob. This applies whether the pull starts
// before or after the peer is marked as unresponsive (P3).
func TestPullWaitsForUnresponsivePeerIfUpstreamFails(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		holder := f.Nodes[2]
		client := f.Nodes[1]
		first := testfarm.PutOwnedBy(t, f, holder, 1, 2*mib)
		second := testfarm.PutOwnedBy(t, f, holder, 2, 2*mib)
		testfarm.PullAt(t, testfarm.AppRepo, first, holder)
		testfarm.PullAt(t, testfarm.AppRepo, second, holder)

		f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodGet,
			Do:     hub.Status,
			Status: http.StatusBadGateway,
		})

		disconnectFor(holder, 4*time.Second)
		defer testfarm.StartPulls(t, testfarm.BlobPull(t, first), f.Others(holder)...)()
		time.Sleep(2 * time.Second)
		testfarm.PullAt(t, testfarm.AppRepo, second, client)
		if f.Hub.Stats().Faulted == 0 {
			t.Error("no upstream request hit the fault; want at least one")
		}
	})
}

// A failing download from one repository must not fail a pull of the same blob from another repository (P3).
func TestPullSurvivesUpstreamFailureInOtherRepository(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]hub.Fault{
		"hang": {Do: hub.Hang},
		"502":  {Do: hub.Status, Status: http.StatusBadGateway},
		"429":  {Do: hub.Status, Status: http.StatusTooManyRequests},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
				d := testfarm.PutBlob(t, f, 1, 2*mib, "library/bad", testfarm.AppRepo)
				fault.Kind = hub.Blob
				fault.Method = http.MethodGet
				fault.Repo = "library/bad"
				f.Hub.MustFault(fault)

				defer testfarm.StartPulls(t, func(n *testfarm.Node) error {
					_ = n.Pull(t.Context(), "library/bad", d)
					return nil
				}, f.Nodes[0])()
				time.Sleep(50 * time.Millisecond)
				f.Eventually("the first download to hit the fault", func() bool { return f.Hub.Stats().Faulted > 0 })
				testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[1])
			})
		})
	}
}

// If the only node with upstream access is briefly unreachable, pulls on other nodes wait for it to return (P1, P3).
func TestPullWaitsForEgressNodeToReconnect(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for _, isFull := range []bool{false, true} {
		t.Run(fmt.Sprint("diskFull=", isFull), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size, rate, outage = 8 * mib, mib, 4 * time.Second
				f := testfarm.Start(t, testfarm.Options{
					Servers: 1,
					Agents:  2,
					Hub:     hub.Config{Rate: rate},
					Change: func(i int, c *node.Config) {
						if i > 0 {
							c.Egress = node.EgressNo
						}
					},
				})
				if isFull {
					f.Nodes[0].Disk.Fill()
				}
				for _, n := range f.Agents() {
					f.Network.Partition(n.Host, f.HubHost)
				}

				d := testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo)
				wait := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Agents()...)
				time.Sleep(2 * time.Second)
				disconnectFor(f.Nodes[0], outage)
				if took, usual := wait(), testfarm.TimeFor(size, rate); took > usual+outage+maxDelay {
					t.Errorf("pull took %v; want at most %v (transfer) + %v (outage) + %v (tolerance)",
						took, usual, outage, maxDelay)
				}
			})
		})
	}
}

// A host with a full disk falls back to the upstream while the owner is unreachable. It switches back to the owner when
// the upstream fails (P3).
func TestHostWithFullDiskRetriesOwnerIfUpstreamFails(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Hub: hub.Config{Rate: mib}})
		owner := f.Nodes[0]
		n := f.AddAgent(func(c *node.Config) { testfarm.FullDisk(0)(0, c) })
		f.Settle()
		d := testfarm.PutOwnedBy(t, f, owner, 1, 12*mib)
		testfarm.PullAt(t, testfarm.AppRepo, d, owner)

		disconnectFor(owner, 5*time.Second)
		defer testfarm.StartPulls(t, testfarm.BlobPull(t, d), n)()
		time.Sleep(8 * time.Second)
		if got := n.Transfer().UpstreamBytes; got == 0 || got >= 12*mib {
			t.Errorf("host received %d bytes from the upstream before the partition; want part of the blob", got)
		}
		f.Network.Partition(n.Host, f.HubHost)
	})
}
