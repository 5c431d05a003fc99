package transfer

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/transfer/exchange"
	"github.com/pullonce/pullonce/transfer/search"
)

var errDiskHung = fmt.Errorf("%w: %w", blobstore.ErrNotStored, blobstore.ErrHung)

// A localBlob is this node's copy of a blob: its piece list, its data, and the exchange that transfers its pieces. It
// replaces all three together when the list changes, and stops the swarm if the list turns out to be corrupt.
type localBlob struct {
	*resources
	digest   oci.Digest
	log      *slog.Logger
	life     *lifetime
	rootPath *rootPath
	content  *content

	// The following channels are closed in order.
	sized  chan struct{} // size is known; closed before any I/O, so a hung disk does not delay headers
	listed chan struct{} // the piece list and exchange exist
	// released is closed once the piece list and pieces may be served to clients and peers. A list restored from an
	// interrupted download is withheld until a parent confirms it, the digest is verified, or timing.VerificationWait
	// elapses.
	released chan struct{}
	whole    chan struct{} // this process has verified every piece

	size      atomic.Int64 // bytes, according to the latest list
	rootBytes atomic.Int64 // bytes downloaded by the root, inferred from the parents' midstates

	isVerifying atomic.Bool // a background call to verify is running
	isConfirmed atomic.Bool // a parent has confirmed the piece list; see isUnconfirmed

	mu       sync.Mutex // must not be held while calling exchange methods
	exchange *exchange.Exchange
	listFrom string // node that sent the piece list; see listSender
	role     exchange.Role
	closed   bool
}

func newLocalBlob(r *resources, d oci.Digest, life *lifetime, rootPath *rootPath, log *slog.Logger) *localBlob {
	b := &localBlob{
		resources: r,
		digest:    d,
		log:       log,
		life:      life,
		rootPath:  rootPath,
		sized:     make(chan struct{}),
		listed:    make(chan struct{}),
		released:  make(chan struct{}),
		whole:     make(chan struct{}),
	}

	b.content = &content{r: r, digest: d, checkDisk: b.checkDisk}
	return b
}

// current returns the active exchange, or nil if there is no piece list yet.
func (b *localBlob) current() *exchange.Exchange {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.exchange
}

func (b *localBlob) pieceCount() int {
	if x := b.current(); x != nil {
		return x.Pieces().Count()
	}
	return 0
}

func (b *localBlob) isWhole() bool { return chans.IsClosed(b.whole) }

// isRoot reports whether this node is downloading from the upstream or has the whole blob.
func (b *localBlob) isRoot() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.role.Root || b.isWhole()
}

// setRole sets the role for the current and future exchanges. Only the swarm's goroutine calls it, so updates are
// applied in order.
func (b *localBlob) setRole(r exchange.Role) {
	b.mu.Lock()
	b.role = r
	x := b.exchange
	b.mu.Unlock()
	if x != nil {
		x.SetRole(r)
	}
}

// markReached closes each of the given channels if it is still open.
func (b *localBlob) markReached(steps ...chan struct{}) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, step := range steps {
		chans.CloseOnce(step)
	}
}

// BlobComplete implements exchange.Observer.
func (b *localBlob) BlobComplete() {
	if _, data := b.content.get(); data.partial != nil && !data.partial.IsVerified() {
		if b.isVerifying.CompareAndSwap(false, true) {
			b.group.Go(func() {
				defer b.isVerifying.Store(false)
				b.verify(data.partial)
			})
		}
		return
	}

	b.markReached(b.listed, b.released, b.whole)
}

// verify checks a complete partial blob that contains pieces from an earlier download. The store reports corrupt pieces
// to Manager.Corrupted, and the exchange fetches them again.
func (b *localBlob) verify(partial *blobstore.Partial) {
	partial.Verify()
	if _, data := b.content.get(); data.partial == partial && partial.IsVerified() {
		b.markReached(b.listed, b.released, b.whole)
	}
}

// recordMidstates records that a parent has sent the first n midstates of list.
func (b *localBlob) recordMidstates(list *piece.List, n int) {
	b.rootBytes.Store(int64(n) * list.PieceSize())
	if b.isUnconfirmed() && len(list.Midstates(n+1)) == 0 {
		b.isConfirmed.Store(true)
		b.markReached(b.released)
	}
}

// isUnconfirmed reports whether the piece list was restored from an interrupted download and has not been checked
// against a parent's list or the digest.
func (b *localBlob) isUnconfirmed() bool {
	list, _ := b.content.get()
	return list != nil && b.content.isRestored(list) && !b.isConfirmed.Load() && !b.isWhole()
}

// NeedsNeighbours implements exchange.Observer.
func (b *localBlob) NeedsNeighbours() { b.rootPath.requestNeighbours() }

// checkDisk stops the swarm if err indicates that the disk cannot store the blob. Clients then fall back to a
// pass-through, and other nodes fail over to the successor. It returns err unchanged.
func (b *localBlob) checkDisk(err error) error {
	if errors.Is(err, blobstore.ErrNotStored) {
		b.unstorable.Add(b.digest)
		b.life.stop(err)
		chans.Notify(b.diskFailed)
	}
	return err
}

// openStored opens the whole or partial blob on disk and starts its exchange. It does nothing if there is no readable
// copy.
func (b *localBlob) openStored() error {
	blob, err := b.store.Open(b.digest)
	if err == nil {
		return b.useWhole(blob)
	}
	if !errors.Is(err, oci.ErrNotFound) {
		b.log.Warn("cannot read a blob, fetching it again", slog.Any("error", err))
	}

	partial, err := b.store.FindPartial(b.digest)
	if err != nil {
		return nil
	}

	b.content.files.Lock()
	defer b.content.files.Unlock()
	list := partial.List()
	b.content.restored.Store(list)
	return b.replace(list, "", blobData{partial: partial})
}

