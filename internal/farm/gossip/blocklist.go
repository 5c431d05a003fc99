package gossip

import (
	"context"
	"log/slog"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// ApplyBlocklist removes the members that Config.Blocked rejects from the member list and the ring. A removed node can
// rejoin once it is no longer blocked, for example with a new token.
func (g *Gossip) ApplyBlocklist() {
	for _, m := range g.Members() {
		g.removeIfBlocked(m)
	}
}

// removeIfBlocked removes m from the member table if it is blocked. Call it after adding any member, because the
// addition may race with ApplyBlocklist.
func (g *Gossip) removeIfBlocked(m member.Member) {
	if !g.IsBlocked(m) || !g.table.remove(m) {
		return
	}
	g.log.LogAttrs(context.Background(), slog.LevelWarn, "blocked member removed", memberAttrs(m)...)
	g.ringHashes.forget(g.table.has)
	g.recordChange()
}

// IsBlocked reports whether Config.Blocked excludes a member. This node itself is never blocked.
func (g *Gossip) IsBlocked(m member.Member) bool {
	return m.ID != g.cfg.ID && g.cfg.Blocked != nil && g.cfg.Blocked(m)
}
