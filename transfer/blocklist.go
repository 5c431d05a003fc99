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

// A blocklist tracks, for each blob, the nodes to temporarily avoid as parents. It includes the nodes that the tracker
// distrusts for sending corrupt data.
type blocklist struct {
	tracker *tracker.Tracker
	parents *recent.Set[blobNode] // nodes that failed as a parent; their upstream or disk may be at fault
	unable  *recent.Set[blobNode] // nodes that cannot fetch the blob but can still serve their pieces
	// refuted holds the blobs whose piece list was found to be corrupt. Interrupted downloads of these blobs are not
	// resumed: nodes share piece lists, so any saved list is probably corrupt too.
	refuted *recent.Set[oci.Digest]
	// limited holds the blobs that another node has just given up on because of the upstream's rate limit.
	limited *recent.Set[oci.Digest]
	// orphaned holds the blobs whose owner another node has just failed to reach.
	orphaned *recent.Set[oci.Digest]
}

type blobNode struct {
	digest oci.Digest
	node   string
}

func newBlocklist(t *tracker.Tracker) *blocklist {
	return &blocklist{
		tracker:  t,
		parents:  recent.NewSet[blobNode](timing.HintTTL),
		unable:   recent.NewSet[blobNode](timing.HintTTL),
		refuted:  recent.NewSet[oci.Digest](timing.BanDuration),
		limited:  recent.NewSet[oci.Digest](timing.HintTTL),
		orphaned: recent.NewSet[oci.Digest](timing.HintTTL),
	}
}

func (b *blocklist) addParent(d oci.Digest, node string) { b.parents.Add(blobNode{d, node}) }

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
	r.traffic.InvalidPieceLists.Add(1)
	if node != "" {
		r.tracker.Distrust(d, node)
	}
	return &search.CorruptPeerDataError{Node: node, Err: &oci.MismatchError{Digest: d, Piece: -1}}
}

// ReceivedCorruptPiece implements exchange.Observer. If the piece list itself is at fault, the list is rejected.
// Otherwise, if the sender is a parent, it is blocklisted and the fetch fails over to the next source.
func (b *localBlob) ReceivedCorruptPiece(list *piece.List, i int, node string) {
	// The last piece is checked against the blob's digest, so it also tests the list. If the list's own sender supplies
	// a last piece that fails this check, the list must be corrupt.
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

// yieldsToParent reports whether list should be rejected if it conflicts with a parent's data. That is the case if the
// list was restored from an interrupted download and this node is not the root. The root keeps its list, because it can
// check the list against the upstream's data.
func (b *localBlob) yieldsToParent(list *piece.List) bool {
	return b.content.isRestored(list) && !b.isRoot()
}

// rejectCorruptList stops the swarm so that clients retry with a different piece list. Unless the list was restored
// from disk, it also blocklists the list's sender. It does nothing if the list has been replaced, the blob is complete,
// or the swarm has already stopped.
func (b *localBlob) rejectCorruptList(list *piece.List) {
	if current, _ := b.content.get(); current != list || b.isWhole() || b.life.failure() != nil {
		return
	}
	sender := b.listSender()
	if b.content.isRestored(list) {
		sender = "" // do not blame the sender; the midstates may have come from disk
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

// handleCorruptListReport handles a parent's report that the piece list does not match the digest. Unless this node is
// the root, it stops the swarm so that the pieces are deleted and clients start over. If that parent sent the list, the
// parent is blocklisted.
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
