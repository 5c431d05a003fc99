package gossip

import (
	"context"
	"log/slog"
)

// ApplyBlocklist applies a changed blocklist. It removes the members for which Config.Blocked now returns true, also from the
// ring. A node that is no longer blocked and still runs becomes a member again when it answers.
func (g *Gossip) ApplyBlocklist() {
	dropped := g.table.removeIf(g.isBlocked)
	for _, m := range dropped {
		g.log.LogAttrs(context.Background(), slog.LevelWarn, "blocked member removed",
			slog.String("member", m.ID), slog.String("address", m.GossipAddr))
	}
	if len(dropped) > 0 {
		g.ringHashes.forget(func(id string) bool { _, ok := g.table.member(id); return ok })
		g.noteChange()
	}
	g.checkDifferences()
}
