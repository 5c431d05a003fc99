package testfarm_test

import (
	"testing"

	peerspb "github.com/pullonce/pullonce/proto/peers"
)

func TestAnAttackerCallsNodesInTheNameOfTheMemberItStoleFrom(t *testing.T) {
	t.Parallel()
	f := trusted(t, 2)
	thief := f.Nodes[1].Steal()
	if got := thief.ID(); got != f.Nodes[1].ID() {
		t.Errorf("ID() = %q; want that of the stolen node, %q", got, f.Nodes[1].ID())
	}
	reply, err := f.Nodes[0].Attacked(thief).Peers.Ping(t.Context(), &peerspb.PingRequest{})
	if err != nil || reply.GetNode() != f.Nodes[0].ID() {
		t.Errorf("Ping = %v, %v; want an answer of %s", reply, err, f.Nodes[0].ID())
	}
}
