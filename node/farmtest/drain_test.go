package farmtest

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

const mib = 1 << 20

// An engine simulates a busy container engine that pushes and pulls through its node once per second. Any error fails
// the test.
type engine struct {
	repo     testfarm.HostedRepository
	upstream *images.Image // image in the upstream repository library/rolling
	next     atomic.Uint64 // seed of the next image to push

	quit chan struct{}
	done sync.WaitGroup
}

// startEngine starts a simulated engine that pushes to repo.
func startEngine(repo testfarm.HostedRepository, upstream *images.Image, seed uint64) *engine {
	e := &engine{repo: repo, upstream: upstream}
	e.next.Store(seed)
	e.start()
	return e
}

// start runs the engine in the background until stop is called.
func (e *engine) start() {
	e.quit = make(chan struct{})
	e.done.Go(func() {
		for {
			select {
			case <-e.quit:
				return
			case <-time.After(time.Second):
				if err := e.pushAndPull(); err != nil {
					e.repo.T.Error(err)
					return
				}
			}
		}
	})
}

// stop stops the engine and waits for its current push and pulls to finish.
func (e *engine) stop() {
	close(e.quit)
	e.done.Wait()
}

// pushAndPull pushes a new image. It then pulls that image, an older hosted image and an upstream image.
func (e *engine) pushAndPull() error {
	ctx := e.repo.T.Context()
	n := e.repo.Node
	seed := e.next.Add(1)
	i, err := images.Random(e.repo.T.TempDir(), seed, 100<<10)
	if err != nil {
		return err
	}

	tag := fmt.Sprintf("t%d", seed)
	if err := n.Push(ctx, i, e.repo.Name, tag, images.Auth{}); err != nil {
		return fmt.Errorf("push to %s: %w", n.ID(), err)
	}

	return errors.Join(
		testfarm.PullImageOnce(ctx, n, e.repo.Name, tag),
		testfarm.PullImageOnce(ctx, n, "farm.internal/rolling/base", "latest"),
		testfarm.PullImageOnce(ctx, n, "library/rolling", "latest"),
	)
}

// startBusyFarm starts a farm with one hosted image and one upstream image, and runs a simulated engine on each host.
// The caller must call stop to shut down the engines.
func startBusyFarm(
	t *testing.T, nodes int, seed uint64,
) (f *testfarm.Farm, engines map[*testfarm.Node]*engine, stop func()) {
	t.Helper()
	f = testfarm.Start(t, testfarm.Options{Servers: nodes})
	upstream := testfarm.PutImage(t, f, seed, "library/rolling", "latest", 2*mib)
	testfarm.HostedAt(t, f.Nodes[0], "rolling/base").PushImage("latest", seed+1, mib, 300<<10)

	engines = make(map[*testfarm.Node]*engine)
	for i, n := range f.Nodes {
		engines[n] = startEngine(testfarm.HostedAt(t, n, "rolling/app"), upstream, seed+uint64(i+1)*10_000)
	}

	return f, engines, func() {
		for _, e := range engines {
			e.stop()
		}
	}
}

// tryDrain drains n through the admin API of the node via, and returns the final drain status.
func tryDrain(t *testing.T, f *testfarm.Farm, via, n *testfarm.Node) adminapi.Drain {
	t.Helper()
	d, err := via.Admin().DrainNode(t.Context(), n.ID(), false)
	if err != nil {
		t.Fatalf("DrainNode(%s) = %v; want nil", n.ID(), err)
	}

	f.Eventually("the drain to finish on "+n.ID(), func() bool {
		if next, err := via.Admin().DrainProgress(t.Context(), n.ID(), time.Minute); err == nil {
			d = next
		}
		return d.Waiting == ""
	})
	return d.Drain
}

// drain drains n and waits until its host can be shut down safely.
func drain(t *testing.T, f *testfarm.Farm, via, n *testfarm.Node) {
	t.Helper()
	if d := tryDrain(t, f, via, n); !d.Drained {
		t.Fatalf("drain status of %s = %+v; want Drained", n.ID(), d)
	}
}

