package exchange

import (
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/support/outbox"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/codec"
	"github.com/pullonce/pullonce/transfer/swarm"
)

// A Child represents an incoming Register stream.
type Child struct {
	// Replies queues messages for the child. It is closed when the exchange closes.
	Replies *outbox.Outbox[*transferpb.RegisterReply]

	x    *Exchange
	node *neighbour
}

// AddChild adds a registering node to the swarm as this node's child, and returns the neighbours that the child should
// connect to, best first. holders lists the other nodes in this zone that have the blob, in random order. The caller
// must call Child.Remove when done. Errors carry a gRPC status.
func (x *Exchange) AddChild(q *transferpb.RegisterRequest, holders []string) (_ *Child, neighbours []string, _ error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.closed {
		return nil, nil, status.Error(codes.Unavailable, "leaving")
	}

	n, err := x.neighbours.add(x.sender(q.GetNode()))
	if err != nil {
		return nil, nil, status.Error(codes.InvalidArgument, "request is missing the node's address")
	}

	if x.fetcher.Complete() && x.uploads.roster != nil && x.uploads.roster.Waiting() == 0 {
		x.uploads.roster = nil // a new wave begins, and may need every piece to be scattered again
	}

	roster := x.uploads.ensureRoster()
	if len(n.registrations) > 0 && q.GetNeighbours() == 0 {
		roster.Leave(n.handle) // the node started over, so reset its neighbours and pieces
	}

	c := &Child{Replies: outbox.New[*transferpb.RegisterReply](), x: x, node: n}
	n.registrations = append(n.registrations, c.Replies)

	// Do not scatter to a node with a download limit. It enforces the limit by pacing its requests, so unrequested
	// pieces would bypass the limit.
	takesScatters := x.neighbours.isSameZone(n) && q.GetDownloadLimit() == 0
	// A delegated node has no piece list yet, but it contacts the neighbours from its redirect as soon as it gets one.
	isFetchingElsewhere := (q.GetList() != nil || q.GetDelegated()) && q.GetNeighbours() > 0
	if isFetchingElsewhere && x.fetcher.Bitmap().Full() {
		takesScatters = false // the node may already be requesting these pieces from other holders
	}

	have := piecesOf(q, x.List)
	if x.isImpaired(n.node.ID) {
		takesScatters = false
		have = nil // an impaired node is an unreliable source of pieces
	}

	want := neighboursToOffer(q, x.List)
	neighbours = x.neighbours.ids(roster.Join(n.handle, false, have, want))
	if takesScatters {
		x.uploads.addReceiver(n.handle, max(len(holders), int(q.GetOtherHolders())))
	}

	// If there is a holder for every waiting node, put holders first. Otherwise this node would supply every wave.
	if x.fetcher.Complete() && x.neighbours.isSameZone(n) && len(holders) >= roster.Waiting() {
		neighbours = slices.Concat(holders[:min(len(holders), want)], neighbours)
	}
	return c, neighbours, nil
}

func neighboursToOffer(q *transferpb.RegisterRequest, list *piece.List) int {
	return max(minNeighbours, swarm.NeighboursFor(list.Count())-int(q.GetNeighbours()))
}

// piecesOf returns the pieces that a registering node has. It returns nil if q is malformed or uses a different piece
// list.
func piecesOf(q *transferpb.RegisterRequest, want *piece.List) *piece.Bitmap {
	list, err := codec.DecodeList(q.GetList())
	if err != nil || list.ID() != want.ID() {
		return nil
	}
	have, err := piece.BitmapFromBytes(list.Count(), q.GetHave())
	if err != nil {
		return nil
	}
	return have
}

// Remove closes Replies and unregisters the node if this was its last stream.
func (c *Child) Remove() {
	x, n := c.x, c.node
	c.Replies.Close()

	x.mu.Lock()
	defer x.mu.Unlock()
	n.registrations = slices.DeleteFunc(n.registrations, func(o *outbox.Outbox[*transferpb.RegisterReply]) bool {
		return o == c.Replies
	})
	if len(n.registrations) == 0 {
		x.uploads.roster.Leave(n.handle)
		delete(x.uploads.receivers, n.handle)
	}

	x.Notify()
}

// HandleReport handles a follow-up message from the child. It offers more neighbours on request, and records the child
// as a holder once it has the whole blob.
func (c *Child) HandleReport(q *transferpb.RegisterRequest) {
	x, n := c.x, c.node
	x.mu.Lock()
	defer x.mu.Unlock()
	if q.GetMore() {
		more := x.uploads.roster.More(n.handle, neighboursToOffer(q, x.List))
		c.Replies.Put(&transferpb.RegisterReply{Neighbours: x.neighbours.ids(more)})
	}

	if q.GetComplete() {
		delete(x.uploads.receivers, n.handle)
		x.uploads.roster.Join(n.handle, false, piece.FullBitmap(x.List.Count()), 0)
	}
	x.Notify()
}
