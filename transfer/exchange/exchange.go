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
	// MaxNeighbours is the maximum number of neighbours offered to a registering node.
	MaxNeighbours = 24
	minNeighbours = 3 // minimum to offer, even if the node already has enough
)

// An Exchange transfers a blob's pieces between this node and its neighbours, as scheduled by package swarm. It is tied
// to one piece list; replacing the list requires a new Exchange.
type Exchange struct {
	// Each component depends only on the components above it.
	*pieceTable
	neighbours *neighbourTable
	slots      *uploadSlots
	uploads    *uploader   // sends pieces (Piece and Scatter RPCs)
	downloads  *downloader // receives pieces (Piece and Scatter RPCs)
	streams    *announcer  // handles the Exchange RPC

	cancel     context.CancelFunc
	peerPieces *piece.Bitmap // pieces that peers are expected to send; see SetPeerPieces. May be nil
	checked    time.Duration // time of the last check for impaired neighbours
}

// A Role describes a node's responsibilities in a swarm.
type Role struct {
	Root    bool // downloads from the upstream for the swarm, or has the whole blob
	Gateway bool // fetches the blob from another zone on behalf of its own zone
	Passive bool // requests no pieces, because the blob is not needed locally
}

// hasOwnPieces reports whether this node is the source of new pieces for its swarm or zone.
func (r Role) hasOwnPieces() bool { return r.Root || r.Gateway }

// An Observer receives the events of an exchange. It is called with the exchange's lock held and must not call back
// into the exchange.
type Observer interface {
	BlobComplete()                                             // this node has all pieces
	NeedsNeighbours()                                          // neighbours are too few or are not sending
	ReceivedCorruptPiece(list *piece.List, i int, node string) // piece i from node failed verification
}

// A Store holds a blob's pieces on this node. Its methods take the piece list because the list can be replaced.
type Store interface {
	// ReadPiece returns piece i in a buffer from Deps.Buffers.
	ReadPiece(ctx context.Context, list *piece.List, i int) (*[]byte, error)
	// OpenPiece returns a file positioned at piece i, or nil if the piece is only available through ReadPiece. The
	// caller must close the file.
	OpenPiece(list *piece.List, i int) *os.File
	// WritePiece stores the verified piece i, whose bytes are in parts.
	WritePiece(list *piece.List, i int, parts ...[]byte) error
	// Lacks reports whether WritePiece would add piece i.
	Lacks(list *piece.List, i int) bool
	// IsWhole reports whether the pieces are read from a committed blob rather than a partial one. If so, individual
	// pieces cannot be dropped.
	IsWhole() bool
}

// ErrListReplaced is returned by a Store whose piece list has been replaced. The reader must start over.
var ErrListReplaced = oci.FarmError("the farm restarted the download")

// A Blob describes the blob that an exchange transfers.
type Blob struct {
	List     *piece.List
	Have     *piece.Bitmap // the pieces in Store
	Store    Store
	Observer Observer
}

