package tracker

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

func claimed(n *testNode, ctx context.Context, q ClaimRequest) (*Claim, string) { //nolint:revive // n reads better first
	c, err := n.Claim(ctx, q)
	if moved, ok := errors.AsType[*MovedError](err); ok {
		return nil, moved.Node
	}
	return c, ""
}

func TestASettledOwnerReadsWithoutAQuestion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		all := f.nodes("a", "b", "c")
		a := all[0]
		time.Sleep(time.Minute)
		all[2].stop()
		f.cutOff("c", true) // a question to it takes a second
		_, d := ownedBy(t, a.known.View(), "a", "settled")
		began := time.Now()
		c, moved := claimed(a, t.Context(), ClaimRequest{Digest: d})
		if c == nil || moved != "" || time.Since(began) > 0 {
			t.Fatalf("Claim = %v, moved to %q after %v; want the claim at once", c, moved, time.Since(began))
		}
		c.Release(true)
		began = time.Now()
		_, other := ownedBy(t, a.known.View(), "b", "another's")
		if c, _ := claimed(a, t.Context(), ClaimRequest{Digest: other}); c == nil || time.Since(began) < time.Second {
			t.Errorf("Claim of another's blob = %v after %v; want all members asked first", c, time.Since(began))
		}
	})
}

func TestOfTwoClaimsOneIsGranted(t *testing.T) {
	for name, c := range map[string]struct {
		pieces string // the node that has pieces
		delay  time.Duration
		want   string
	}{
		"both at once":                         {"", 0, "a"},
		"both at once, one with pieces":        {"b", 0, "b"},
		"one has begun to read":                {"", -time.Second, "b"},
		"one has begun, the other with pieces": {"a", -time.Second, "b"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newTestFarm(t)
				f.locateTime = time.Millisecond // else one claim can end before the other one begins
				all := f.nodes("a", "b")
				time.Sleep(time.Minute)
				for i, n := range all { // each owns every blob by its own ring
					n.known.set(all[i:i+1], all...)
					n.known.other = []string{all[1-i].id}
				}
				time.Sleep(time.Minute)
				_, d := ownedBy(t, all[0].known.View(), "a", "rivals")
				type result struct{ node, moved string }
				results := make(chan result, 2)
				for _, n := range all {
					go func() {
						if n.id == "a" {
							time.Sleep(-c.delay)
						}
						_, moved := claimed(n, t.Context(), ClaimRequest{Digest: d, HasPieces: n.id == c.pieces})
						results <- result{n.id, moved}
					}()
				}
				for range 2 {
					if r := <-results; (r.node == c.want) != (r.moved == "") || r.moved != "" && r.moved != c.want {
						t.Errorf("Claim of %s was moved to %q; want %s to read", r.node, r.moved, c.want)
					}
				}
			})
		})
	}
}

// Node a claims the blob after it has told b that it has no claim, while b still waits for the answer of c.
func TestAClaimThatArrivesWhileANodeAsksCounts(t *testing.T) {
	for name, c := range map[string]struct {
		without, avoid, forgotten []string
		want                      string // the node that b gives way to
	}{
		"the search has passed its node over":     {without: []string{"a"}, want: "a"},
		"a third node has tried its node in vain": {forgotten: []string{"a"}, want: "a"},
		"unless its node has sent wrong bytes":    {avoid: []string{"a"}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newTestFarm(t)
				all := f.nodes("a", "b", "c")
				a, b := all[0], all[1]
				time.Sleep(time.Minute)
				all[2].stop()
				f.cutOff("c", true) // a question to it takes a second
				_, d := ownedBy(t, a.known.View(), "c", "crossing")
				var group sync.WaitGroup
				defer group.Wait()
				group.Go(func() {
					if _, moved := claimed(b, t.Context(), ClaimRequest{Digest: d, Without: c.without, Avoid: c.avoid}); moved != c.want {
						t.Errorf("Claim of b was moved to %q; want %q", moved, c.want)
					}
				})
				synctest.Wait()
				group.Go(func() {
					if _, moved := claimed(a, t.Context(), ClaimRequest{Digest: d}); moved != "" {
						t.Errorf("Claim of a was moved to %q; want it granted", moved)
					}
				})
				synctest.Wait()
				b.Forget(d, c.forgotten...)
			})
		})
	}
}

