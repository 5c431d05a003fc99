package swarm

import (
	"math/bits"
	"math/rand/v2"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

// A PeerInfo describes a neighbour.
type PeerInfo struct {
	// OtherZone marks a peer in another zone. It loses ties against other peers, and never gets a duplicate request.
	OtherZone bool
	// Seeding marks a peer that has not yet sent each of its pieces once. It is used only after waiting
	// Config.SeederDelay for other neighbours.
	Seeding bool
}

// A Request is a request to a peer for one piece.
type Request struct {
	Peer  Peer
	Piece int
	// Duplicate indicates that the piece is already in flight from another peer.
	Duplicate bool
	// LastResort indicates that no other neighbour can supply the piece. A seeding peer serves such requests even
	// though it normally prioritizes unsent pieces.
	LastResort bool
}

// Urgent reports whether the request may take a peer's last upload slot, which Uploads reserves.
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
	wanted      span          // pieces that the local client waits for
	wantedSince time.Duration // when the client started waiting for wanted.from
	order       *order        // requestable pieces, by rarity

	// Each neighbour occupies a slot. Sets of neighbours are bitmasks indexed by slot.
	slots         [MaxNeighbours]neighbour
	slotOf        map[Peer]int8
	present       uint64   // slots in use
	seeding       uint64   // neighbours with PeerInfo.Seeding set
	impaired      uint64   // neighbours that are known to be slow
	stalled       uint64   // neighbours that have sent nothing since MarkStalled
	uninteresting uint64   // neighbours with no requestable pieces
	holders       []uint64 // neighbours that have each piece
	blocked       map[Peer]struct{}

	pending     pending
	pieceTime   estimate      // time from request to arrival
	idleSince   time.Duration // when the fetcher ran out of pieces to request despite spare capacity, or never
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
		cfg: cfg, rng: rng,
		holders: make([]uint64, cfg.Pieces), pending: pending{perPiece: make([]uint8, cfg.Pieces)},
		order: newOrder(cfg.Pieces), slotOf: map[Peer]int8{}, blocked: map[Peer]struct{}{},
		haves: haveQueue{due: never}, idleSince: never, wantedSince: never,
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

// SetWanted records that the local client is waiting for the pieces in [from, to), which are then requested first and
// in order. If only a seeding peer has the first piece, it is requested from that peer after Config.SeederDelay. An
// empty range means that the client is not waiting.
func (f *Fetcher) SetWanted(from, to int) {
	if from != f.wanted.from {
		f.wantedSince = never // Next sets it
	}
	f.wanted = span{max(from, 0), min(to, f.cfg.Pieces)}
}

// SetSlack extends all piece timeouts by slack. It is used under CPU contention, when duplicate requests would only add
// load.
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

// Expect records that a piece will arrive unrequested, from a scatter or the upstream. The index must be in range. The
// piece counts as outstanding and is not requested until it is overdue. If it is already stored or in flight, Expect
// does nothing and returns false.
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

// Stored records that the node has a new, verified piece that it did not request: it was scattered, or
// came from the upstream or the disk. It returns false when the node had the piece already.
// Requests for the piece are added to Cancels.
func (f *Fetcher) Stored(piece int, now time.Duration) bool {
	return f.store(int32(piece), notRequested, now)
}

// Received records that a piece requested from p has been verified and stored, and adds other requests for it to
// Cancels. It returns false if the node already had the piece.
func (f *Fetcher) Received(p Peer, piece int, now time.Duration) bool {
	s, ok := f.slotOf[p]
	if !ok {
		s = notRequested
	}
	return f.store(int32(piece), s, now)
}

// Drop records that the node has lost a piece, for example to a bad disk. The piece is requested
// again. It does nothing when the node does not have the piece.
func (f *Fetcher) Drop(piece int) {
	if f.has.Clear(piece) {
		f.updateOrder(int32(piece))
	}
}

// store marks a piece from the neighbour in slot as present and queues its announcement. It removes all pending
// requests for the piece, adding requests to other neighbours to Cancels. It returns false if the node already had the
// piece.
func (f *Fetcher) store(piece int32, slot int8, now time.Duration) bool {
	for i := len(f.pending.all) - 1; i >= 0; i-- {
		pd := f.pending.all[i]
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

// updateOrder adds, moves or removes piece p in f.order, and must be called whenever the piece's state changes. Adding
// p also removes its holders from f.useless.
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
