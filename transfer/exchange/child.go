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

// A Child is one open Register stream of another node to this one.
type Child struct {
	// Replies holds the messages for that node. It is closed when the exchange is.
	Replies *outbox.Outbox[*transferpb.RegisterReply]

	x    *Exchange
	node *neighbour
}

// AddChild adds the sender of q to the swarm, and returns the neighbours that it should connect to. The caller calls
// Child.Remove. An error has a gRPC status.
// otherHolders is how many further holders the sender can use.
func (x *Exchange) AddChild(q *transferpb.RegisterRequest, otherHolders int) (_ *Child, neighbours []string, _ error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.closed {
		return nil, nil, status.Error(codes.Unavailable, "leaving")
	}
	n, err := x.neighbours.add(x.sender(q.GetNode()))
	if err != nil {
		return nil, nil, status.Error(codes.InvalidArgument, "request is missing the node's address")
	}
	register := x.uploads.openRegister()
	if len(n.registrations) > 0 && q.GetNeighbours() == 0 {
		register.Leave(n.handle) // it has started again, and needs its earlier neighbours and pieces once more
	}
	c := &Child{Replies: outbox.New[*transferpb.RegisterReply](), x: x, node: n}
	n.registrations = append(n.registrations, c.Replies)
	// A node with a download limit gets no scatters, because only requests let it choose when bytes arrive.
	takesScatters := x.neighbours.isNear(n) && q.GetDownloadLimit() == 0
	isFetchingElsewhere := q.GetList() != nil && q.GetNeighbours() > 0
	if isFetchingElsewhere && x.fetcher.Bitmap().Full() {
		takesScatters = false // a further holder would send the pieces that it is requesting from others
	}
	have := piecesOf(q, x.List)
	if x.isImpaired(n.node.ID) {
		takesScatters, have = false, nil // others need its pieces from here
	}
	introduced := register.Join(n.handle, false, have, neighboursToOffer(q, x.List))
	if takesScatters {
		x.uploads.addReceiver(n.handle, otherHolders)
	}
	return c, x.neighbours.ids(introduced), nil
}

// neighboursToOffer returns how many more neighbours the sender of q gets.
func neighboursToOffer(q *transferpb.RegisterRequest, list *piece.List) int {
	return max(minNeighbours, swarm.NeighboursFor(list.Count())-int(q.GetNeighbours()))
}

// piecesOf returns the pieces that a registering node has, or nil when they belong to another piece list than want or
// are malformed.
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

// Remove closes Replies, and removes the node from the register with its last stream.
func (c *Child) Remove() {
	x, n := c.x, c.node
	c.Replies.Close()
	x.mu.Lock()
	defer x.mu.Unlock()
	n.registrations = slices.DeleteFunc(n.registrations, func(o *outbox.Outbox[*transferpb.RegisterReply]) bool {
		return o == c.Replies
	})
	if len(n.registrations) == 0 {
		x.uploads.register.Leave(n.handle)
		delete(x.uploads.receivers, n.handle)
	}
	x.Notify()
}

// NoteReport processes a later request of the node. It gets more neighbours if it needs them, and is recorded as a
// holder if it has the whole blob.
func (c *Child) NoteReport(q *transferpb.RegisterRequest) {
	x, n := c.x, c.node
	x.mu.Lock()
	defer x.mu.Unlock()
	if q.GetMore() {
		more := x.uploads.register.More(n.handle, neighboursToOffer(q, x.List))
		c.Replies.Put(&transferpb.RegisterReply{Neighbours: x.neighbours.ids(more)})
	}
	if q.GetComplete() {
		delete(x.uploads.receivers, n.handle)
		x.uploads.register.Join(n.handle, false, piece.FullBitmap(x.List.Count()), 0)
	}
	x.Notify()
}
