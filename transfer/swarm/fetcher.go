package swarm

import (
	"math/bits"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

// A PeerInfo describes a neighbour.
type PeerInfo struct {
	// OtherZone marks a peer in another zone. When peers have the same load, the Fetcher prefers one in the local zone.
	// It never sends duplicate requests to other zones.
	OtherZone bool
	// Seeding marks a peer that is still distributing the first copy of its pieces. The Fetcher requests pieces from it
	// only after waiting Config.SeederDelay for other neighbours.
	Seeding bool
}

// A Request asks a peer for one piece.
type Request struct {
	Peer  Peer
	Piece int
	// Duplicate indicates that the piece is already in flight from another peer.
	Duplicate bool
	// LastResort indicates that no other neighbour can supply the piece. A seeding peer serves such a request even if
	// it has already sent the piece to another node.
	LastResort bool
}

// Urgent reports whether the request may use the peer's reserved upload slot. See Uploads.Admit.
func (r Request) Urgent() bool { return r.Duplicate || r.LastResort }

// A Reason describes why a request failed.
type Reason uint8

// Reasons passed to Fetcher.Failed.
const (
	Broken   Reason = iota // the connection or the peer reported an error
	Mismatch               // the bytes did not match the piece list; the peer gets no more requests
	Gone                   // the peer does not have the piece any more
)

// A Fetcher decides which pieces a node requests and from which neighbours.
type Fetcher struct {
	cfg Config
	rng *rand.Rand

	has         *piece.Bitmap // pieces that this node has
	known       int           // pieces below this index can be verified and requested
	wanted      span          // pieces that the local client is waiting for
	wantedSince time.Duration // when the client started waiting for wanted.from
	order       *order        // requestable pieces, by rarity

	// Each neighbour occupies a slot. Sets of neighbours are bitmasks indexed by slot.
	slots         [MaxNeighbours]neighbour
	slotOf        map[Peer]int8
	present       uint64   // slots in use
	seeding       uint64   // neighbours with PeerInfo.Seeding set
	degraded      uint64   // neighbours that are known to be slow
	whole         uint64   // neighbours that had every piece when they joined
	slow          uint64   // neighbours that leave this node's link idle; see SetSlow
	stalled       uint64   // neighbours that have sent nothing since MarkStalled
	uninteresting uint64   // neighbours with no requestable pieces
	holders       []uint64 // neighbours that have each piece
	blocked       map[Peer]struct{}

	pending     pending
	pieceTime   estimate      // time from request to arrival
	idleSince   time.Duration // when the Fetcher ran out of pieces to request; equals never if not idle
	lastArrival time.Duration
	slack       time.Duration // see SetSlack
	search      search
	haves       haveQueue
	requests    []Request // result of Next
	cancel      []Request // result of Cancels
}

// A span is the half-open range of pieces [from, to).
type span struct{ from, to int }

func (s span) has(i int) bool { return i >= s.from && i < s.to }

const never = time.Duration(1<<63 - 1)

// NewFetcher returns a Fetcher that starts with a copy of has, which may be nil. It requests nothing until SetKnown is
// called. NewFetcher panics if cfg is invalid.
func NewFetcher(cfg Config, has *piece.Bitmap, rng *rand.Rand) *Fetcher {
	if err := cfg.Validate(); err != nil {
		panic(err)
	}

	f := &Fetcher{
		cfg:         cfg,
		rng:         rng,
		holders:     make([]uint64, cfg.Pieces),
		pending:     pending{perPiece: make([]uint8, cfg.Pieces)},
		order:       newOrder(cfg.Pieces),
		slotOf:      map[Peer]int8{},
		blocked:     map[Peer]struct{}{},
		haves:       haveQueue{due: never},
		idleSince:   never,
		wantedSince: never,
	}

	if has == nil {
		f.has = piece.NewBitmap(cfg.Pieces)
	} else {
		f.has = has.Clone()
	}

	return f
}

// SetKnown records that pieces below n can be verified, which makes them eligible for requests. Decreasing n has no
// effect.
func (f *Fetcher) SetKnown(n int) {
	n = min(n, f.cfg.Pieces)
	for i := f.known; i < n; i++ {
		f.known = i + 1
		f.updateOrder(int32(i))
	}
}

// SetWanted records that the local client is waiting for the pieces [from, to). These pieces are requested first and in
// order. An empty range means that the client is not waiting.
func (f *Fetcher) SetWanted(from, to int) {
	if from != f.wanted.from {
		f.wantedSince = never // restart the wait at the next call to Next
	}
	f.wanted = span{max(from, 0), min(to, f.cfg.Pieces)}
}

// SetSlack extends all piece timeouts by slack. It is used under CPU contention, when the duplicate requests triggered
// by timeouts would only add load.
func (f *Fetcher) SetSlack(slack time.Duration) { f.slack = slack }

// Has reports whether the node has piece i.
func (f *Fetcher) Has(i int) bool { return f.has.Has(i) }

// Count returns the number of pieces that the node has.
func (f *Fetcher) Count() int { return f.has.Count() }

// Complete reports whether the node has all pieces.
func (f *Fetcher) Complete() bool { return f.has.Full() }

// Bitmap returns a copy of the node's piece set, for sending to new peers.
func (f *Fetcher) Bitmap() *piece.Bitmap { return f.has.Clone() }

// Outstanding returns the number of pieces in flight that are not overdue.
func (f *Fetcher) Outstanding() int { return len(f.pending.all) - f.pending.overdue }

// HasCandidates reports whether a neighbour has a verifiable piece that is neither stored nor in flight.
func (f *Fetcher) HasCandidates() bool { return f.order.count > 0 }

// Expect records that a piece will arrive without a request, from a peer's Seeder or from the upstream. The piece is
// not requested unless it becomes overdue. Expect returns false if the piece is already stored or in flight. The index
// must be in range.
func (f *Fetcher) Expect(piece int, now time.Duration) bool {
	if f.has.Has(piece) || f.pending.perPiece[piece] > 0 {
		return false
	}
	f.addPending(pendingPiece{piece: int32(piece), slot: notRequested, sent: now, touched: now})
	return true
}

// Unexpect undoes Expect for a piece that will not arrive. It does nothing for other pieces.
func (f *Fetcher) Unexpect(piece int) {
	if i := f.pending.find(piece, notRequested); i >= 0 {
		f.removePending(i)
	}
}

// Stored records that the node has stored a verified piece without requesting it from a neighbour. The piece may come
// from a peer's Seeder, the upstream or the disk. Pending requests for it are added to Cancels. Stored returns false if
// the node already had the piece.
func (f *Fetcher) Stored(piece int, now time.Duration) bool {
	return f.store(int32(piece), notRequested, now)
}

// Received records that a piece requested from p has been verified and stored. Any other requests for the piece are
// added to Cancels. Received returns false if the node already had the piece.
func (f *Fetcher) Received(p Peer, piece int, now time.Duration) bool {
	s, ok := f.slotOf[p]
	if !ok {
		s = notRequested
	}
	return f.store(int32(piece), s, now)
}

// Drop records that the node no longer has a piece, for example because of a disk error, so that the piece is requested
// again. It does nothing if the node does not have the piece.
func (f *Fetcher) Drop(piece int) {
	if f.has.Clear(piece) {
		f.updateOrder(int32(piece))
	}
}

// store marks a piece as present and queues its announcement. slot identifies the neighbour that sent the piece;
// requests to other neighbours for it are added to Cancels. store returns false if the node already had the piece.
func (f *Fetcher) store(piece int32, slot int8, now time.Duration) bool {
	for i, pd := range slices.Backward(f.pending.all) {
		if pd.piece != piece {
			continue
		}

		if pd.slot != slot && pd.slot != notRequested {
			f.cancelPending(i)
		} else {
			f.removePending(i)
		}
		f.recordTime(pd, slot, now)
	}

	if !f.has.Set(int(piece)) {
		return false
	}

	f.lastArrival = now
	f.updateOrder(piece)
	f.announce(piece, now)
	return true
}

// updateOrder adds, moves or removes piece p in f.order. It must be called whenever the piece's state changes.
func (f *Fetcher) updateOrder(p int32) {
	i := int(p)
	requestable := i < f.known && f.pending.perPiece[p] == 0 && f.holders[p] != 0 && !f.has.Has(i)
	switch {
	case requestable && f.order.has(p):
		f.order.move(p, bits.OnesCount64(f.holders[p]))
	case requestable:
		f.order.add(p, bits.OnesCount64(f.holders[p]))
		f.uninteresting &^= f.holders[p]
	case f.order.has(p):
		f.order.remove(p)
	}
}
