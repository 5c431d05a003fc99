package swarm

import (
	"errors"
	"fmt"
	"time"
)

// MaxNeighbours is the largest number of neighbours of a Fetcher.
const MaxNeighbours = 64

// A Config holds the settings of a node for one swarm.
type Config struct {
	// Pieces is the number of pieces of the blob; it has no default.
	Pieces int
	// Outstanding is how many pieces may be in flight to this node at once, scatters included; default 8. Overdue
	// requests do not count, but there are never more than three times as many in all.
	Outstanding int
	// WantedOutstanding is how many of these may be requested because the local client waits for them, default 2. Every
	// client reads from the start, and nodes that all request the same pieces have nothing to exchange.
	WantedOutstanding int
	// HaveEvery is how long the announcement of a new piece may be delayed, default 5 ms. A piece that few neighbours
	// have is announced at once.
	HaveEvery time.Duration
	// BusyRetry is the delay before retrying a busy peer that did not specify one, default 2 ms. It grows with each
	// refusal.
	BusyRetry time.Duration
	// StallAfter is how long a node may receive nothing before it counts as starving, default 2 s. A request is never
	// cancelled for being slow: when it is overdue, it is also sent to a second neighbour.
	StallAfter time.Duration
	// Patience is how long a node waits for neighbours before it requests a piece from a peer that is still seeding,
	// default 1 s. On a slow network link, a piece that was scattered to another node needs that long to get here. A
	// source that served everybody sooner would waste its bandwidth on copies.
	Patience time.Duration
	// FewPeers is the number of neighbours below which a node requests more, default NeighboursFor(Pieces). When
	// uploads are scarce, a node with fewer neighbours than others gets less.
	FewPeers int
}

// NeighboursFor returns how many neighbours a node wants for a blob with this number of pieces. Each neighbour costs a
// handshake, which only pays off if pieces are exchanged.
func NeighboursFor(pieces int) int { return min(max(3, pieces/2), 24) }

// Default returns the default configuration for a blob with this number of pieces.
func Default(pieces int) Config {
	return Config{
		Pieces: pieces, Outstanding: 8, WantedOutstanding: 2, HaveEvery: 5 * time.Millisecond,
		BusyRetry: 2 * time.Millisecond, StallAfter: 2 * time.Second,
		Patience: time.Second, FewPeers: NeighboursFor(pieces),
	}
}

// Validate returns an error that lists every invalid field, or nil.
func (c Config) Validate() error {
	var bad []error
	positive := func(name string, v int64) {
		if v <= 0 {
			bad = append(bad, fmt.Errorf("%s is %d, must be positive", name, v))
		}
	}
	positive("Pieces", int64(c.Pieces))
	positive("Outstanding", int64(c.Outstanding))
	positive("WantedOutstanding", int64(c.WantedOutstanding))
	positive("HaveEvery", int64(c.HaveEvery))
	positive("BusyRetry", int64(c.BusyRetry))
	positive("StallAfter", int64(c.StallAfter))
	positive("Patience", int64(c.Patience))
	if c.FewPeers < 0 {
		bad = append(bad, fmt.Errorf("FewPeers is %d, but must not be negative", c.FewPeers))
	}
	return errors.Join(bad...)
}
