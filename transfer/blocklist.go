package transfer

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/recent"
	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	// avoidSenderFor is how long a node that has sent a false piece list, or another blob, is avoided for that blob.
	avoidSenderFor = 10 * time.Minute
	// avoidOwnerFor is how long an owner is avoided for a blob that it could not deliver. The cause may be its upstream or its
	// disk, so this is only long enough for another node to take over.
	avoidOwnerFor = 10 * time.Second
)

// A blocklist remembers which nodes this one does not register with for which blob.
type blocklist struct {
	senders, owners *recent.Set[suspect]
}

// A suspect is a node that has failed with one blob.
type suspect struct {
	digest oci.Digest
	node   string
}

func newBlocklist() *blocklist {
	return &blocklist{senders: recent.NewSet[suspect](avoidSenderFor), owners: recent.NewSet[suspect](avoidOwnerFor)}
}

func (b *blocklist) addOwner(of oci.Digest, node string) { b.owners.Add(suspect{of, node}) }

// about returns the nodes that this node avoids for the blob of.
func (b *blocklist) about(of oci.Digest) []string {
	var nodes []string
	for _, s := range append(b.senders.Keys(), b.owners.Keys()...) {
		if s.digest == of {
			nodes = append(nodes, s.node)
		}
	}
	return nodes
}

// blameSender avoids the node that has sent a false piece list from now on, and returns the FalseError that says so. node is ""
// when nobody has sent the list.
func (e *Engine) blameSender(d oci.Digest, node string) error {
	e.counters.falseLists.Add(1)
	if node != "" {
		e.blocklist.senders.Add(suspect{d, node})
	}
	return &tracker.FalseError{Node: node, Err: &oci.MismatchError{Digest: d, Piece: -1}}
}
