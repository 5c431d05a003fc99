package swarm

import (
	"errors"
	"fmt"
	"time"
)

// MaxNeighbours is the maximum number of neighbours that a Fetcher can track.
const MaxNeighbours = 64

// A Config holds a node's settings for one swarm.
type Config struct {
	// Pieces is the number of pieces in the blob. It is required.
	Pieces int
	// Outstanding limits the pieces in flight to this node, including pieces sent without a request. Overdue pieces
	// count only towards a separate, overall limit of 3*Outstanding. The default is 8.
	Outstanding int
	// WantedOutstanding limits concurrent requests for pieces that the local client is waiting for. All clients read a
	// blob from its beginning. Without a limit, their nodes would fetch the same pieces and have nothing to exchange.
	// The default is 2.
	WantedOutstanding int
	// HaveInterval is the maximum delay before announcing a new piece. Rare pieces are announced immediately. The
	// default is 5 ms.
	HaveInterval time.Duration
	// BusyRetry is the initial backoff for a busy peer that did not specify a retry delay. The default is 2 ms.
	BusyRetry time.Duration
	// StallAfter is how long a node may receive no pieces before Fetcher.Starving returns true. The default is 2 s.
	//
	// StallAfter is not a request timeout. A slow request keeps running, and once its piece is overdue, the piece is
	// also requested from a second neighbour.
	StallAfter time.Duration
	// SeederDelay is how long a node waits for other neighbours before requesting a piece from a seeding peer. The
	// seeder may already be sending the piece to another node, so an earlier request could waste its bandwidth. The
	// default is 1 s.
	SeederDelay time.Duration
	// MinPeers is the number of neighbours below which a node asks for more. A node with few neighbours gets a smaller
	// share of the swarm's upload capacity. The default is NeighboursFor(Pieces).
	MinPeers int
}

// NeighboursFor returns the target number of neighbours for a blob with the given number of pieces. Small blobs use
// fewer neighbours, because each neighbour costs a handshake and there are few pieces to exchange.
func NeighboursFor(pieces int) int { return min(max(3, pieces/2), 24) }

// Default returns the default configuration for a blob with the given number of pieces.
func Default(pieces int) Config {
	return Config{
		Pieces:            pieces,
		Outstanding:       8,
		WantedOutstanding: 2,
		HaveInterval:      5 * time.Millisecond,
		BusyRetry:         2 * time.Millisecond,
		StallAfter:        2 * time.Second,
		SeederDelay:       time.Second,
		MinPeers:          NeighboursFor(pieces),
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
