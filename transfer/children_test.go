package transfer

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/transfer/swarm"
)

// largeSwarm starts more nodes than can register with one. The first owns the blob, which the upstream sends slowly.
func largeSwarm(t *testing.T) (f *testFarm, all []*testNode, data []byte, d oci.Digest) {
	t.Helper()
	f = newTestFarm(t)
	f.up.pace = 50 * time.Millisecond
	var ids []string
	for i := range swarm.MaxChildren + 6 {
		ids = append(ids, fmt.Sprintf("n%02d", i))
	}
	all = f.nodes(ids...)
	data, d = f.ownedBy(all[0].known.View(), all[0].known.View().PartitionOwner(0), 3*mib, "tree")
	i := slices.Index(ids, all[0].known.View().Owner(d))
	all[0], all[i] = all[i], all[0]
	return f, all, data, d
}

// startPulls starts pulls on the nodes, and returns a function that waits for them.
func startPulls(t *testing.T, nodes []*testNode, d oci.Digest, want []byte) (wait func()) {
	var group sync.WaitGroup
	for _, n := range nodes {
		group.Go(func() { n.mustGet(t, d, want) })
	}
	return group.Wait
}

// parentOf returns the node that n is registered with, or "".
func parentOf(n *testNode, d oci.Digest) string {
	if s := n.find(d); s != nil {
		return s.route.owner()
	}
	return ""
}

// P1, P3, P14.
func TestALargeSwarmRegistersInATreeThatOutlivesAParent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, all, data, d := largeSwarm(t)
		f.up.delay = time.Second
		owner, top, late := all[0], all[1:swarm.MaxChildren+1], all[swarm.MaxChildren+1:]
		var group sync.WaitGroup
		for _, n := range top {
			group.Go(func() { _, _ = n.get(t.Context(), d) })
		}
		time.Sleep(100 * time.Millisecond)
		wait := startPulls(t, late, d, data)
		time.Sleep(100 * time.Millisecond)
		for _, n := range late {
			if parent := parentOf(n, d); parent == "" || parent == owner.cfg.Self.ID {
				t.Errorf("%s is registered with %q; want a child of the owner", n.cfg.Self.ID, parent)
			}
		}
		if i := slices.IndexFunc(top, func(n *testNode) bool { return n.cfg.Self.ID == parentOf(late[0], d) }); i >= 0 {
			top[i].stop()
		}
		wait()
		group.Wait()
		if got := f.up.sent.Load(); got != int64(len(data)) {
			t.Errorf("the upstream sent %d bytes; want %d", got, len(data))
		}
	})
}

// P3.
func TestATreeOutlivesItsRoot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, all, data, d := largeSwarm(t)
		wait := startPulls(t, all[1:], d, data)
		for f.up.sent.Load() < 3*mib/2 {
			time.Sleep(10 * time.Millisecond)
		}
		all[0].stop()
		wait()
		if got := f.up.sent.Load(); got > int64(len(data))+mib {
			t.Errorf("the upstream sent %d bytes; want %d, and the piece that was lost with the owner", got, len(data))
		}
	})
}

func TestASuccessorDeepInTheTreeReadsForNodesWithoutEgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		f.up.pace = 200 * time.Millisecond
		for i := range swarm.MaxChildren {
			f.noUpstream = append(f.noUpstream, fmt.Sprintf("n%02d", i))
		}
		ids := slices.Concat([]string{"root"}, f.noUpstream, []string{"successor"})
		all := f.nodes(ids...)
		var members []member.Member
		for _, id := range ids {
			members = append(members, member.Member{ID: id, Egress: !slices.Contains(f.noUpstream, id)})
		}
		view := ring.NewBuilder(64).Update(members)
		for _, n := range all {
			n.known.mu.Lock()
			n.known.view = view
			n.known.mu.Unlock()
		}
		time.Sleep(time.Minute) // until the partitions are settled
		data, d := f.ownedBy(view, "root", 4*mib, "tree")
		var waits []func()
		for i := 1; i < len(all); i++ {
			waits = append(waits, startPulls(t, all[i:i+1], d, data))
			time.Sleep(5 * time.Millisecond)
		}
		time.Sleep(time.Second)
		if parent := parentOf(all[len(all)-1], d); parent == "root" {
			t.Fatal("the successor is registered with the root; want another parent")
		}
		all[0].stop()
		for _, wait := range waits {
			wait()
		}
	})
}
