package transfer

import (
	"context"
	"log/slog"
	"math"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/cache/farm/timing"
	"github.com/pullonce/pullonce/internal/support/outbox"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/codec"
	"github.com/pullonce/pullonce/transfer/piece"
	"github.com/pullonce/pullonce/transfer/swarm"
)

// An exchange moves the pieces of one piece list between this node and its neighbours. It drives the scheduler of
// package swarm with a real clock and network. When a blob's piece list is replaced, so is its exchange.
//
// Each part uses only the parts above it in this list.
type exchange struct {
	*pieceTable
	neighbours *neighbourTable
	slots      *uploadSlots
	uploads    *uploader   // the calls Piece and Scatter, as the sender of the piece
	downloads  *downloader // the same calls, as its receiver
	streams    *announcer  // the call Exchange

	cancel    context.CancelFunc
	elsewhere *piece.Bitmap // pieces that live nodes had when this node took over from a lost owner; may be nil
	checked   time.Duration // when step has last looked for impaired neighbours
}

// A role says what a node does in a swarm besides the exchange of pieces.
type role struct {
	source  bool // it reads the upstream for the swarm, or has the whole blob
	gateway bool // it fetches the blob for its zone from another zone
	passive bool // nobody here wants the blob: no pieces are requested
}

// hasOwnPieces reports whether pieces enter the swarm or the zone through this node, so that others depend on it.
func (r role) hasOwnPieces() bool { return r.source || r.gateway }

// An observer receives the events of an exchange. It is called with the exchange's lock held and must not call back
// into the exchange.
type observer interface {
	blobComplete()                                           // this node has all pieces, and they lead to the digest
	needsNeighbours()                                        // this node has too few, or gets nothing from them
	receivedWrongPiece(list *piece.List, i int, node string) // a node has sent bytes that are not piece i of list
}

// newExchange returns the exchange for a piece list. have are the pieces that c has. The caller starts run, and ends it
// with close.
func newExchange(
	ctx context.Context, c *content, list *piece.List, have *piece.Bitmap, o observer, r role, log *slog.Logger,
) *exchange {
	cfg := swarm.Default(list.Count())
	cfg.Outstanding = c.r.cfg.Outstanding
	r.source = r.source || have.Full()
	ctx, cancel := context.WithCancel(ctx)
	t := &pieceTable{
		resources: c.r, list: list, content: c, log: log, ctx: ctx, changed: make(chan struct{}, 1),
		fetcher: swarm.NewFetcher(cfg, have, newRand()), role: r,
	}
	t.fetcher.Begin(t.now())
	t.fetcher.SetKnown(list.Known())

	neighbours := newNeighbourTable(c.r)
	slots := &uploadSlots{resources: c.r, freed: t.changed, shares: swarm.NewUploads(c.r.cfg.UploadSlots)}
	uploads := &uploader{
		pieceTable: t, neighbours: neighbours, slots: slots, scatters: make(map[swarm.Scatter]openScatter),
		pipeline: newPipeline(minScatters, c.r.sending.limit, list.PieceSize()),
	}
	return &exchange{
		pieceTable: t, neighbours: neighbours, slots: slots, uploads: uploads, cancel: cancel,
		downloads: &downloader{
			pieceTable: t, neighbours: neighbours, uploads: uploads, observer: o,
			requests: make(map[swarm.Request]openRequest),
			pipeline: newPipeline(cfg.Outstanding, c.r.cfg.Budget/2, list.PieceSize()),
		},
		streams: &announcer{pieceTable: t, neighbours: neighbours, slots: slots, uploads: uploads, observer: o},
	}
}

// run requests, scatters and announces pieces until the exchange is closed.
func (x *exchange) run() {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		timer.Reset(x.step())
		select {
		case <-x.ctx.Done():
			return
		case <-x.changed:
		case <-timer.C:
		}
	}
}

// step does what package swarm has chosen, and returns how long run may wait before the next step.
func (x *exchange) step() time.Duration {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.closed {
		return math.MaxInt64
	}
	now := x.now()
	if now-x.checked >= timing.Tick {
		x.checked = now
		x.noteImpaired()
		slack := x.peers.CPUDelay() / 2
		x.fetcher.SetSlack(slack)
		x.uploads.setSlack(slack)
	}
	x.streams.findNeighbours(now)
	wait := min(x.downloads.requestPieces(now), x.uploads.scatterPieces(now))
	x.streams.announcePieces(now)
	if at, ok := x.fetcher.NextWake(now); ok {
		wait = min(wait, at-now)
	}
	return max(wait, 200*time.Microsecond)
}

