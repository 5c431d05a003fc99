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

// A blocklist remembers, for each blob, the nodes that this node must not register with for a short time. The tracker
// remembers those that have sent wrong bytes.
type blocklist struct {
	tracker *tracker.Tracker
	parents *recent.Set[suspect] // could not deliver; the cause may be their upstream or their disk
	unable  *recent.Set[suspect] // have said that they cannot fetch the blob; their pieces still count
	// Blobs of which a list was false, so that no restored one is used: all hosts of an interrupted download have the
	// same.
	refuted *recent.Set[oci.Digest]
}

// A suspect is a node that has failed with one blob.
type suspect struct {
	digest oci.Digest
	node   string
}

func newBlocklist(t *tracker.Tracker) *blocklist {
	return &blocklist{
		tracker: t, parents: recent.NewSet[suspect](timing.Remember), unable: recent.NewSet[suspect](timing.Remember),
		refuted: recent.NewSet[oci.Digest](timing.Distrust),
	}
}

func (b *blocklist) addParent(of oci.Digest, node string) { b.parents.Add(suspect{of, node}) }

// about returns the nodes that this node avoids for the blob of.
func (b *blocklist) about(of oci.Digest) []string {
	nodes := b.tracker.Distrusted(of)
	for _, s := range b.parents.Keys() {
		if s.digest == of {
			nodes = append(nodes, s.node)
		}
	}
	return nodes
}

// blameSender adds the node that sent a false piece list to the blocklist, and returns a CorruptPeerDataError.
// node is "" if the list did not come from a peer.
func (r *resources) blameSender(d oci.Digest, node string) error {
	r.traffic.FalseLists.Add(1)
	if node != "" {
		r.tracker.Distrust(d, node)
	}
	return &search.CorruptPeerDataError{Node: node, Err: &oci.MismatchError{Digest: d, Piece: -1}}
}

// ReceivedWrongPiece implements exchange.Observer. A wrong piece is the sender's fault, except in two cases that show
// the piece list to be false. If this node is registered with the sender, it fails over to the next source.
func (b *localBlob) ReceivedWrongPiece(list *piece.List, i int, node string) {
	chainIsOpen := i == list.Count()-1 && node == b.listSender() // the list's own sender cannot close it
	parentDisagrees := b.yieldsToParent(list) && b.rootPath.find(node) != nil
	if chainIsOpen || parentDisagrees {
		b.piecesDoNotLeadToDigest(list)
		return
	}
	if b.rootPath.leave(node, fmt.Errorf("%w: the peer sent corrupt pieces", search.ErrDeclined)) {
		b.blocklist.addParent(b.digest, node)
	}
}

// yieldsToParent reports whether list counts as false when a parent contradicts it. A restored list does, unless this
// node is reading the upstream, which will show the truth.
func (b *localBlob) yieldsToParent(list *piece.List) bool {
	return b.content.isRestored(list) && !b.isRoot()
}

// piecesDoNotLeadToDigest ends the swarm and blocklists the sender of the list, so that clients retry with a different
// list. No node is blocklisted for a list that was restored from disk. It does nothing if the list has been replaced,
// or if the blob is whole or has failed.
func (b *localBlob) piecesDoNotLeadToDigest(list *piece.List) {
	if current, _ := b.content.get(); current != list || b.isWhole() || b.life.failure() != nil {
		return
	}
	sender := b.listSender()
	if b.content.isRestored(list) {
		sender = "" // it has sent the same header, but maybe not the false midstates
		b.blocklist.refuted.Add(b.digest)
	}
	b.life.end(b.blameSender(b.digest, sender))
}

// listSender returns the node that has sent the piece list, or "" when the list is this node's own or comes from its
// disk. The issuer that a list names proves nothing: any node can forge it.
func (b *localBlob) listSender() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.listFrom
}

// parentCallsListFalse ends the swarm because the parent says that its piece list does not lead to the digest. The
// pieces are deleted, and the clients start again. When the list came from that parent, another node issues the next
// one. A node that reads the upstream itself ignores the parent.
func (b *localBlob) parentCallsListFalse(parent string) {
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
	b.life.end(&search.CorruptPeerDataError{Node: from, Err: &oci.MismatchError{Digest: b.digest, Piece: -1}})
}