// No pull or push fails while each host in turn is drained and restarted.
func TestDrainAllowsRollingRestart(t *testing.T) {
	t.Run("with a spare", func(t *testing.T) { checkRollingRestart(t, 4) })
	t.Run("without a spare", func(t *testing.T) { checkRollingRestart(t, 3) })
}

// A server is ready only once the next server can hand over its hosted blobs to it. The other servers learn at
// different times that it has returned, so the test varies the downtime.
func TestDrainSucceedsOncePreviousIsReady(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		testfarm.HostedAt(t, f.Nodes[0], "rolling/base").PushSmallImage(13310, "latest")

		for i := range 12 {
			n := f.Nodes[i%len(f.Nodes)]
			drain(t, f, n, n)
			n.Stop()
			time.Sleep(20*time.Second + time.Duration(i)*700*time.Millisecond)
			n.Start()
			f.AwaitReady(n)
		}
	})
}

func checkRollingRestart(t *testing.T, servers int) {
	testfarm.Test(t, func(t *testing.T) {
		f, engines, stop := startBusyFarm(t, servers, 810_000)
		defer stop()

		order := append(f.Others(f.Nodes[0].Leader()), f.Nodes[0].Leader())
		for _, n := range order {
			drain(t, f, n, n)
			if err := testfarm.PullImageOnce(t.Context(), n, "farm.internal/rolling/base", "latest"); err != nil {
				t.Errorf("local pull on a drained node = %v; want nil", err)
			}

			engines[n].stop()
			n.Stop()
			n.Start()
			f.Settle()
			engines[n].start()
		}

		if below := testfarm.UnderreplicatedBlobs(t, f.Nodes); below > 0 {
			f.Eventually("full replication of all blobs", func() bool {
				return testfarm.UnderreplicatedBlobs(t, f.Nodes) == 0
			})
		}
	})
}

// Draining a host that holds the only replica of a layer copies the layer to another host.
func TestDrainCopiesLastReplica(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(i int, c *node.Config) {
			// Throttle background repair so that only the drain can copy the layer in time.
			c.Replicas.Copies = 1
			c.Replicas.MinCopies = 1
			c.Replicas.RepairRate = 1
		}})
		h := testfarm.HostedAt(t, f.Nodes[0], "drained/app")
		i := h.PushImage("1", 830, 3*mib)
		owner := f.Owner(oci.MustDigest(i.Layers[0].Digest.String()))

		drain(t, f, owner, owner)
		owner.Stop()
		for _, n := range f.Others(owner) {
			if err := h.At(n).Pull("1"); err != nil {
				t.Errorf("pull after draining and stopping the only host with the layer = %v; want nil", err)
			}
		}
	})
}

func TestDrainCancellationReturnsNodeToService(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		n, other := f.Nodes[1], f.Nodes[2]

		drain(t, f, other, n)
		f.Eventually("the drained node to leave the ring", func() bool {
			_, members := other.Ring()
			return members == 2
		})

		if d, err := other.Admin().DrainNode(t.Context(), n.ID(), true); err != nil || d.Drained {
			t.Fatalf("cancelling the drain = %+v, %v; want the node back in service", d, err)
		}
		f.Settle()
		f.SettleCatalog(f.Nodes...)
		drain(t, f, other, other)
	})
}

func TestDrainFailsOnLastLiveServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		last := f.Nodes[0]
		for _, n := range f.Others(last) {
			n.Stop()
		}

		if d := tryDrain(t, f, last, last); !strings.Contains(d.Failed, "the catalog needs this server") {
			t.Errorf("drain without a quorum = %+v; want a failure that mentions the catalog", d)
		}
		if s := last.MustStatus(); s.State != "active" || s.Drain != nil {
			t.Errorf("after a failed drain, State = %s and Drain = %+v; want active and nil", s.State, s.Drain)
		}
	})
}
