package tracker

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
)

// entries is how many digests a node remembers holders of.
func (h *holders) entries() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.byDigest)
}

func TestAnOwnerLearnsWhatIsStoredAndDeleted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestFarm(t)
		h := w.nodes("a", "b", "c")
		a, b := h[0], h[1]
		time.Sleep(time.Second)
		data, d := ownedBy(t, a.known.View(), "a", "come")
		b.keep(t, data)
		time.Sleep(announceEvery)
		synctest.Wait()
		if got := a.Holder(d, "", nil); got != "b" {
			t.Errorf("holder of a blob that b stored = %q; want b", got)
		}
		if err := b.store.Delete(d); err != nil {
			t.Fatal(err)
		}
		b.BlobChanged(d)
		time.Sleep(announceEvery)
		synctest.Wait()
		if got := a.Holder(d, "", nil); got != "" {
			t.Errorf("holder of a blob that b dropped = %q; want none", got)
		}
	})
}

func TestAFullAnnouncementReplacesEarlierOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestFarm(t)
		h := w.nodes("a", "b")
		a := h[0]
		time.Sleep(time.Second)
		hash := a.known.View().Hash()
		_, gone := ownedBy(t, a.known.View(), "a", "gone")
		_, kept := ownedBy(t, a.known.View(), "a", "kept")
		_, late := ownedBy(t, a.known.View(), "a", "late")
		_, part := ownedBy(t, a.known.View(), "a", "part")
		say := func(q *trackerpb.AnnounceRequest) {
			t.Helper()
			q.Node, q.Boot, q.RingHash = "b", "boot of b", hash
			if r, err := (&service{t: a.Tracker}).Announce(t.Context(), q); err != nil || r.GetRingHash() != hash {
				t.Fatalf("Announce = %v, %v; want this ring's hash", r, err)
			}
		}
		say(&trackerpb.AnnounceRequest{
			First: true, Last: true, Digests: []string{gone.String(), kept.String()}, Partial: []string{part.String()},
		})
		if a.Holder(gone, "", nil) != "b" || len(a.holders.withPart(part)) == 0 {
			t.Error("what b said is not known")
		}
		say(&trackerpb.AnnounceRequest{First: true, Digests: []string{kept.String()}})
		say(&trackerpb.AnnounceRequest{Digests: []string{late.String()}})
		say(&trackerpb.AnnounceRequest{Last: true})
		for d, want := range map[oci.Digest]string{gone: "", kept: "b", late: "b"} {
			if got := a.Holder(d, "", nil); got != want {
				t.Errorf("holder after the second round = %q; want %q", got, want)
			}
		}
		if len(a.holders.withPart(part)) > 0 {
			t.Error("a part that the second round left out is still on its way")
		}
	})
}

func TestAMemberThatLeavesIsForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestFarm(t)
		h := w.nodes("a", "b", "c")
		a, b, c := h[0], h[1], h[2]
		for i := range 50 {
			data, _ := ownedBy(t, a.known.View(), "a", fmt.Sprint("left", i))
			b.keep(t, data)
		}
		time.Sleep(time.Second)
		if got := a.holders.entries(); got != 50 {
			t.Fatalf("a knows of %d blobs; want 50", got)
		}
		b.stop()
		a.known.set([]*testNode{a, c}, a, c)
		c.known.set([]*testNode{a, c}, a, c)
		time.Sleep(2 * pruneEvery)
		if got := a.holders.entries(); got != 0 {
			t.Errorf("a remembers %d blobs of a member that has left; want none", got)
		}
	})
}

