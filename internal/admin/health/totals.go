package health

import (
	"maps"
	"slices"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// totals sums the statistics of the members that responded.
func (s *assessment) totals() adminapi.Totals {
	t := adminapi.Totals{Members: len(s.Members)}
	for n := range s.statuses() {
		t.Answered++
		t.Blobs += n.Store.Blobs
		t.Peers.UnencryptedNodes += n.Peers.UnencryptedNodes
		t.Bytes += n.Store.Bytes
		t.PartialBytes += n.Store.PartialBytes
		t.MaxBytes += n.Store.MaxBytes

		addSource(&t.Served.Disk, n.Served.Disk)
		addSource(&t.Served.Peer, n.Served.Peer)
		addSource(&t.Served.Upstream, n.Served.Upstream)
		t.UpstreamBytes += n.Upstream.BytesReceived
		t.UpstreamCalls += n.Upstream.Requests

		t.Peers.BytesSent += n.Peers.BytesSent
		t.Peers.BytesReceived += n.Peers.BytesReceived
		t.Peers.PiecesSent += n.Peers.PiecesSent
		t.Peers.PiecesReceived += n.Peers.PiecesReceived
		t.Peers.Duplicates += n.Peers.Duplicates
		t.Peers.Mismatches += n.Peers.Mismatches
		t.Swarms.Active += n.Swarms.Active
		t.Swarms.Fetching += n.Swarms.Fetching
	}

	t.Served = t.Served.WithHitRatio()
	t.SavedBytes = t.Served.Bytes() - t.UpstreamBytes
	return t
}

func addSource(sum *adminapi.Source, s adminapi.Source) {
	sum.Bytes += s.Bytes
	sum.Requests += s.Requests
}

// hosted aggregates the members' statistics for pushed images. It returns nil if no member reports any.
func (s *assessment) hosted() *adminapi.Hosted {
	var sum *adminapi.Hosted
	for n := range s.statuses() {
		if n.Hosted == nil {
			continue
		}
		if sum == nil {
			sum = &adminapi.Hosted{Prefix: n.Hosted.Prefix}
		}

		sum.Blobs += n.Hosted.Blobs
		sum.Bytes += n.Hosted.Bytes

		// Every server reports farm-wide values for these counters, so take the maximum instead of the sum.
		sum.UnderreplicatedBlobs = max(sum.UnderreplicatedBlobs, n.Hosted.UnderreplicatedBlobs)
		sum.AtRiskBlobs = max(sum.AtRiskBlobs, n.Hosted.AtRiskBlobs)
		sum.Lost = max(sum.Lost, n.Hosted.Lost)

		sum.AnonymouslyWritable = sum.AnonymouslyWritable || n.Hosted.AnonymouslyWritable
		sum.Repairing += n.Hosted.Repairing
		sum.Uploads += n.Hosted.Uploads
		sum.Backup = newerBackup(sum.Backup, n.Hosted.Backup)
		sum.Copies = max(sum.Copies, n.Hosted.Copies)
	}
	return sum
}

// commonRing returns the most common ring hash, or "" if no member has a ring, and whether all members agree. Ties are
// resolved in favour of the node that collected the status.
func (s *assessment) commonRing() adminapi.FarmRing {
	count := map[string]int{}
	own := ""
	for n := range s.statuses() {
		if n.Ring.Hash == "" {
			continue
		}
		count[n.Ring.Hash]++
		if n.ID == s.Self {
			own = n.Ring.Hash
		}
	}

	r := adminapi.FarmRing{Hash: own, Agree: len(count) < 2}
	for _, hash := range slices.Sorted(maps.Keys(count)) {
		if count[hash] > count[r.Hash] {
			r.Hash = hash
		}
	}
	return r
}
