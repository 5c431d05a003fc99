package swarm

import (
	"errors"
	"fmt"
	"time"
)

// MaxNeighbours is the maximum number of neighbours that a Fetcher can track.
const MaxNeighbours = 64

// A Config holds the settings of a node for one swarm.
type Config struct {
	// Pieces is the number of pieces of the blob; it has no default.
	Pieces int
	// Outstanding limits the pieces in flight to this node, including scatters. Overdue requests do not count, but the
	// total is capped at three times this value. The default is 8.
	Outstanding int
	// WantedOutstanding limits how many outstanding requests are prioritized for the local client. All clients read
	// from the start, so without a limit nodes would fetch the same pieces and have nothing to exchange. The default is
	// 2.
	WantedOutstanding int
	// HaveInterval is the maximum delay before announcing a new piece. Rare pieces are announced immediately. The
	// default is 5 ms.
	HaveInterval time.Duration
	// BusyRetry is the initial backoff for a busy peer that did not specify a retry delay. The default is 2 ms.
	BusyRetry time.Duration
	// StallAfter is how long a node may receive nothing before it is considered starving. A request is never cancelled
	// just for being slow. Once it is overdue, it is also sent to a second neighbour. The default is 2 s.
	StallAfter time.Duration
	// SeederDelay is how long a node waits for other neighbours before requesting a piece from a seeding peer. On a
	// slow link, a piece scattered to another node can take this long to arrive, and asking sooner would waste the
	// seeder's bandwidth on duplicates. The default is 1 s.
	SeederDelay time.Duration
	// MinPeers is the neighbour count below which a node requests more. When upload capacity is scarce, nodes with
	// fewer neighbours get a smaller share. The default is NeighboursFor(Pieces).
	MinPeers int
}

// NeighboursFor returns how many neighbours a node wants for a blob with this number of pieces. Each neighbour costs a
// handshake, which only pays off if pieces are exchanged.
func NeighboursFor(pieces int) int { return min(max(3, pieces/2), 24) }

// Default returns the default configuration for a blob with this number of pieces.
func Default(pieces int) Config {
	return Config{
		Pieces: pieces, Outstanding: 8, WantedOutstanding: 2, HaveInterval: 5 * time.Millisecond,
		BusyRetry: 2 * time.Millisecond, StallAfter: 2 * time.Second,
		SeederDelay: time.Second, MinPeers: NeighboursFor(pieces),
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
	positive("HaveInterval", int64(c.HaveInterval))
	positive("BusyRetry", int64(c.BusyRetry))
	positive("StallAfter", int64(c.StallAfter))
	positive("SeederDelay", int64(c.SeederDelay))
	if c.MinPeers < 0 {
		bad = append(bad, fmt.Errorf("MinPeers is %d, but must not be negative", c.MinPeers))
	}
	return errors.Join(bad...)
}
