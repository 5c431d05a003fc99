package gossip

import (
	"fmt"
	"sync"
	"time"
)

// A conflict records a node ID seen at two addresses. This is expected after a crashed node restarts at a new address,
// until the old address is declared dead. If it persists, two hosts are using copies of one data directory.
type conflict struct {
	mu                  sync.Mutex
	id                  string
	text                string
	firstSeen, lastSeen time.Time
}

// A conflict is reported once it has lasted conflictGraceMult times Timings.DisagreeAfter. It expires if it is not seen
// again within conflictTTLMult times that duration.
const conflictGraceMult, conflictTTLMult = 3, 3

// observe records that the member id was seen at two addresses. after is Timings.DisagreeAfter.
func (c *conflict) observe(id, name, address, otherAddress string, after time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	if id != c.id || now.Sub(c.lastSeen) > conflictTTLMult*after {
		c.id, c.firstSeen = id, now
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
	c, after := &g.conflict, g.cfg.Timings.DisagreeAfter
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.lastSeen.Sub(c.firstSeen) < conflictGraceMult*after || time.Since(c.lastSeen) > conflictTTLMult*after {
		return ""
	}
	return c.text
}
