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

// A pieceTable tracks which pieces this node and its neighbours have. It is shared by all components of an exchange. mu
// also guards the state of these components, so handling a new piece requires only one lock.
type pieceTable struct {
	*Resources
	List    *piece.List
	store   Store
	log     *slog.Logger
	ctx     context.Context //nolint:containedctx // of all requests and streams; it ends when the exchange is closed
	changed chan struct{}   // wakes Exchange.Run

	mu      sync.Mutex
	fetcher *swarm.Fetcher
	role    Role
	closed  bool
}

// Notify wakes the exchange's scheduling loop. It never blocks.
func (t *pieceTable) Notify() { chans.Notify(t.changed) }

func (t *pieceTable) meter() *progress.Meter { return progress.From(t.ctx) }

// AddMidstates extends the piece list with midstates from another node so that more pieces can be verified. first is
// the 1-based index of the first midstate in states.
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

// ListGrew notifies the scheduler that more pieces can be verified.
func (t *pieceTable) ListGrew() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.fetcher.SetKnown(t.List.Known())
	t.Notify()
}

// wantedAhead is the number of pieces to prioritize, starting at the client's read position.
const wantedAhead = 8

// SetWanted notifies the scheduler that a client is waiting for the byte at off.
func (t *pieceTable) SetWanted(off int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	i := int(off / t.List.PieceSize())
	t.fetcher.SetWanted(i, i+wantedAhead)
	t.Notify()
}

// Drop marks piece i as missing so that it is fetched again.
func (t *pieceTable) Drop(i int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.fetcher.Drop(i)
	t.Notify()
}

// ReadPiece returns piece i in a buffer that the caller must recycle. If the read fails and the blob is partial, the
// piece is dropped and fetched again.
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

// MissingBytes returns the total size of the missing pieces, counting the last piece as full-sized.
func (t *pieceTable) MissingBytes() int64 {
	return int64(t.List.Count()-t.Pieces().Count()) * t.List.PieceSize()
}

// LagsBehindRoot reports whether this node is missing a piece that the root has already downloaded. It infers the
// root's progress from the known midstates, so it ignores the last piece, which has no midstate.
func (t *pieceTable) LagsBehindRoot() bool {
	first := t.Pieces().NextClear(0)
	return first >= 0 && first < min(t.List.Known(), t.List.Count()-1)
}

// NeighbourCount returns the current number of neighbours.
func (t *pieceTable) NeighbourCount() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.fetcher.Peers()
}

// isCompatibleList reports whether the piece list with the given ID is compatible with this node's list. A node with
// the whole blob accepts any list, because its pieces have been verified against the digest. The caller holds mu.
func (t *pieceTable) isCompatibleList(id []byte) bool {
	if t.fetcher.Complete() {
		return true
	}
	mine := t.List.ID()
	return string(mine[:]) == string(id)
}
