package transfer

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/recent"
	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	// distrustSenderFor is how long a node that has sent a false piece list is avoided for the blob.
	distrustSenderFor = 10 * time.Minute
	// distrustOwnerFor is how long a node that may have lied is avoided for the blob.
	distrustOwnerFor = 10 * time.Second
)

// distrust remembers which nodes have sent something false of which blob.
type distrust struct {
	senders  *recent.Set[suspect] // have sent a false piece list, or another blob
	owners   *recent.Set[suspect] // have sent wrong pieces, or have called lists false too often
	accusers *recent.Set[suspect] // have called a piece list false once
}

// A suspect is a node that may have lied about a blob.
type suspect struct {
	digest oci.Digest
	node   string
}

func newDistrust() *distrust {
	return &distrust{
		senders: recent.NewSet[suspect](distrustSenderFor), owners: recent.NewSet[suspect](distrustOwnerFor),
		accusers: recent.NewSet[suspect](distrustOwnerFor),
	}
}

// addOwner notes that a node which leads the blob's swarm has sent a wrong piece, or none for long.
func (d *distrust) addOwner(of oci.Digest, node string) { d.owners.Add(suspect{of, node}) }

// addAccuser notes that a node has called a piece list false. The node is avoided when the list was its own, or the second
// time.
func (d *distrust) addAccuser(of oci.Digest, node string, ownList bool) {
	s := suspect{of, node}
	if ownList || d.accusers.Has(s) {
		d.owners.Add(s)
	}
	d.accusers.Add(s)
}

// about returns the nodes that must be avoided for a blob.
func (d *distrust) about(of oci.Digest) []string {
	var nodes []string
	for _, s := range append(d.senders.Keys(), d.owners.Keys()...) {
		if s.digest == of {
			nodes = append(nodes, s.node)
		}
	}
	return nodes
}

// distrustSender avoids the node that has sent a false piece list from now on, and returns the FalseError that says so. node
// is "" when nobody has sent the list.
func (e *Engine) distrustSender(d oci.Digest, node string) error {
	e.counters.falseLists.Add(1)
	if node != "" {
		e.distrust.senders.Add(suspect{d, node})
	}
	return &tracker.FalseError{Node: node, Err: &oci.MismatchError{Digest: d, Piece: -1}}
}