func TestBlobsOfAnotherOwnerAreForgottenOnceTheRingIsStable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestFarm(t)
		h := w.nodes("a", "b", "c")
		a, b, c := h[0], h[1], h[2]
		a.known.set([]*testNode{a, b}, a, b)
		b.known.set([]*testNode{a, b}, a, b)
		want := 0
		for i := range 60 {
			data, _ := ownedBy(t, a.known.View(), "a", fmt.Sprint("moved", i))
			d := b.keep(t, data)
			if c.known.View().Owner(d) == "a" {
				want++
			}
		}
		time.Sleep(time.Second)
		if got := a.holders.entries(); got != 60 {
			t.Fatalf("a knows of %d blobs; want 60", got)
		}
		for _, n := range h {
			n.known.set(h, h...)
		}
		time.Sleep(slowestRetry + time.Second) // all have announced by the new ring
		_, standIn := ownedBy(t, a.known.View(), "b", "stand-in")
		a.AddHolder(standIn, "c")
		time.Sleep(time.Second)
		if got := a.Holder(standIn, "", nil); got != "c" {
			t.Errorf("holder of what another node owns = %q; want c while the ring may still change", got)
		}
		time.Sleep(settleWithin + 2*pruneEvery)
		if got := a.holders.entries(); got != want {
			t.Errorf("a knows of %d blobs in the new ring; want %d, its own", got, want)
		}
		if got := c.holders.entries(); got == 0 {
			t.Error("c has not heard of what it owns now")
		}
	})
}

func TestAnAnnouncementIsRepeatedWhenTheRingsAgree(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestFarm(t)
		h := w.nodes("a", "b", "c")
		a, b, c := h[0], h[1], h[2]
		data, d := ownedBy(t, a.known.View(), "a", "early")
		for _, x := range h {
			x.known.set([]*testNode{x}, x) // nobody knows anybody
		}
		b.known.set([]*testNode{a, b, c}, a, b, c)
		b.keep(t, data)
		time.Sleep(20 * time.Second) // b tells a, who does not know it yet
		a.known.set([]*testNode{a, b}, a, b, c)
		c.known.set([]*testNode{a, b, c}, a, b, c)
		time.Sleep(time.Second)
		if a.isSettled() {
			t.Error("a is settled although b goes by another ring")
		}
		a.known.set([]*testNode{a, b, c}, a, b, c)
		time.Sleep(slowestRetry + time.Second)
		if got := a.Holder(d, "", nil); got != "b" {
			t.Errorf("holder = %q; want b, once the rings agree", got)
		}
		if !a.isSettled() {
			t.Error("a is not settled although all have announced")
		}
		a.holders.mu.Lock()
		defer a.holders.mu.Unlock()
		if time.Since(a.holders.since) >= settleWithin {
			t.Error("a is settled because time is up, which proves nothing")
		}
	})
}

func TestAMemberThatDoesNotAnswerDelaysNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestFarm(t)
		ids := []string{"a", "b"}
		for i := range 3 * maxAnnouncing / 2 {
			ids = append(ids, fmt.Sprintf("x%02d", i))
		}
		for _, id := range ids[2:] {
			w.cutOff(id, true)
		}
		var all []*testNode
		for _, id := range ids[:2] {
			all = append(all, w.add(id))
		}
		for _, id := range ids[2:] {
			all = append(all, &testNode{id: id, known: &testMembers{self: member.Member{ID: id, BootID: "x", PeerAddr: id}}})
		}
		for _, n := range all[:2] {
			n.known.set(all, all...)
		}
		a, b := all[0], all[1]
		time.Sleep(5 * time.Second)
		data, d := ownedBy(t, a.known.View(), "a", "slow")
		b.keep(t, data)
		time.Sleep(announceEvery)
		synctest.Wait()
		if got := a.Holder(d, "", nil); got != "b" {
			t.Errorf("holder = %q; want b, who has members to tell that do not answer", got)
		}
	})
}

func TestPartsAreKeptOnceAndForADay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newTestFarm(t).nodes("a", "b")[0]
		time.Sleep(time.Minute)
		_, d := ownedBy(t, a.known.View(), "a", "part")
		for range 3 {
			a.AddPart(d, "b")
		}
		parts := func() int {
			a.holders.mu.Lock()
			defer a.holders.mu.Unlock()
			return len(a.holders.inventory("b").parts)
		}
		if got := parts(); got != 1 {
			t.Errorf("a part that was added three times is kept %d times; want once", got)
		}
		for i := range 2 * maxAnnounced {
			a.AddPart(oci.FromBytes(oci.SHA256, []byte{byte(i), byte(i >> 8)}), "b")
		}
		if got := parts(); got != maxAnnounced {
			t.Errorf("%d parts are kept; want %d at most", got, maxAnnounced)
		}
		a.stop() // the announcer would look every half second for a day
		time.Sleep(partFor + time.Minute)
		a.holders.prune(a.placement(), a.parts.Members.Lookup)
		if got := parts(); got != 0 {
			t.Errorf("%d parts are kept after a day; want none", got)
		}
	})
}

