package trust

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"
)

func TestTheFirstFiveNodesAreTrusted(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(3, "a", "b", "c", "d", "e", "f", "g")
		for _, n := range all { // as gossip does
			n.NoteEpoch(all[0].State().Epoch)
		}
		farm.eventually(time.Minute, "all members have the same State", func() bool {
			return !slices.ContainsFunc(all, func(n *virtualNode) bool { return n.State().Epoch != all[0].State().Epoch })
		})
		for _, n := range all {
			for i, id := range []string{"a", "b", "c", "d", "e", "f", "g"} {
				if got, want := n.IsTrusted(id), i < 5; got != want {
					t.Errorf("%s: IsTrusted(%s) = %v; want %v", n.id, id, got, want)
				}
			}
		}
		// The place of a revoked node stays empty.
		if _, err := all[0].Revoke(t.Context(), "b"); err != nil {
			t.Fatal(err)
		}
		late := farm.open("h")
		if err := late.Join(t.Context(), farm.token(all[0], 1), []string{"a"}); err != nil {
			t.Fatal(err)
		}
		if late.IsTrusted("h") || late.IsTrusted("b") || all[0].IsTrusted("h") {
			t.Errorf("after b was revoked, %v are trusted; want a, c, d and e", late.Trusted())
		}
	})
}

func TestAnOperatorDecidesWhoIsTrusted(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		if err := a.SetTrustedPlaces(t.Context(), 0); err != nil {
			t.Fatal(err)
		}
		join := func(id string, trusted bool) (*virtualNode, Token) {
			token, _, err := a.CreateToken(t.Context(), time.Hour, 5, trusted)
			if err != nil {
				t.Fatal(err)
			}
			n := farm.open(id)
			if err := n.Join(t.Context(), token, []string{"a"}); err != nil {
				t.Fatal(err)
			}
			n.start()
			return n, token
		}
		b, _ := join("b", false)
		c, tokenOfC := join("c", true)
		if b.IsTrusted("b") || !c.IsTrusted("c") {
			t.Errorf("IsTrusted() of b = %v, of c = %v; want false, and true by the token", b.IsTrusted("b"), c.IsTrusted("c"))
		}
		if err := a.SetTrusted(t.Context(), "b", true); err != nil {
			t.Fatal(err)
		}
		ownToken, _, err := c.CreateToken(t.Context(), time.Hour, 5, true)
		if err != nil {
			t.Fatal(err)
		}
		if err := a.SetTrusted(t.Context(), "c", false); err != nil {
			t.Fatal(err)
		}
		farm.eventually(5*time.Second, "all members know it", func() bool {
			return !slices.ContainsFunc([]*virtualNode{a, b, c}, func(n *virtualNode) bool { return !n.IsTrusted("b") || n.IsTrusted("c") })
		})
		for _, n := range []*virtualNode{c, farm.open("another-id")} {
			for _, token := range []Token{tokenOfC, ownToken} {
				if err := n.Join(t.Context(), token, []string{"a"}); !errors.Is(err, ErrBadToken) {
					t.Errorf("Join() as %s with a token that the node knew = %v; want %v", n.id, err, ErrBadToken)
				}
			}
		}
		for id, want := range map[string]error{"nobody": ErrUnknownNode, "a": nil} {
			if err := b.SetTrusted(t.Context(), id, true); !errors.Is(err, want) {
				t.Errorf("SetTrusted(%s) = %v; want %v", id, err, want)
			}
		}
		if err := a.SetTrusted(t.Context(), "a", false); err == nil {
			t.Error("a node could take its own trust away")
		}
	})
}

func TestALostCatalogIsRestoredBeforeTrustChanges(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a", "b")[0]
		farm.mu.Lock()
		clear(farm.catalog)
		farm.mu.Unlock()
		if err := a.SetTrusted(t.Context(), "b", false); !errors.Is(err, errNotFounded) {
			t.Errorf("SetTrusted() without the farm's record = %v; want %v", err, errNotFounded)
		}
		farm.eventually(2*time.Minute, "the trust changes", func() bool { return a.SetTrusted(t.Context(), "b", false) == nil })
		if alarms := a.Alarms(); a.IsTrusted("b") || len(alarms) != 0 {
			t.Errorf("IsTrusted(b) = %v, Alarms() = %q; want false and none", a.IsTrusted("b"), alarms)
		}
	})
}

