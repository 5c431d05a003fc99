package exchange

import (
	"math"
	"slices"
	"time"
)

// dialPatience is how long a node without any source of pieces waits for its chosen neighbours before it tries others.
const dialPatience = 50 * time.Millisecond

// replaceUnreachable connects to the spare nodes if no neighbour has a piece, and some chosen nodes are unreachable.
// Counting neighbours does not detect this, because the hosts of a wave connect to each other and then wait for the
// same holders. It returns how long to wait before the next check. The caller holds mu.
func (a *announcer) replaceUnreachable(now time.Duration) time.Duration {
	hasSource := a.fetcher.Count() > 0 || a.fetcher.Outstanding() > 0 || a.fetcher.HasCandidates()
	if len(a.spare) == 0 || a.role.Passive || hasSource || !a.hasUnreachable() || a.peers.IsCPUStarved() {
		return math.MaxInt64
	}

	if wait := a.offeredAt + dialPatience - now; wait > 0 {
		return wait
	}
	a.useSpare()
	return math.MaxInt64
}

// hasUnreachable reports whether a dial is still unanswered, or a chosen node has refused or closed its stream.
func (a *announcer) hasUnreachable() bool {
	return a.neighbours.connecting() > 0 || slices.ContainsFunc(a.chosen, func(id string) bool {
		n := a.neighbours.byID[id]
		return n != nil && len(n.exchanges) == 0
	})
}

func (a *announcer) useSpare() {
	a.connect(a.spare)
	a.spare = nil
}
