package testfarm_test

import (
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/testfarm"
)

// joinSilently gets a certificate for the id with a token, and starts no node.
func joinSilently(t *testing.T, at *testfarm.Node, id, text string) *attacker.Attacker {
	t.Helper()
	token, err := trust.ParseToken(text)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	joiner, err := trust.Open(trust.Config{Dir: dir, Node: id, Farm: at.MustStatus().Farm}, trust.Dependencies{}, slog.New(slog.DiscardHandler))
	if err == nil {
		err = joiner.Join(t.Context(), token, []string{at.GossipAddress()})
	}
	if err != nil {
		t.Fatal(err)
	}
	a, err := attacker.Steal(dir)
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// docs/security.md sends operators to p2pctl node ls, which lists these IDs, to find the nodes of a thief.
func TestTheFarmListsANodeThatHasJoinedAndSendsNoGossip(t *testing.T) {
	t.Parallel()
	f := trusted(t, 1)
	first := f.Nodes[0]
	hidden := joinSilently(t, first, "hidden-00000000", newToken(t, f, 1))
	if _, err := first.Attacked(hidden).Peers.Status(t.Context(), &peerspb.StatusRequest{}); err != nil {
		t.Fatal(err)
	}
	all, err := first.Admin().NodeIDs(t.Context(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	if !slices.Contains(all.IDs, hidden.ID()) {
		t.Errorf("NodeIDs() = %v; want also %s, whose calls succeed", all.IDs, hidden.ID())
	}
}