// noteImpaired tells package swarm which neighbours are impaired, lost or bypassed. They are the last choice for
// requests, and a source reads their pieces from the upstream. Requests in flight continue. The caller holds mu.
func (x *exchange) noteImpaired() {
	for _, n := range x.neighbours.byHandle {
		x.neighbours.checkHealth(n, x.fetcher)
		if n.impaired {
			x.uploads.stopScattersTo(n) // it would pass the pieces on too late
		}
	}
}

// setRole changes what this node does in the swarm. A node with the whole blob stays a source. A node that becomes a
// source or a gateway starts to scatter its pieces to the registered nodes.
func (x *exchange) setRole(r role) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.role.passive && !r.passive {
		x.fetcher.Begin(x.now())
	}
	hadOwn := x.role.hasOwnPieces()
	x.role = r
	x.role.source = r.source || x.fetcher.Complete()
	if !hadOwn {
		x.uploads.seedAll() // nodes may have registered before this node took over from a lost owner
	}
	x.notify()
}

// noteStored is downloader.noteStored for a caller that does not hold mu.
func (x *exchange) noteStored(i int, from swarm.Peer, requested bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.downloads.noteStored(i, from, requested)
}

// connect opens an Exchange stream to each of the members that is not a neighbour yet. It does not block.
func (x *exchange) connect(ids []string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.streams.connect(ids)
}

// offerNeighbours connects to as many of the nodes that a parent has introduced as the blob needs.
func (x *exchange) offerNeighbours(offered []string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.streams.connect(x.streams.choose(offered))
}

// addAddresses adds the addresses of all nodes with open streams to the set.
func (x *exchange) addAddresses(addresses map[string]bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, n := range x.neighbours.byHandle {
		if n.inUse() {
			addresses[n.node.PeerAddr] = true
		}
	}
}

// addRegistration adds a registering node to the swarm, with the outbox for replies to it. It returns the node's record
// and the neighbours that it should connect to.
func (x *exchange) addRegistration(
	q *transferpb.RegisterRequest, out *outbox.Outbox[*transferpb.RegisterReply],
) (*neighbour, []string, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.closed {
		return nil, nil, status.Error(codes.Unavailable, "leaving")
	}
	n, err := x.neighbours.add(x.sender(q.GetNode()))
	if err != nil {
		return nil, nil, status.Error(codes.InvalidArgument, "no address")
	}
	register := x.uploads.openRegister()
	if len(n.registrations) > 0 && q.GetNeighbours() == 0 {
		register.Leave(n.handle) // it has started again, and needs its earlier neighbours and pieces once more
	}
	n.registrations = append(n.registrations, out)
	// A node with a download limit gets no scatters, because only requests let it choose when bytes arrive.
	takesScatters := x.neighbours.isNear(n) && q.GetDownloadLimit() == 0
	have := piecesOf(q, x.list)
	if x.isImpaired(n.node.ID) {
		takesScatters, have = false, nil // others need its pieces from here
	}
	return n, x.neighbours.ids(register.Join(n.handle, takesScatters, have, neighboursToOffer(q, x.list))), nil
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

// removeRegistration removes a stream of a registered node, and the node from the register with its last stream.
func (x *exchange) removeRegistration(n *neighbour, out *outbox.Outbox[*transferpb.RegisterReply]) {
	out.Close()
	x.mu.Lock()
	defer x.mu.Unlock()
	n.registrations = slices.DeleteFunc(n.registrations, func(o *outbox.Outbox[*transferpb.RegisterReply]) bool {
		return o == out
	})
	if len(n.registrations) == 0 {
		x.uploads.register.Leave(n.handle)
	}
	x.notify()
}

// noteReport processes a later request of a registered node. A node that needs more neighbours gets them through out. A
// node that has the whole blob is recorded as a holder.
func (x *exchange) noteReport(n *neighbour, out *outbox.Outbox[*transferpb.RegisterReply], q *transferpb.RegisterRequest) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if q.GetMore() {
		more := x.uploads.register.More(n.handle, neighboursToOffer(q, x.list))
		out.Put(&transferpb.RegisterReply{Neighbours: x.neighbours.ids(more)})
	}
	if q.GetComplete() {
		x.uploads.register.Join(n.handle, false, piece.FullBitmap(x.list.Count()), 0)
	}
	x.notify()
}

// isUsed reports whether another node gets or awaits a piece from this one.
func (x *exchange) isUsed() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.slots.isSending() || x.uploads.expectsRetry()
}

// close cancels all requests and ends all streams. It may be called twice. The other methods may still be called, but
// start nothing.
func (x *exchange) close() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.closed = true
	x.cancel()
	for _, n := range x.neighbours.byHandle {
		for _, o := range n.registrations {
			o.Close()
		}
	}
}