func TestAnEarlierClaimCountsOnlyWhileItsNodeConfirmsIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := newTestFarm(t).nodes("a", "b")
		time.Sleep(time.Minute)
		_, d := ownedBy(t, all[0].known.View(), "b", "given up")
		c, moved := claimed(all[0], t.Context(), ClaimRequest{Digest: d})
		if c == nil {
			t.Fatalf("the first Claim was moved to %q", moved)
		}
		c.Release(false)
		if _, moved := claimed(all[1], t.Context(), ClaimRequest{Digest: d}); moved != "" {
			t.Errorf("the second Claim was moved to %q, which has given up; want it granted", moved)
		}
	})
}

func TestAClaimFindsAHolderThatHasNotAnnouncedItself(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		all := f.nodes("a", "b", "c")
		data, d := ownedBy(t, all[0].known.View(), "a", "unknown holder")
		if err := all[1].store.Put(t.Context(), d, data, blobstore.Origin{}); err != nil { // not announced
			t.Fatal(err)
		}
		if _, moved := claimed(all[2], t.Context(), ClaimRequest{Digest: d}); moved != "b" {
			t.Errorf("Claim of a node that is not the owner was moved to %q; want b, which has the blob", moved)
		}
		if c, moved := claimed(all[2], t.Context(), ClaimRequest{Digest: d, Final: true}); c == nil {
			t.Errorf("a final Claim was moved to %q; want it granted", moved)
		}
	})
}

func TestAnotherNodesClaimExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newClaims("b")
		_, d := ownedBy(t, (&testMembers{}).View(), "", "expires")
		_, began := c.begin(d, false, false)
		c.compare(d, "a", &rivalClaim{node: "a"})
		if rival := c.start(d, began, nil, false); rival != "a" {
			t.Errorf("start = %q; want a, which goes first", rival)
		}
		time.Sleep(claimFor + time.Second)
		if rival := c.start(d, began, nil, false); rival != "" {
			t.Errorf("start after %v = %q; want the old claim forgotten", claimFor, rival)
		}
		c.release(d, true)
		if !c.isReading(d) {
			t.Error("a finished read does not count any more; want it to for a while")
		}
		time.Sleep(claimFor + time.Second)
		if c.expire(); c.isReading(d) || len(c.all) > 0 {
			t.Error("a finished read counts for ever")
		}
	})
}

// A new node does not know a member that is gone, so the rings differ until that member loses its place.
func TestAnOwnerAsksMembersWithAnotherRingHoweverLongTheRingsDiffer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := newTestFarm(t).nodes("new", "b", "c", "gone")
		owner := all[0]
		all[3].stop()
		owner.known.set(all[:3], all[:3]...)
		owner.known.other = []string{"b"}
		var data []byte
		var d oci.Digest
		for i := 0; data == nil || all[2].known.View().Owner(d) != "gone"; i++ {
			data, d = ownedBy(t, owner.known.View(), "new", fmt.Sprint("differ", i))
		}
		all[2].keep(t, data)
		time.Sleep(2 * settleWithin)
		if _, moved := claimed(owner, t.Context(), ClaimRequest{Digest: d}); moved != "c" {
			t.Errorf("Claim was moved to %q; want c, which has the blob", moved)
		}
	})
}

// A node reads a blob that it does not own when only its client's password opens the repository.
func TestASettledOwnerJoinsANodeThatHasBegunToRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := newTestFarm(t).nodes("a", "b")
		time.Sleep(time.Minute)
		_, d := ownedBy(t, all[0].known.View(), "a", "private")
		if c, moved := claimed(all[1], t.Context(), ClaimRequest{Digest: d}); c == nil {
			t.Fatalf("the first Claim was moved to %q", moved)
		}
		if _, moved := claimed(all[0], t.Context(), ClaimRequest{Digest: d}); moved != "b" {
			t.Errorf("the owner's Claim was moved to %q; want b", moved)
		}
	})
}