// useList adopts list and opens a partial blob for it. If the blob has since been committed, useList opens that copy
// instead. from identifies the list's sender, and is "" for a locally issued list.
func (b *localBlob) useList(list *piece.List, from string) error {
	b.size.Store(list.Size())
	b.markReached(b.sized)
	err := b.openPartial(list, from)
	if errors.Is(err, blobstore.ErrAlreadyCommitted) { // the blob was stored concurrently
		return b.openWhole()
	}
	return b.checkDisk(err)
}

// openWhole opens a blob that was just added to the store and starts serving it.
func (b *localBlob) openWhole() error {
	blob, err := b.store.Open(b.digest)
	if err != nil {
		return fmt.Errorf("open completed blob %s: %w: %w", b.digest, oci.ErrUnavailable, err)
	}
	return b.useWhole(blob)
}

// openPartial opens a partial blob for list, deleting any pieces that belong to a different list. If list is already in
// use, openPartial only adds its new midstates. A complete blob is never replaced.
func (b *localBlob) openPartial(list *piece.List, from string) error {
	b.content.files.Lock()
	defer b.content.files.Unlock()
	current, data := b.content.get()
	switch {
	case current == nil:
	case current.ID() == list.ID():
		b.mu.Lock()
		b.listFrom = cmp.Or(b.listFrom, from)
		b.mu.Unlock()
		return b.current().AddMidstates(1, list.Midstates(1))
	case b.isWhole(), data.partial != nil && data.partial.Complete():
		return nil // all pieces are stored, even if the exchange has not reported it yet
	}

	if data.partial != nil {
		data.partial.Drop() // never mix pieces from different lists
	}

	partial, err := b.store.OpenPartial(list)
	if err != nil {
		return fmt.Errorf("open partial blob %s: %w", b.digest, err)
	}
	return b.replace(partial.List(), from, blobData{partial: partial})
}

// useWhole starts serving a whole blob from the store. It takes ownership of blob.
func (b *localBlob) useWhole(blob *blobstore.Blob) error {
	list, err := blob.EnsureList(b.life.ctx)
	if err != nil {
		_ = blob.Close()
		return err
	}
	b.content.files.Lock()
	defer b.content.files.Unlock()
	return b.replace(list, "", blobData{blob: blob})
}

// replace switches to a new piece list, data and exchange. It closes the old exchange and deletes the old partial blob.
// If a committed blob is already open, replace keeps that blob instead.
//
// replace takes ownership of data. The caller must hold content.files for writing.
func (b *localBlob) replace(list *piece.List, from string, data blobData) error {
	if _, old := b.content.get(); old.partial != nil && old.partial != data.partial {
		old.partial.Drop() // drop before switching, so that readers cannot mistake old pieces for verified data
	}

	b.mu.Lock()
	if b.closed {
		b.mu.Unlock()
		data.close()
		return errAborted
	}
	if _, have := b.content.get(); have.isWhole() {
		b.mu.Unlock()
		data.close()
		return nil
	}

	blob := exchange.Blob{List: list, Have: data.pieces(list), Store: b.content, Observer: b}
	x := exchange.New(b.life.ctx, b.exchanges, blob, b.role, b.log)
	previous := b.exchange
	old := b.content.set(list, data)
	b.exchange = x
	b.listFrom = from
	b.mu.Unlock()

	if previous != nil {
		previous.Close()
	}
	old.close()

	b.group.Go(x.Run)
	b.size.Store(list.Size())
	b.markReached(b.sized, b.listed)

	switch {
	case data.isWhole():
		b.markReached(b.released, b.whole)
	case x.Pieces().Full():
		b.verify(data.partial)
	case !b.content.isRestored(list):
		b.markReached(b.released)
	}
	return nil
}

// put stores a verified single-piece blob that was received inline.
func (b *localBlob) put(data []byte) error {
	if err := b.useList(piece.Common(b.digest, int64(len(data))), ""); err != nil || b.isWhole() {
		return err
	}

	x := b.current()
	if x.List.Count() != 1 || x.List.Size() != int64(len(data)) {
		return fmt.Errorf(
			"%w: the peer sent the blob as one piece, which does not match the expected size or piece count (%d)",
			search.ErrDeclined, x.List.Count())
	}

	return x.StorePiece(0, data)
}

// commit moves a complete partial blob into the store and notifies the tracker.
func (b *localBlob) commit(origin blobstore.Origin) error {
	_, data := b.content.get()
	if data.partial == nil {
		return nil
	}
	if err := data.partial.Commit(origin); err != nil {
		return err
	}
	b.tracker.BlobChanged(b.digest)
	return nil
}

// close closes the exchange and files after the swarm stops. Verified pieces stay on disk for a later fetch, unless
// their list does not match the digest.
func (b *localBlob) close() {
	b.mu.Lock()
	x := b.exchange
	b.closed = true
	b.mu.Unlock()

	if x != nil {
		x.Close()
	}

	cause := b.life.failure()
	if corrupt, ok := errors.AsType[*search.CorruptPeerDataError](cause); ok {
		b.log.Error("piece checksums from a peer do not match the blob's digest, discarding the downloaded pieces",
			slog.String("peer", corrupt.Node))
	}

	if _, data := b.content.get(); data.partial != nil && !b.isWhole() {
		discard(data.partial, cause)
	}
	b.content.close()
}