// New returns an exchange for blob. The exchange reports progress to the meter in ctx. Call Run to start it and Close
// to stop it.
func New(ctx context.Context, shared *Resources, blob Blob, r Role, log *slog.Logger) *Exchange {
	list := blob.List
	have := blob.Have
	o := blob.Observer

	cfg := swarm.Default(list.Count())
	cfg.Outstanding = shared.cfg.Outstanding
	r.Root = r.Root || have.Full()

	ctx, cancel := context.WithCancel(ctx)
	t := &pieceTable{
		Resources: shared,
		List:      list,
		store:     blob.Store,
		log:       log,
		ctx:       ctx,
		changed:   make(chan struct{}, 1),
		fetcher:   swarm.NewFetcher(cfg, have, newRand()),
		role:      r,
	}
	t.fetcher.Begin(t.now())
	t.fetcher.SetKnown(list.Known())

	neighbours := newNeighbourTable(shared)
	slots := &uploadSlots{Resources: shared, freed: t.changed, shares: swarm.NewUploads(shared.cfg.UploadSlots)}
	uploads := &uploader{
		pieceTable: t,
		neighbours: neighbours,
		slots:      slots,
		scatters:   make(map[swarm.Scatter]openScatter),
		pipeline:   newPipeline(minScatters, shared.sending.limit, list.PieceSize()),
	}

	return &Exchange{
		pieceTable: t,
		neighbours: neighbours,
		slots:      slots,
		uploads:    uploads,
		cancel:     cancel,
		downloads: &downloader{
			pieceTable: t,
			neighbours: neighbours,
			uploads:    uploads,
			observer:   o,
			requests:   make(map[swarm.Request]openRequest),
			pipeline:   newPipeline(cfg.Outstanding, shared.cfg.Budget/2, list.PieceSize()),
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

// step runs one scheduling round and returns how long Run may wait before the next.
func (x *Exchange) step() time.Duration {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.closed {
		return math.MaxInt64
	}

	now := x.now()
	if now-x.checked >= timing.Tick {
		x.checked = now
		x.updateImpaired()
		slack := x.peers.CPUDelay() / 2
		x.fetcher.SetSlack(slack)
		x.uploads.setSlack(slack)
	}

	x.streams.findNeighbours(now)
	if x.downloads.markSlowNeighbours(now) {
		x.streams.useSpare()
	}
	wait := min(x.downloads.requestPieces(now), x.uploads.scatterPieces(now), x.streams.replaceUnreachable(now))
	if len(x.downloads.requests) > 0 {
		wait = min(wait, x.link.patience()/2) // data can trickle in for a long time without an event
	}
	x.streams.announcePieces(now)

	if at, ok := x.fetcher.NextWake(now); ok {
		wait = min(wait, at-now)
	}
	return max(wait, 200*time.Microsecond)
}

// updateImpaired tells the fetcher which neighbours to avoid because they are impaired, unresponsive or bypassed (see
// SetBypassed). The fetcher requests pieces from these neighbours only as a last resort, but does not cancel requests
// in flight.
//
// If this node is a root, it downloads a piece from the upstream when only these neighbours have it.
//
// The caller holds mu.
func (x *Exchange) updateImpaired() {
	for _, n := range x.neighbours.byHandle {
		x.neighbours.checkHealth(n, x.fetcher)
		if n.impaired {
			x.uploads.stopScattersTo(n) // an impaired node would be slow to forward the pieces
		}
	}
}

// SetRole changes this node's role. A node with the whole blob remains a root. A node that becomes a root or a gateway
// starts scattering its pieces to registered nodes.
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
		x.uploads.seedAll() // peers may have registered before this node became the root
	}
	x.Notify()
}

// StorePiece stores and announces a piece that did not come from a neighbour. The caller must have verified it.
func (x *Exchange) StorePiece(i int, data []byte) error {
	if err := x.store.WritePiece(x.List, i, data); err != nil {
		return err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.downloads.recordStored(i, selfHandle, false)
	return nil
}

// SendPiece serves the Piece RPC. The reply either contains the piece or has a busy or absent status.
func (x *Exchange) SendPiece(ctx context.Context, q *transferpb.PieceRequest) (*bulk.Message, error) {
	return x.uploads.sendPiece(ctx, q)
}

// ReceiveScatter serves the Scatter RPC by verifying and storing the piece in b. It accepts pieces only from neighbours
// and parents. isParent indicates that this node has registered with the sender.
func (x *Exchange) ReceiveScatter(
	ctx context.Context, b *bulk.Message, isParent bool,
) (*transferpb.ScatterReply, error) {
	return x.downloads.receiveScatter(ctx, b, isParent)
}

// Accept serves an Exchange stream until either side closes it. first is the peer's first message.
func (x *Exchange) Accept(stream transferpb.Transfer_ExchangeServer, first *transferpb.Haves) error {
	return x.streams.accept(stream, first)
}

// Done returns a channel that is closed when the exchange is closed or its context is done.
func (x *Exchange) Done() <-chan struct{} { return x.ctx.Done() }

// Connect opens an Exchange stream to each node in ids that is not already a neighbour. It does not block.
func (x *Exchange) Connect(ids []string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.streams.connect(ids)
}

// OfferNeighbours connects to the nodes offered by a parent. For a small blob, it may use only some of them.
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

// IsUsed reports whether a peer is receiving or waiting for a piece from this node.
func (x *Exchange) IsUsed() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.slots.isSending() || x.uploads.expectsRetry()
}

// Close cancels all requests and closes all streams. It is idempotent. Other methods remain safe to call but start no
// new work.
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
