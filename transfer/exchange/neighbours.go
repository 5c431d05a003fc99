package exchange

import (
	"sync/atomic"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/support/outbox"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/swarm"
)

// selfHandle identifies this node to the scheduler in every swarm.
const selfHandle swarm.Peer = 0

// A neighbour is another node in the swarm. The pieceTable's lock guards all fields but conn, handle and node.ID.
type neighbour struct {
	node          member.Member
	handle        swarm.Peer
	conn          atomic.Pointer[peers.Conn]                  // use boundConn for RPCs, to verify the peer's identity
	exchanges     []*outbox.Outbox[*transferpb.Haves]         // open Exchange streams
	registrations []*outbox.Outbox[*transferpb.RegisterReply] // open Register streams to this node
	dialing       bool                                        // an outgoing Exchange stream is opening or open
	// standby holds the pieces available from a neighbour in another zone. They are requested only if pieces stop
	// arriving from this zone. standby is nil if the neighbour is in this zone or this node is a gateway.
	standby         *piece.Bitmap
	impaired        bool // marked as impaired in gossip, or bypassed
	sentCorruptLast bool // its copy of the last piece failed verification
}

// boundConn returns a connection that verifies the neighbour's ID. The neighbour's address comes from other nodes and
// may be wrong. Without the check, a corrupt piece could be blamed on the wrong node.
func (n *neighbour) boundConn() grpc.ClientConnInterface {
	return peerid.Bind(n.conn.Load(), n.node.ID)
}

func (n *neighbour) inUse() bool {
	return len(n.exchanges) > 0 || len(n.registrations) > 0 || n.dialing
}

// isActive reports whether data was recently received from the node.
func (n *neighbour) isActive() bool { return n.conn.Load().IdleTime() < 2*timing.Tick }

// A neighbourTable holds every node that an exchange has seen, including nodes that have left. It is guarded by
// pieceTable.mu.
type neighbourTable struct {
	*Resources
	byID     map[string]*neighbour
	byHandle map[swarm.Peer]*neighbour
	bypassed string // ID of a slow node to treat as impaired; see Exchange.SetBypassed
}

func newNeighbourTable(r *Resources) *neighbourTable {
	return &neighbourTable{Resources: r, byID: make(map[string]*neighbour), byHandle: make(map[swarm.Peer]*neighbour)}
}

// add returns the neighbour for m, creating it if necessary. If the neighbour has no open Exchange streams, add also
// refreshes its address and connection. It does not dial.
func (t *neighbourTable) add(m member.Member) (*neighbour, error) {
	n := t.byID[m.ID]
	if n != nil && len(n.exchanges) > 0 {
		return n, nil
	}

	c, err := t.peers.Conn(m.PeerAddr) // a previous connection may have been closed while idle
	if err != nil {
		return nil, err
	}

	if n == nil {
		n = &neighbour{node: m, handle: selfHandle + 1 + swarm.Peer(len(t.byID))}
		t.byID[m.ID] = n
		t.byHandle[n.handle] = n
	}

	n.node.PeerAddr = m.PeerAddr
	n.node.Zone = m.Zone
	n.conn.Store(c)
	return n, nil
}

func (t *neighbourTable) isSameZone(n *neighbour) bool { return n.node.Zone == t.cfg.Self.Zone }

// checkHealth updates n.impaired, and tells f whether to avoid the node.
func (t *neighbourTable) checkHealth(n *neighbour, f *swarm.Fetcher) {
	id := n.node.ID
	n.impaired = id == t.bypassed || t.isImpaired(id)
	f.SetDegraded(n.handle, n.impaired || t.peers.StatusOf(id) != peers.Responsive)
	f.SetSlow(n.handle, t.slowNeighbours.Has(id))
}

// registered returns the number of open Register streams to this node.
func (t *neighbourTable) registered() int {
	n := 0
	for _, m := range t.byHandle {
		n += len(m.registrations)
	}
	return n
}

// connecting returns how many Exchange streams are being opened.
func (t *neighbourTable) connecting() (count int) {
	for _, n := range t.byHandle {
		if n.dialing && len(n.exchanges) == 0 {
			count++
		}
	}
	return count
}

func (t *neighbourTable) ids(handles []swarm.Peer) []string {
	var out []string
	for _, h := range handles {
		if h == selfHandle {
			out = append(out, t.cfg.Self.ID)
		} else {
			out = append(out, t.byHandle[h].node.ID)
		}
	}
	return out
}

// useStandby allows f to request pieces from neighbours in other zones.
func (t *neighbourTable) useStandby(f *swarm.Fetcher) {
	for _, n := range t.byHandle {
		if n.standby != nil && len(n.exchanges) > 0 {
			f.AddPeer(n.handle, swarm.PeerInfo{OtherZone: !t.isSameZone(n)}, n.standby)
			n.standby = nil
		}
	}
}
