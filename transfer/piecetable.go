package transfer

import (
	"context"
	"log/slog"
	"sync"

	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/transfer/piece"
	"github.com/pullonce/pullonce/transfer/swarm"
)

// A pieceTable knows which pieces of one list this node has, and which its neighbours have. All parts of an exchange
// share it, and its lock also guards their state, so that the arrival of a piece takes only one lock.
type pieceTable struct {
	*resources
	list    *piece.List
	content *content
	log     *slog.Logger
	ctx     context.Context //nolint:containedctx // of all requests and streams; it ends when the exchange is closed
	changed chan struct{}   // has a value when the exchange must look for work

	mu      sync.Mutex
	fetcher *swarm.Fetcher
	role    role
	closed  bool
}

// notify makes the exchange take a step. It never blocks.
func (t *pieceTable) notify() { chans.Notify(t.changed) }

// meter returns the meter of the blob's progress on this node.
func (t *pieceTable) meter() *progress.Meter { return progress.From(t.ctx) }

// addMidstates adds midstates that another node has sent to the piece list, so that more pieces can be checked. first
// is the number of pieces before the first state.
func (t *pieceTable) addMidstates(first int, states []byte) error {
	if len(states) == 0 {
		return nil
	}
	if err := t.list.Extend(first, states); err != nil {
		return err
	}
	t.listGrew()
	return nil
}

// listGrew tells package swarm that more pieces can be checked now.
func (t *pieceTable) listGrew() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.fetcher.SetKnown(t.list.Known())
	t.notify()
}

// wantedAhead is how many pieces from the client's position on are requested before all others.
const wantedAhead = 8

// setWanted tells package swarm that a client waits for the byte at off.
func (t *pieceTable) setWanted(off int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	i := int(off / t.list.PieceSize())
	t.fetcher.SetWanted(i, i+wantedAhead)
	t.notify()
}

// drop notes that piece i is no longer on this node.
func (t *pieceTable) drop(i int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.fetcher.Drop(i)
	t.notify()
}

// readPiece returns piece i in a buffer, which the caller recycles. A piece on disk that cannot be read is dropped and
// fetched again.
func (t *pieceTable) readPiece(ctx context.Context, i int) (*[]byte, error) {
	buf, err := t.content.readPiece(ctx, t.list, i)
	if err != nil && ctx.Err() == nil {
		if _, data := t.content.get(); !data.isWhole() {
			t.drop(i)
		}
	}
	return buf, err
}

// pieces returns a copy of the set of pieces that this node has.
func (t *pieceTable) pieces() *piece.Bitmap {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.fetcher.Bitmap()
}

// missingBytes returns the size of the pieces that this node lacks. It counts the last one as full.
func (t *pieceTable) missingBytes() int64 {
	return int64(t.list.Count()-t.pieces().Count()) * t.list.PieceSize()
}

// lagsBehindRoot reports whether this node lacks a piece that the root of the swarm has read. The last piece does not
// count, because it has no midstate that would show that.
func (t *pieceTable) lagsBehindRoot() bool {
	first := t.pieces().NextClear(0)
	return first >= 0 && first < min(t.list.Known(), t.list.Count()-1)
}

// neighbourCount returns how many nodes exchange pieces with this one now.
func (t *pieceTable) neighbourCount() int {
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
	mine := t.list.ID()
	return string(mine[:]) == string(id)
}
