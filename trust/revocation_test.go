package trust

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"
)

func TestARevocationUndoesWhatTheNodeHasDone(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		join := func(id string, token Token) *virtualNode {
			n := farm.open(id)
			if err := n.Join(t.Context(), token, []string{"a"}); err != nil {
				t.Fatal(err)
			}
			n.start()
			return n
		}
		shared, clean := farm.token(a, 10), farm.token(a, 10)
		stolen := join("stolen", shared)
		join("neighbour", shared) // came with the same token
		join("clean", clean)
		time.Sleep(time.Minute)
		own := farm.token(stolen, 10_000)
		join("invited", own)
		members := []*virtualNode{a, farm.node("neighbour"), farm.node("clean"), farm.node("invited")}

		farm.mu.Lock()
		farm.swapFault = func(_, key string) error {
			if strings.HasPrefix(key, tokenKeys) && !farm.node("invited").IsRevoked("stolen") {
				t.Error("Revoke() deletes tokens while the node can still create others")
			}
			return nil
		}
		farm.mu.Unlock()
		report, err := a.Revoke(t.Context(), "stolen")
		if err != nil {
			t.Fatal(err)
		}
		for _, n := range members { // without waiting
			if !n.IsRevoked("stolen") || n.IsTrusted("stolen") {
				t.Errorf("when Revoke() returns, %s does not know it", n.id)
			}
			if c := connect(t, stolen.Trust, n.Trust, n.id); c.acceptedError == nil {
				t.Errorf("when Revoke() has returned, %s accepts a connection of the revoked node", n.id)
			}
		}
		if !report.WasTrusted || report.WasVoter || report.Missed != 0 {
			t.Errorf("Revoke() = %+v; want a trusted node that was no voter, and no member missed", report)
		}
		var tokens, invited []string
		for _, token := range report.Tokens {
			tokens = append(tokens, token.ID)
		}
		for _, n := range report.Invited {
			invited = append(invited, n.ID)
		}
		if want := []string{shared.ID(), own.ID()}; len(tokens) != 2 || !slices.Contains(tokens, want[0]) || !slices.Contains(tokens, want[1]) {
			t.Errorf("tokens deleted: %v; want %v", tokens, want)
		}
		if want := []string{"neighbour", "invited"}; !slices.Equal(invited, want) {
			t.Errorf("nodes that joined with them: %v; want %v", invited, want)
		}
		thief := farm.open("thief")
		for _, token := range []Token{shared, own} {
			if err := thief.Join(t.Context(), token, []string{"a"}); !errors.Is(err, ErrBadToken) {
				t.Errorf("Join() with a token that the revoked node knew = %v; want %v", err, ErrBadToken)
			}
		}
		if err := thief.Join(t.Context(), clean, []string{"a"}); err != nil {
			t.Errorf("Join() with another token = %v", err)
		}
	})
}

func TestAWrongClockOnOneHostHarmsNoToken(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		setLeader := func(ahead time.Duration) {
			farm.mu.Lock()
			defer farm.mu.Unlock()
			farm.leaderAhead = ahead
		}
		join := func(id string, token Token) error {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			return farm.open(id).Join(ctx, token, []string{"a"})
		}
		for _, ahead := range []time.Duration{-2 * time.Hour, 2 * time.Hour} { // the clock of a, which issues the certificates, is wrong
			setLeader(ahead)
			token := farm.token(a, 2)
			if err := join("b"+ahead.String(), token); err != nil {
				t.Errorf("Join() while the leader's clock is %v ahead of the voter's = %v", ahead, err)
			}
			setLeader(ahead + time.Hour)
			if err := join("late"+ahead.String(), token); !errors.Is(err, ErrTokenExpired) {
				t.Errorf("Join() an hour later by the leader's clock = %v; want %v", err, ErrTokenExpired)
			}
		}
	})
}

func TestRevokingARemovedNodeDeletesItsToken(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		token := farm.token(a, 10)
		join := func(id string) error { return farm.open(id).Join(t.Context(), token, []string{"a"}) }
		if err := errors.Join(join("stolen"), join("before"), a.RemoveNode(t.Context(), "stolen"), join("after")); err != nil {
			t.Fatal(err)
		}
		if report, err := a.Revoke(t.Context(), "stolen"); err != nil || len(report.Invited) != 2 {
			t.Errorf("Revoke() = %+v, %v; want the two other nodes of the token", report, err)
		}
		if err := join("thief"); !errors.Is(err, ErrBadToken) {
			t.Errorf("Join() with the token of the revoked node = %v; want %v", err, ErrBadToken)
		}
	})
}

func TestARevokedNodeLosesTheGossipKeyAlthoughTheCatalogIsLostAtOnce(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "stolen")
		a, stolenKey := all[0], all[2].GossipKeys()[0]
		farm.mu.Lock()
		farm.swapFault = func(_, key string) error { // the rotation does not begin
			if key == farmKey && a.IsRevoked("stolen") {
				return errNoQuorum
			}
			return nil
		}
		farm.mu.Unlock()
		if _, err := a.Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		a.stop()
		farm.mu.Lock()
		farm.catalog, farm.swapFault = map[string]Entry{}, nil
		farm.mu.Unlock()
		a.restart()
		time.Sleep(2 * time.Hour)
		for _, id := range []string{"a", "b"} {
			if contains(farm.node(id).GossipKeys(), stolenKey) {
				t.Errorf("%s still accepts the gossip key of the revoked node", id)
			}
		}
	})
}
