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

// pause makes a host silent for a while.
func pause(n *testfarm.Node, d time.Duration) {
	n.Host.Disconnect()
	time.AfterFunc(d, n.Host.Reconnect)
}

// The second pull starts when the holder already counts as silent (P3).
func TestASilentHolderIsAskedWhenTheUpstreamFails(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		holder, client := f.Nodes[2], f.Nodes[1]
		first, second := testfarm.PutOwnedBy(t, f, holder, 1, 2*mib), testfarm.PutOwnedBy(t, f, holder, 2, 2*mib)
		testfarm.PullAt(t, testfarm.AppRepo, first, holder)
		testfarm.PullAt(t, testfarm.AppRepo, second, holder)
		f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodGet,
			Do:     hub.Status,
			Status: http.StatusBadGateway,
		})
		pause(holder, 4*time.Second)
		defer testfarm.StartPulls(t, testfarm.BlobPull(t, first), f.Others(holder)...)()
		time.Sleep(2 * time.Second)
		testfarm.PullAt(t, testfarm.AppRepo, second, client)
	})
}

// P3.
func TestARepositoryThatFailsCostsNoPullOfTheSameBlobFromAnother(t *testing.T) {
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
				testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[1])
			})
		})
	}
}

// P1, P3.
func TestHostsWithoutEgressWaitForTheOnlyOneWithIt(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for _, isFull := range []bool{false, true} {
		t.Run(fmt.Sprint("its disk is full: ", isFull), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size, rate, silence = 8 * mib, mib, 4 * time.Second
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
				pause(f.Nodes[0], silence)
				if took, usual := wait(), testfarm.TimeFor(size, rate); took > usual+silence+maxDelay {
					t.Errorf("the pull took %v; want little more than the usual %v and the pause of %v",
						took, usual, silence)
				}
			})
		})
	}
}

// P3.
func TestAHostThatCannotWriteReturnsToTheOwnerWhenTheUpstreamFails(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Hub: hub.Config{Rate: mib}})
		owner, n := f.Nodes[0], f.AddAgent(func(c *node.Config) { testfarm.FullDisk(0)(0, c) })
		f.Settle()
		d := testfarm.PutOwnedBy(t, f, owner, 1, 12*mib)
		testfarm.PullAt(t, testfarm.AppRepo, d, owner)
		pause(owner, 5*time.Second)
		defer testfarm.StartPulls(t, testfarm.BlobPull(t, d), n)()
		time.Sleep(8 * time.Second)
		f.Network.Partition(n.Host, f.HubHost)
	})
}
