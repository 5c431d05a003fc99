package exchange

import (
	"context"
	"log/slog"
	"math"
	"os"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/swarm"
)

const (
	// MaxNeighbours is how many neighbours a node gets at most when it registers.
	MaxNeighbours = 24
	minNeighbours = 3 // that a node gets even if it has enough
)

// An Exchange moves the pieces of one piece list between this node and its neighbours. It drives the scheduler of
// package swarm with a real clock and network. When a blob's piece list is replaced, so is its exchange.
type Exchange struct {
	// Each part uses only the parts above it.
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

// A Role says what a node does in a swarm besides the exchange of pieces.
type Role struct {
	Root    bool // it reads the upstream for the swarm, or has the whole blob
	Gateway bool // it fetches the blob for its zone from another zone
	Passive bool // nobody here wants the blob: no pieces are requested
}

// hasOwnPieces reports whether pieces enter the swarm or the zone through this node, so that others depend on it.
func (r Role) hasOwnPieces() bool { return r.Root || r.Gateway }

// An Observer receives the events of an exchange. It is called with the exchange's lock held and must not call back
// into the exchange.
type Observer interface {
	BlobComplete()                                           // this node has all pieces
	NeedsNeighbours()                                        // this node has too few, or gets nothing from them
	ReceivedWrongPiece(list *piece.List, i int, node string) // a node has sent bytes that are not piece i of list
}

// A Store holds the pieces of one blob on this node. Each call names its piece list, because that can be replaced.
type Store interface {
	// ReadPiece returns piece i in a buffer from Parts.Buffers.
	ReadPiece(ctx context.Context, list *piece.List, i int) (*[]byte, error)
	// OpenPiece returns a file at the start of piece i, which the caller closes, or nil if only ReadPiece can deliver
	// it.
	OpenPiece(list *piece.List, i int) *os.File
	// WritePiece stores the verified piece i, whose bytes are in parts.
	WritePiece(list *piece.List, i int, parts ...[]byte) error
	// Lacks reports whether WritePiece would add piece i.
	Lacks(list *piece.List, i int) bool
	// IsWhole reports whether the pieces are those of a whole blob, which cannot lose a single one.
	IsWhole() bool
}

// ErrOtherList is the error of a Store whose piece list has been replaced. A reader must start over.
var ErrOtherList = oci.FarmError("the farm restarted the download")

// A Blob is what an exchange works on.
type Blob struct {
	List     *piece.List
	Have     *piece.Bitmap // the pieces in Store
	Store    Store
	Observer Observer
}

// New returns the exchange for a blob's piece list. It reports progress to the meter in ctx. The caller starts Run, and
// ends it with Close.
func New(ctx context.Context, shared *Resources, blob Blob, r Role, log *slog.Logger) *Exchange {
	list, have, o := blob.List, blob.Have, blob.Observer
	cfg := swarm.Default(list.Count())
	cfg.Outstanding = shared.cfg.Outstanding
	r.Root = r.Root || have.Full()
	ctx, cancel := context.WithCancel(ctx)
	t := &pieceTable{
		Resources: shared, List: list, store: blob.Store, log: log, ctx: ctx, changed: make(chan struct{}, 1),
		fetcher: swarm.NewFetcher(cfg, have, newRand()), role: r,
	}
	t.fetcher.Begin(t.now())
	t.fetcher.SetKnown(list.Known())

	neighbours := newNeighbourTable(shared)
	slots := &uploadSlots{Resources: shared, freed: t.changed, shares: swarm.NewUploads(shared.cfg.UploadSlots)}
	uploads := &uploader{
		pieceTable: t, neighbours: neighbours, slots: slots, scatters: make(map[swarm.Scatter]openScatter),
		pipeline: newPipeline(minScatters, shared.sending.limit, list.PieceSize()),
	}
	return &Exchange{
		pieceTable: t, neighbours: neighbours, slots: slots, uploads: uploads, cancel: cancel,
		downloads: &downloader{
			pieceTable: t, neighbours: neighbours, uploads: uploads, observer: o,
			requests: make(map[swarm.Request]openRequest),
			pipeline: newPipeline(cfg.Outstanding, shared.cfg.Budget/2, list.PieceSize()),
		},
		streams: &announcer{pieceTable: t, neighbours: neighbours, slots: slots, uploads: uploads, observer: o},
	}
}

// Run requests, scatters and announces pieces until the exchange is closed.
func (x *Exchange) Run() {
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

// step does what package swarm has chosen, and returns how long Run may wait before the next step.
func (x *Exchange) step() time.Duration {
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
func (x *Exchange) noteImpaired() {
	for _, n := range x.neighbours.byHandle {
		x.neighbours.checkHealth(n, x.fetcher)
		if n.impaired {
			x.uploads.stopScattersTo(n) // it would pass the pieces on too late
		}
	}
}

// SetRole changes what this node does in the swarm. A node with the whole blob stays a source. A node that becomes a
// source or a gateway starts to scatter its pieces to the registered nodes.
func (x *Exchange) SetRole(r Role) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.role.Passive && !r.Passive {
		x.fetcher.Begin(x.now())
	}
	hadOwn := x.role.hasOwnPieces()
	x.role = r
	x.role.Root = r.Root || x.fetcher.Complete()
	if !hadOwn {
		x.uploads.seedAll() // nodes may have registered before this node took over from a lost owner
	}
	x.Notify()
}

// StorePiece writes piece i, which the caller has verified and which has come from no neighbour, and announces it.
func (x *Exchange) StorePiece(i int, data []byte) error {
	if err := x.store.WritePiece(x.List, i, data); err != nil {
		return err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.downloads.noteStored(i, selfHandle, false)
	return nil
}

// SendPiece serves a neighbour's call Piece. The status of the reply says whether it has the piece, this node is busy,
// or the piece is not here.
func (x *Exchange) SendPiece(ctx context.Context, q *transferpb.PieceRequest) (*bulk.Message, error) {
	return x.uploads.sendPiece(ctx, q)
}

// ReceiveScatter serves the call Scatter: it checks and stores the piece in b. isParent says that this node has
// registered with the sender; other senders must be neighbours.
func (x *Exchange) ReceiveScatter(
	ctx context.Context, b *bulk.Message, isParent bool,
) (*transferpb.ScatterReply, error) {
	return x.downloads.receiveScatter(ctx, b, isParent)
}

// Accept serves the call Exchange, until either side ends it. first is the caller's first message.
func (x *Exchange) Accept(stream transferpb.Transfer_ExchangeServer, first *transferpb.Haves) error {
	return x.streams.accept(stream, first)
}

// Done returns a channel that is closed when the exchange is closed, or its context ends.
func (x *Exchange) Done() <-chan struct{} { return x.ctx.Done() }

// Connect opens an Exchange stream to each of the members that is not a neighbour yet. It does not block.
func (x *Exchange) Connect(ids []string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.streams.connect(ids)
}

// OfferNeighbours connects to as many of the nodes that a parent has introduced as the blob needs.
func (x *Exchange) OfferNeighbours(offered []string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.streams.connect(x.streams.choose(offered))
}

// AddAddresses adds the addresses of all nodes with open streams to the set.
func (x *Exchange) AddAddresses(addresses map[string]bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, n := range x.neighbours.byHandle {
		if n.inUse() {
			addresses[n.node.PeerAddr] = true
		}
	}
}

// IsUsed reports whether another node gets or awaits a piece from this one.
func (x *Exchange) IsUsed() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.slots.isSending() || x.uploads.expectsRetry()
}

// Close cancels all requests and ends all streams. It may be called twice. The other methods may still be called, but
// start nothing.
func (x *Exchange) Close() {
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
