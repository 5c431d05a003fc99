package transfer

import (
	"fmt"
	"log/slog"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/recent"
	"github.com/pullonce/pullonce/transfer/search"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A blocklist records, for each blob, the nodes that this node temporarily avoids registering with. Nodes that sent
// corrupt data are recorded in the tracker.
type blocklist struct {
	tracker *tracker.Tracker
	parents *recent.Set[blobNode] // failed to deliver, possibly because of their upstream or disk
	unable  *recent.Set[blobNode] // reported that they cannot fetch the blob; their pieces remain usable
	// refuted holds blobs that had a corrupt piece list. Restored lists are not used for these blobs, because all hosts
	// in an interrupted download saved the same list.
	refuted *recent.Set[oci.Digest]
}

// A blobNode is a node that failed to deliver a particular blob.
type blobNode struct {
	digest oci.Digest
	node   string
}

func newBlocklist(t *tracker.Tracker) *blocklist {
	return &blocklist{
		tracker: t, parents: recent.NewSet[blobNode](timing.HintTTL), unable: recent.NewSet[blobNode](timing.HintTTL),
		refuted: recent.NewSet[oci.Digest](timing.BanDuration),
	}
}

func (b *blocklist) addParent(d oci.Digest, node string) { b.parents.Add(blobNode{d, node}) }

// nodesFor returns the nodes to avoid for the given blob.
func (b *blocklist) nodesFor(d oci.Digest) []string {
	nodes := b.tracker.Distrusted(d)
	for _, s := range b.parents.Keys() {
		if s.digest == d {
			nodes = append(nodes, s.node)
		}
	}
	return nodes
}

// blameSender blocklists the node that sent a corrupt piece list and returns a CorruptPeerDataError. node is "" if the
// list did not come from a peer.
func (r *resources) blameSender(d oci.Digest, node string) error {
	r.traffic.FalseLists.Add(1)
	if node != "" {
		r.tracker.Distrust(d, node)
	}
	return &search.CorruptPeerDataError{Node: node, Err: &oci.MismatchError{Digest: d, Piece: -1}}
}

// ReceivedCorruptPiece implements exchange.Observer. A mismatch is blamed on the piece's sender, except in two cases
// that show the piece list itself is corrupt. If the sender is a parent, this node fails over to the next source.
func (b *localBlob) ReceivedCorruptPiece(list *piece.List, i int, node string) {
	// The list's own sender has no valid last piece.
	senderContradictsList := i == list.Count()-1 && node == b.listSender()
	parentDisagrees := b.yieldsToParent(list) && b.rootPath.find(node) != nil
	if senderContradictsList || parentDisagrees {
		b.rejectCorruptList(list)
		return
	}
	if b.rootPath.leave(node, fmt.Errorf("%w: the peer sent corrupt pieces", search.ErrDeclined)) {
		b.blocklist.addParent(b.digest, node)
	}
}

// yieldsToParent reports whether to treat list as corrupt when a parent contradicts it. This applies to a restored
// list, unless this node is the root and can check the list against the upstream's data.
func (b *localBlob) yieldsToParent(list *piece.List) bool {
	return b.content.isRestored(list) && !b.isRoot()
}

// rejectCorruptList ends the swarm and blocklists the sender of the list, so that clients retry with a different
// list. No node is blocklisted for a list that was restored from disk. It does nothing if the list has been replaced,
// or if the blob is whole or has failed.
func (b *localBlob) rejectCorruptList(list *piece.List) {
	if current, _ := b.content.get(); current != list || b.isWhole() || b.life.failure() != nil {
		return
	}
	sender := b.listSender()
	if b.content.isRestored(list) {
		sender = "" // it sent the same header, but not necessarily the corrupt midstates
		b.blocklist.refuted.Add(b.digest)
	}
	b.life.stop(b.blameSender(b.digest, sender))
}

// listSender returns the node that sent the piece list, or "" if the list was issued locally or loaded from disk. The
// list's issuer field cannot be trusted, because any node can forge it.
func (b *localBlob) listSender() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.listFrom
}

// handleCorruptListReport stops the swarm after a parent reports that its piece list does not match the digest. The
// pieces are deleted and clients start over. If the list came from that parent, a different node issues the next list.
// A root ignores the report.
func (b *localBlob) handleCorruptListReport(parent string) {
	list, _ := b.content.get()
	if list == nil || b.isRoot() || b.life.failure() != nil {
		return
	}
	b.blocklist.refuted.Add(b.digest)
	from := b.listSender()
	if from == parent {
		b.blocklist.addParent(b.digest, parent)
	}
	b.log.Warn("the node coordinating the download reported that the piece checksums do not match the blob's digest",
		slog.String("peer", parent), slog.String("sender", from))
	b.life.stop(&search.CorruptPeerDataError{Node: from, Err: &oci.MismatchError{Digest: b.digest, Piece: -1}})
}