func TestTwoHoldersNeverDropTheLastCopiesTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := newTestFarm(t).nodes("a", "b", "c")
		time.Sleep(time.Second)
		data, d := ownedBy(t, all[0].known.View(), "a", "last copies")
		all[1].keep(t, data)
		all[2].keep(t, data)
		time.Sleep(time.Second)
		first, second := all[1].MayDrop(t.Context(), []oci.Digest{d}), all[2].MayDrop(t.Context(), []oci.Digest{d})
		if len(first) != 1 || len(second) != 0 {
			t.Errorf("MayDrop = %v at one holder and %v at the other; want only the first to drop", first, second)
		}
	})
}

func TestAHolderThatIsGoneIsNotNamedAndAllowsNoEviction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := newTestFarm(t).nodes("a", "b")
		a := all[0]
		data, d := ownedBy(t, a.known.View(), "a", "gone")
		all[1].keep(t, data)
		time.Sleep(time.Second)
		a.known.setGone("b")
		if holder, may := a.Holder(d, "", nil), a.MayDrop(t.Context(), []oci.Digest{d}); holder != "" || len(may) > 0 {
			t.Errorf("Holder = %q and MayDrop = %v while the only other holder is gone; want nothing", holder, may)
		}
	})
}

// A node joins and drains again before the owner has noticed it. Meanwhile a holder has told the newcomer of its blob.
func TestAnOwnerLearnsOfBlobsThatWereAnnouncedByAShortLivedRing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := newTestFarm(t).nodes("a", "b", "c")
		a, b, c := all[0], all[1], all[2]
		a.known.set(all[:2], all...)
		b.known.set(all[:2], all...)
		time.Sleep(time.Minute)
		var data []byte
		var d oci.Digest
		for i := 0; data == nil || c.known.View().Owner(d) != "c"; i++ {
			data, d = ownedBy(t, a.known.View(), "a", fmt.Sprint("short-lived", i))
		}
		b.known.set(all, all...)
		time.Sleep(time.Second)
		b.keep(t, data)
		time.Sleep(time.Second)
		b.known.set(all[:2], all...)
		time.Sleep(time.Second)
		if got := a.Holder(d, "", nil); got != "b" {
			t.Errorf("holder = %q; want b", got)
		}
	})
}

// largeFarm starts a farm in which not all members are asked, and waits until it has settled. The ring has all nodes but the last.
func largeFarm(t *testing.T) (*testFarm, []*testNode) {
	t.Helper()
	f := newTestFarm(t)
	var all []*testNode
	for i := range maxAsked + 9 {
		all = append(all, f.add(fmt.Sprintf("n%02d", i)))
	}
	for _, n := range all {
		n.known.set(all[:len(all)-1], all...)
	}
	time.Sleep(2 * settleWithin)
	return f, all
}

// movingBlob returns a blob that the last node owns once it is in the ring, and that a member beyond maxAsked has owned before.
func movingBlob(t *testing.T, all []*testNode) ([]byte, oci.Digest) {
	t.Helper()
	next := &testMembers{}
	next.set(all)
	for i := range 1000 {
		data, d := ownedBy(t, next.View(), all[len(all)-1].id, fmt.Sprint("moving", i))
		if all[0].known.View().Owner(d) > all[maxAsked].id {
			return data, d
		}
	}
	t.Fatal("no such blob moves")
	return nil, oci.Digest{}
}