func TestAnOrdinaryMemberChangesNothing(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "c", "d", "e", "f")
		f := all[5]
		_, _, tokenError := f.CreateToken(t.Context(), time.Hour, 1, false)
		_, revokeError := f.Revoke(t.Context(), "a")
		for what, err := range map[string]error{
			"CreateToken": tokenError, "Revoke": revokeError, "Readmit": f.Readmit(t.Context(), "a"),
			"RotateGossipKey": f.RotateGossipKey(t.Context()), "SetTrusted": f.SetTrusted(t.Context(), "f", true),
			"SetTrustedPlaces": f.SetTrustedPlaces(t.Context(), 5), "RemoveNode": f.RemoveNode(t.Context(), "a"),
		} {
			if !errors.Is(err, ErrNotTrusted) {
				t.Errorf("%s() on an ordinary member = %v; want %v", what, err, ErrNotTrusted)
			}
		}
		// Not even the catalog's list of voters gives it the key of the CA.
		farm.setVoters("a", "f")
		if _, err := f.askSealKey("a"); err == nil {
			t.Error("an ordinary member has got the seal key")
		}
		time.Sleep(time.Minute)
		if f.ca.get() != nil {
			t.Error("an ordinary member has the CA")
		}
	})
}

func TestANodeThatLosesItsTrustDeletesTheCA(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(3, "a", "b", "c")
		farm.eventually(time.Minute, "the voters have the CA", func() bool { return all[1].ca.get() != nil && all[2].ca.get() != nil })
		if err := all[0].SetTrusted(t.Context(), "c", false); err != nil {
			t.Fatal(err)
		}
		farm.setVoters("a", "b") // as the catalog does
		farm.eventually(10*time.Minute, "c has deleted the CA", func() bool { return all[2].ca.get() == nil })
	})
}

func TestAVoterThatHasLostItsTrustWhileItWasOffDeletesTheCA(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(3, "a", "b", "c")
		all[2].stop()
		if err := all[0].SetTrusted(t.Context(), "c", false); err != nil {
			t.Fatal(err)
		}
		farm.setVoters("a", "b")
		c := all[2].restart()
		farm.eventually(10*time.Minute, "c has deleted the CA", func() bool { return c.ca.get() == nil })
	})
}

func TestAnOrdinaryMemberThatStillHasTheCAAsksTheVoters(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(2, "a", "b")
		a, b := all[0], all[1]
		farm.setVoters("a")
		if err := a.SetTrusted(t.Context(), "b", false); err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), firstRetryPause/2) // one try, before b deletes the CA
		defer cancel()
		if err := farm.open("new").Join(ctx, farm.token(a, 1), []string{"b"}); err != nil {
			t.Errorf("Join() by way of the former voter = %v", err)
		}
		if _, err := b.syncer.sync(ctx, 0); err != nil {
			t.Errorf("sync() of the former voter = %v", err)
		}
		if b.ca.get() == nil {
			t.Error("the former voter has deleted the CA too early for this test")
		}
	})
}

func TestTheTokenOfAnOrdinaryMemberMakesNoNodeTrusted(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		token := farm.token(a, 10)
		err := errors.Join(a.SetTrustedPlaces(t.Context(), 0), farm.open("stolen").Join(t.Context(), token, []string{"a"}), a.SetTrustedPlaces(t.Context(), 2))
		if err != nil {
			t.Fatal(err)
		}
		if err := farm.open("thief").Join(t.Context(), token, []string{"a"}); !errors.Is(err, ErrBadToken) {
			t.Errorf("Join() with an old token while there are new places = %v; want %v", err, ErrBadToken)
		}
	})
}

// The operator writes the token for a new host into trust.token_file on all hosts.
func TestATokenOnAnOrdinaryMemberTakesNoFreePlaceForTrustedNodes(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a", "b", "c", "stolen")[0]
		before := a.State()
		for _, thief := range []string{"thief", "thief-after-a-repeated-removal"} {
			if err := a.SetTrusted(t.Context(), "stolen", false); err != nil {
				t.Fatal(err)
			}
			if err := farm.open(thief).Join(t.Context(), farm.token(a, 1), []string{"a"}); err != nil || a.IsTrusted(thief) {
				t.Errorf("Join() of %s = %v, IsTrusted() = %t; want an ordinary member", thief, err, a.IsTrusted(thief))
			}
		}
		if places := before.withDistrust([]string{"stolen"}, a.State()).TrustedPlaces; places != 0 {
			t.Errorf("a State that has missed the removal keeps %d places; want 0", places)
		}
	})
}
