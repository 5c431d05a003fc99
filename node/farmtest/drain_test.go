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

// An engine pulls and pushes through its node once a second, as the container engine of a busy host does. Any failure
// fails the test.
type engine struct {
	h    testfarm.HostedRepository
	up   *images.Image // in library/rolling of the upstream
	next atomic.Uint64 // seed of the next image to push

	stop chan struct{}
	done sync.WaitGroup
}

// work starts an engine at a node.
func work(h testfarm.HostedRepository, up *images.Image, seed uint64) *engine {
	e := &engine{h: h, up: up}
	e.next.Store(seed)
	e.start()
	return e
}

// start lets the engine work until end is called.
func (e *engine) start() {
	e.stop = make(chan struct{})
	e.done.Go(func() {
		for {
			select {
			case <-e.stop:
				return
			case <-time.After(time.Second):
				if err := e.once(); err != nil {
					e.h.T.Error(err)
					return
				}
			}
		}
	})
}

// end lets the engine finish what it does now.
func (e *engine) end() {
	close(e.stop)
	e.done.Wait()
}

// once pushes an image, and pulls it, an older hosted one, and one of the upstream.
func (e *engine) once() error {
	ctx, n := e.h.T.Context(), e.h.Node
	seed := e.next.Add(1)
	i, err := images.Random(e.h.T.TempDir(), seed, 100<<10)
	if err != nil {
		return err
	}
	tag := fmt.Sprintf("t%d", seed)
	if err := n.Push(ctx, i, e.h.Name, tag, images.Auth{}); err != nil {
		return fmt.Errorf("push at %s: %w", n.ID(), err)
	}
	return errors.Join(
		testfarm.PullImageOnce(ctx, n, e.h.Name, tag),
		testfarm.PullImageOnce(ctx, n, "farm.internal/rolling/base", "latest"),
		testfarm.PullImageOnce(ctx, n, "library/rolling", "latest"),
	)
}

// rolling starts a farm with an image in its own registry and one in the upstream, and an engine on each host. The
// caller calls end.
func rolling(t *testing.T, nodes int, seed uint64) (f *testfarm.Farm, engines map[*testfarm.Node]*engine, end func()) {
	t.Helper()
	f = testfarm.Start(t, testfarm.Options{Servers: nodes})
	up := testfarm.PutImage(t, f, seed, "library/rolling", "latest", 2*mib)
	testfarm.HostedAt(t, f.Nodes[0], "rolling/base").PushImage("latest", seed+1, mib, 300<<10)
	engines = make(map[*testfarm.Node]*engine)
	for i, n := range f.Nodes {
		engines[n] = work(testfarm.HostedAt(t, n, "rolling/app"), up, seed+uint64(i+1)*10_000)
	}
	return f, engines, func() {
		for _, e := range engines {
			e.end()
		}
	}
}

// tryDrain drains a node and returns the result. by is the node whose admin API is asked.
func tryDrain(t *testing.T, f *testfarm.Farm, by, n *testfarm.Node) adminapi.Drain {
	t.Helper()
	d, err := by.Admin().DrainNode(t.Context(), n.ID(), false)
	if err != nil {
		t.Fatalf("drain of %s = %v", n.ID(), err)
	}
	f.Eventually("the end of the drain of "+n.ID(), func() bool {
		if next, err := by.Admin().DrainProgress(t.Context(), n.ID(), time.Minute); err == nil {
			d = next
		}
		return d.Waiting == ""
	})
	return d.Drain
}

// drain drains a node and waits until its host can be switched off.
func drain(t *testing.T, f *testfarm.Farm, by, n *testfarm.Node) {
	t.Helper()
	if d := tryDrain(t, f, by, n); !d.Drained {
		t.Fatalf("drain of %s = %+v; want it drained", n.ID(), d)
	}
}

func TestAFarmIsRestartedHostByHostWithoutAFailedPullOrPush(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, engines, end := rolling(t, 4, 810_000)
		defer end()
		order := append(f.Others(f.Nodes[0].Leader()), f.Nodes[0].Leader())
		for _, n := range order {
			drain(t, f, n, n)
			if err := testfarm.PullImageOnce(t.Context(), n, "farm.internal/rolling/base", "latest"); err != nil {
				t.Errorf("a drained node does not serve its own engine: %v", err)
			}
			engines[n].end()
			n.Stop()
			n.Start()
			f.Settle()
			engines[n].start()
		}
		if below := testfarm.UnderreplicatedBlobs(t, f.Nodes); below > 0 {
			f.Eventually("all copies", func() bool { return testfarm.UnderreplicatedBlobs(t, f.Nodes) == 0 })
		}
	})
}

// All copies of the image are on one host, as after an accident. Its drain must make others.
func TestADrainCopiesWhatNobodyElseHas(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(i int, c *node.Config) {
			// Only the drain can copy it in time.
			c.Replicas.Copies = 1
			c.Replicas.MinCopies = 1
			c.Replicas.RepairRate = 1
		}})
		h := testfarm.HostedAt(t, f.Nodes[0], "drained/app")
		i := h.PushImage("1", 830, 3*mib)
		keeper := f.Owner(oci.MustDigest(i.Layers[0].Digest.String()))
		drain(t, f, keeper, keeper)
		keeper.Stop()
		for _, n := range f.Others(keeper) {
			if err := h.At(n).Pull("1"); err != nil {
				t.Errorf("pull after the only host with the layer was drained and switched off: %v", err)
			}
		}
	})
}

func TestACancelledDrainPutsTheNodeBackIntoService(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		n, other := f.Nodes[1], f.Nodes[2]
		drain(t, f, other, n)
		f.Eventually("a ring without the node", func() bool { _, members := other.Ring(); return members == 2 })
		if d, err := other.Admin().DrainNode(t.Context(), n.ID(), true); err != nil || d.Drained {
			t.Fatalf("cancel = %+v, %v; want the node in service", d, err)
		}
		f.Settle()
		f.SettleCatalog(f.Nodes...)
		drain(t, f, other, other)
	})
}

func TestTheLastLiveServerIsNotDrained(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		stays := f.Nodes[0]
		for _, n := range f.Others(stays) {
			n.Stop()
		}
		if d := tryDrain(t, f, stays, stays); !strings.Contains(d.Failed, "the catalog needs this server") {
			t.Errorf("drain without a quorum = %+v; want a failure that names the catalog", d)
		}
		if s := stays.MustStatus(); s.State != "active" || s.Drain != nil {
			t.Errorf("after a failed drain the node is %s, %+v; want it active", s.State, s.Drain)
		}
	})
}