// P14.
func TestAJoinIntoALargeFarmCallsOnlyTheOwnersOfBlobsThatMove(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, all := largeFarm(t)
		holder, newcomer := all[3], all[len(all)-1]
		data, d := movingBlob(t, all)
		holder.keep(t, data)
		for i, n := range all[4:14] {
			stays, _ := ownedBy(t, n.known.View(), all[i].id, "stays")
			n.keep(t, stays)
		}
		time.Sleep(time.Second)
		before := f.calls.Load()
		for _, n := range all {
			n.known.set(all, all...)
		}
		time.Sleep(time.Minute)
		if got := newcomer.Holder(d, "", nil); got != holder.id {
			t.Errorf("the new owner's holder = %q; want %s", got, holder.id)
		}
		if got := f.calls.Load() - before; got > 6 {
			t.Errorf("the join caused %d calls; want one for each of the few blobs that move", got)
		}
	})
}

// P1, P14.
func TestANewOwnerInALargeFarmAsksThePreviousOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, all := largeFarm(t)
		newcomer := all[len(all)-1]
		data, d := movingBlob(t, all)
		holder := all[maxAsked]
		holder.keep(t, data)
		time.Sleep(time.Second)
		before := f.calls.Load()
		newcomer.known.set(all, all...) // the others have not heard of it yet
		if _, moved := claimed(newcomer, t.Context(), ClaimRequest{Digest: d}); moved != holder.id {
			t.Errorf("Claim was moved to %q; want %s, which has the blob", moved, holder.id)
		}
		if got := f.calls.Load() - before; got > maxAsked+3 {
			t.Errorf("the new owner asked %d nodes; want at most %d", got, maxAsked+3)
		}
	})
}

// P1.
func TestTheSuccessorOfAnOwnerThatIsGoneLearnsTheHolders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, all := largeFarm(t)
		owner, view := all[0], all[0].known.View()
		data, d := ownedBy(t, view, owner.id, "orphan")
		successor := all[slices.IndexFunc(all, func(n *testNode) bool { return n.id == view.OwnerWithout(d, owner.id) })]
		holder := all[len(all)-1]
		holder.keep(t, data)
		time.Sleep(time.Second)
		owner.stop()
		for _, n := range all[1:] {
			n.known.setGone(owner.id)
		}
		time.Sleep(2 * time.Second)
		if got := successor.Holder(d, "", nil); got != holder.id {
			t.Errorf("the successor's holder = %q; want %s", got, holder.id)
		}
	})
}

// P3, P14.
func TestANodeThatIsCutOffFromALargeFarmProbesFewMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, all := largeFarm(t)
		alone := all[len(all)-1]
		for _, n := range all[:len(all)-1] {
			f.cutOff(n.id, true)
		}
		q := Question{Kind: ResolveTag, Repository: testRepo}
		got, err := alone.Ask(t.Context(), "tag", q, func(context.Context) (Answer, error) { return Answer{MediaType: "here"}, nil })
		if err != nil || got.MediaType != "here" {
			t.Errorf("Ask = %v, %v; want this node's own answer", got, err)
		}
		if lost := len(alone.network.Lost()); lost > maxAsked+manyLost {
			t.Errorf("%d members were probed; want at most %d", lost, maxAsked+manyLost)
		}
	})
}

func TestAHolderThatRestartsWithAnEmptyCacheNoLongerCounts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, all := largeFarm(t)
		all = slices.Clone(all[:len(all)-1])
		owner, wiped, last := all[0], all[5], all[6]
		data, d := ownedBy(t, owner.known.View(), owner.id, "wiped")
		wiped.keep(t, data)
		last.keep(t, data)
		time.Sleep(time.Minute)
		wiped.stop()
		all[5] = f.add(wiped.id)
		all[5].known.self.BootID, all[5].known.self.Since = "second", time.Now()
		for _, n := range all {
			n.known.set(all, all...)
		}
		time.Sleep(5 * time.Minute)
		if may := last.MayDrop(t.Context(), []oci.Digest{d}); len(may) > 0 {
			t.Errorf("the last copy may be evicted; the owner's holders: %v", owner.Holders(d, nil, 9))
		}
	})
}
