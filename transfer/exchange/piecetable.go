package exchange

import (
	"context"
	"log/slog"
	"sync"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/transfer/swarm"
)

// A pieceTable knows which pieces of one list this node has, and which its neighbours have. All parts of an exchange
// share it, and its lock also guards their state, so that the arrival of a piece takes only one lock.
type pieceTable struct {
	*Resources
	List    *piece.List
	store   Store
	log     *slog.Logger
	ctx     context.Context //nolint:containedctx // of all requests and streams; it ends when the exchange is closed
	changed chan struct{}   // has a value when the exchange must look for work

	mu      sync.Mutex
	fetcher *swarm.Fetcher
	role    Role
	closed  bool
}

// Notify makes the exchange take a step. It never blocks.
func (t *pieceTable) Notify() { chans.Notify(t.changed) }

// meter returns the meter of the blob's progress on this node.
func (t *pieceTable) meter() *progress.Meter { return progress.From(t.ctx) }

// AddMidstates adds midstates that another node has sent to the piece list, so that more pieces can be checked. first
// is the number of pieces before the first state.
func (t *pieceTable) AddMidstates(first int, states []byte) error {
	if len(states) == 0 {
		return nil
	}
	if err := t.List.Extend(first, states); err != nil {
		return err
	}
	t.ListGrew()
	return nil
}

// ListGrew tells package swarm that more pieces can be checked now.
func (t *pieceTable) ListGrew() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.fetcher.SetKnown(t.List.Known())
	t.Notify()
}

// wantedAhead is how many pieces from the client's position on are requested before all others.
const wantedAhead = 8

// SetWanted tells package swarm that a client waits for the byte at off.
func (t *pieceTable) SetWanted(off int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	i := int(off / t.List.PieceSize())
	t.fetcher.SetWanted(i, i+wantedAhead)
	t.Notify()
}

// Drop notes that piece i is no longer on this node.
func (t *pieceTable) Drop(i int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.fetcher.Drop(i)
	t.Notify()
}

// ReadPiece returns piece i in a buffer, which the caller recycles. A piece on disk that cannot be read is dropped and
// fetched again.
func (t *pieceTable) ReadPiece(ctx context.Context, i int) (*[]byte, error) {
	buf, err := t.store.ReadPiece(ctx, t.List, i)
	if err != nil && ctx.Err() == nil && !t.store.IsWhole() {
		t.Drop(i)
	}
	return buf, err
}

// Pieces returns a copy of the set of pieces that this node has.
func (t *pieceTable) Pieces() *piece.Bitmap {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.fetcher.Bitmap()
}

// MissingBytes returns the size of the pieces that this node lacks. It counts the last one as full.
func (t *pieceTable) MissingBytes() int64 {
	return int64(t.List.Count()-t.Pieces().Count()) * t.List.PieceSize()
}

// LagsBehindRoot reports whether this node lacks a piece that the root of the swarm has read. The last piece does not
// count, because it has no midstate that would show that.
func (t *pieceTable) LagsBehindRoot() bool {
	first := t.Pieces().NextClear(0)
	return first >= 0 && first < min(t.List.Known(), t.List.Count()-1)
}

// NeighbourCount returns how many nodes exchange pieces with this one now.
func (t *pieceTable) NeighbourCount() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.fetcher.Peers()
}

// isList reports whether pieces of the list with that id can be exchanged with this node's pieces. A node that has the
// whole blob accepts every list: the digest has proven its pieces. The caller holds mu.
func (t *pieceTable) isList(id []byte) bool {
	if t.fetcher.Complete() {
		return true
	}
	mine := t.List.ID()
	return string(mine[:]) == string(id)
}
