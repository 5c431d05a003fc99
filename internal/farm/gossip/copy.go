package gossip

import (
	"context"
	"log/slog"
	"time"
)

const (
	// copyAlarm is the time for which a copy of this node is reported after it was last heard of.
	copyAlarm = 3 * time.Minute
	// sameStart is the difference in uptime that decides nothing: the uptimes of two nodes are compared some time after they
	// were measured.
	sameStart = 2 * time.Second
)

// A nodeCopy is another running node with this node's ID, for example after a virtual machine was cloned.
type nodeCopy struct {
	address  string // its peer address
	lastSeen time.Time
}

// noteCopy handles an announcement with this node's own ID. If it comes from another node, it records that node for Copy,
// and closes the channel of Older when that node has run for longer. If the uptimes differ by less than sameStart, the lower
// boot ID counts as older. noteCopy ignores a node that is stopping.
func (g *Gossip) noteCopy(a announcement) {
	if a.member.BootID == g.cfg.BootID || a.stopping {
		return // this node has reached itself by another address
	}
	before := g.copy.Swap(&nodeCopy{address: a.member.PeerAddr, lastSeen: time.Now()})
	if before == nil || time.Since(before.lastSeen) >= copyAlarm {
		g.log.LogAttrs(context.Background(), slog.LevelError, "another node has this node's identity",
			slog.String("address", g.Self().PeerAddr), slog.String("other_address", a.member.PeerAddr))
	}
	older := a.uptime > g.uptime()
	if difference := a.uptime - g.uptime(); difference.Abs() < sameStart {
		older = a.member.BootID < g.cfg.BootID
	}
	if older {
		g.olderOnce.Do(func() { close(g.older) })
	}
}

// Copy returns the peer address of another node with this node's ID, or "" when none was heard of for some minutes.
func (g *Gossip) Copy() string {
	c := g.copy.Load()
	if c == nil || time.Since(c.lastSeen) >= copyAlarm {
		return ""
	}
	return c.address
}

// Older returns a channel that is closed when another node has this node's ID and has run for longer. This node must then
// leave the farm to the other one, whose address Copy returns.
func (g *Gossip) Older() <-chan struct{} { return g.older }

// HasCopyAt reports whether another node with this node's ID answers at a peer address. That node learns of this one.
func (g *Gossip) HasCopyAt(ctx context.Context, address string) bool {
	a, err := g.exchange(ctx, g.cfg.ID, address)
	if err != nil || a.member.BootID == g.cfg.BootID {
		return false
	}
	g.learn(a)
	return true
}

// uptime returns the time since New.
func (g *Gossip) uptime() time.Duration { return time.Since(g.created) }
