package node

import (
	"context"
	"errors"
	"log/slog"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
)

func TestAMemberThatClaimsAnAddressSeparatesNobody(t *testing.T) {
	t.Parallel()
	const shared = "10.0.0.2:5947"
	// open returns the gossip of a node that is not running.
	open := func(id, address string) *gossip.Gossip {
		cfg := gossip.Default()
		cfg.ID, cfg.BootID, cfg.PeerAddr, cfg.Listen = id, "boot", address, "127.0.0.1:0"
		cfg.Ask = func(context.Context, string, []byte) (string, []byte, error) {
			return "", nil, errors.New("nobody answers")
		}
		g, err := gossip.New(cfg, slog.New(slog.DiscardHandler))
		if err != nil {
			t.Fatal(err)
		}
		if err := g.UpdateSelf(func(m *member.Member) { m.GossipAddr = "10.0.0.2:5946" }); err != nil {
			t.Fatal(err)
		}
		return g
	}
	f := &farmTrust{gossip: open("self", "10.0.0.1:5947")}
	f.gossip.Answer("victim", open("victim", shared).Answer("", nil))
	if id, ok := f.nodeAt(shared); id != "victim" || !ok {
		t.Fatalf("nodeAt = %q, %v; want the victim", id, ok)
	}
	f.gossip.Answer("attacker", open("attacker", shared).Answer("", nil))
	if id, ok := f.nodeAt(shared); ok {
		t.Errorf("nodeAt of an address that two members claim = %q; want none, so that both are accepted there", id)
	}
}
