package testfarm_test

import (
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/adminapi"
	peerspb "github.com/pullonce/pullonce/proto/peers"
)

// docs/security.md sends operators to p2pctl node ls, which lists this status, to find the nodes of a thief.
func TestTheStatusListsANodeThatHasJoinedAndSendsNoGossip(t *testing.T) {
	t.Parallel()
	f := trusted(t, 1)
	first := f.Nodes[0]
	hidden := joinSilently(t, first, "hidden-00000000", newToken(t, f, 1))
	if _, err := first.Attacked(hidden).Peers.Status(t.Context(), &peerspb.StatusRequest{}); err != nil {
		t.Fatal(err)
	}
	s, err := first.Admin().Status(t.Context(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	if !slices.ContainsFunc(s.Members, func(m adminapi.MemberStatus) bool { return m.ID == hidden.ID() }) {
		t.Errorf("Status() has %d members; want also %s, whose calls succeed", len(s.Members), hidden.ID())
	}
}
