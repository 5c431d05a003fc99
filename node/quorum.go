package node

import (
	"context"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/sleep"
)

// spareVoterTimeout is how long awaitSpareVoter waits for a change of the voters; spareVoterCheck is the pause between two checks.
const spareVoterTimeout, spareVoterCheck = 15 * time.Second, 100 * time.Millisecond

// awaitSpareVoter reports whether the catalog keeps its quorum when the node id loses its trust. It first blocks while the quorum
// needs that node, or while the leader still has to replace a voter without trust. It stops waiting after spareVoterTimeout, and when
// ctx ends. It returns true at once when this node cannot take any trust from id.
func (n *Node) awaitSpareVoter(ctx context.Context, id string) bool {
	if id == n.id || !n.isTrusted(id) || !n.isTrusted(n.id) {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, spareVoterTimeout)
	defer cancel()
	for {
		s := n.catalog.Status()
		spare := n.keepsQuorum(s, id)
		if spare && !slices.ContainsFunc(s.Voters, func(v catalog.VoterStatus) bool { return !n.isTrusted(v.Node) }) {
			return true
		}
		if sleep.For(ctx, spareVoterCheck) != nil {
			return spare
		}
	}
}

// keepsQuorum reports whether the catalog with the status s can continue without the node id.
func (n *Node) keepsQuorum(s catalog.Status, id string) bool {
	votes, others := false, 0
	for _, v := range s.Voters {
		if v.Node == id {
			votes = true
		} else if v.Alive && n.isTrusted(v.Node) {
			others++
		}
	}
	if !votes || others > len(s.Voters)/2 {
		return true
	}
	// The leader of two voters can remove the other one alone. But if there is a third trusted node, it tries to add that one first.
	third := slices.ContainsFunc(n.directory.Others(), func(m member.Member) bool {
		return m.ID != id && m.State != member.Draining && n.isTrusted(m.ID)
	})
	return len(s.Voters) == 2 && s.Leader == n.id && !third
}
