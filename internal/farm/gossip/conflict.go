package gossip

import (
	"fmt"
	"sync"
	"time"
)

// A conflict records a node ID seen at two addresses. A brief conflict is normal when a crashed node restarts at a new
// address. A persistent conflict means that two hosts have copies of the same data directory.
type conflict struct {
	mu                  sync.Mutex
	id                  string
	text                string
	firstSeen, lastSeen time.Time
}

// These constants are multiples of Timings.DisagreeAfter. A conflict is reported after the grace period, and expires if
// it is not seen again within the TTL.
const conflictGraceMult, conflictTTLMult = 3, 3

// observe records that a member ID was seen at two addresses. Callers pass Timings.DisagreeAfter as the after
// parameter.
func (c *conflict) observe(id, name, address, otherAddress string, after time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()

	now := time.Now()
	if id != c.id || now.Sub(c.lastSeen) > conflictTTLMult*after {
		c.id = id
		c.firstSeen = now
	}
	c.lastSeen = now

	c.text = fmt.Sprintf(
		"the nodes at %s and %s both identify themselves as %s, possibly because a machine was cloned: "+
			"rename one of them",
		min(address, otherAddress), max(address, otherAddress), name)
}

// Conflict returns a warning for the operator if two nodes have used the same ID for several minutes. Otherwise, it
// returns "".
func (g *Gossip) Conflict() string {
	c := &g.conflict
	after := g.cfg.Timings.DisagreeAfter
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.lastSeen.Sub(c.firstSeen) < conflictGraceMult*after || time.Since(c.lastSeen) > conflictTTLMult*after {
		return ""
	}
	return c.text
}
