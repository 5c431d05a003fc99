// Package traffic collects a node's transfer statistics. Start with Counters, which totals the bytes and pieces sent
// and received. Origins records where recent blobs came from. Both are safe for concurrent use.
package traffic

import (
	"sync/atomic"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
)

// Counters holds a node's totals since startup. See transfer.Stats for the meaning of each field.
type Counters struct {
	UpstreamBytes, ColdRangeBytes              atomic.Int64
	SentBytes, ReceivedBytes, CrossZoneBytes   atomic.Int64
	PiecesSent, PiecesReceived, Scatters, Busy atomic.Int64
	Duplicates, Mismatches, InvalidPieceLists  atomic.Int64
	Trials, Takeovers, PassedThrough           atomic.Int64

	Origins Origins
	zone    string
}

// New returns Counters for a node in the given zone.
func New(zone string) *Counters {
	return &Counters{zone: zone, Origins: Origins{blobs: lru.New[oci.Digest, *blobOrigin](maxOrigins, 0)}}
}

// AddUpstream counts n bytes of a blob that came from an upstream.
func (c *Counters) AddUpstream(d oci.Digest, n int) {
	if n > 0 {
		c.Origins.Add(d, "", int64(n))
		c.UpstreamBytes.Add(int64(n))
	}
}

// AddSent counts a piece of n bytes that was sent to a peer.
func (c *Counters) AddSent(n int64) {
	c.SentBytes.Add(n)
	c.PiecesSent.Add(1)
}

// AddReceived counts n bytes received from a peer in the given zone.
func (c *Counters) AddReceived(n int64, zone string) {
	c.ReceivedBytes.Add(n)
	if zone != c.zone {
		c.CrossZoneBytes.Add(n)
	}
}
