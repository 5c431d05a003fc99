package transfer

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"slices"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/progress"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/transfer/ingest"
	"github.com/pullonce/pullonce/transfer/search"
)

// blockSize is the number of bytes per request when reading a blob without joining its swarm.
const blockSize = 1 << 20

// A passThrough streams a blob to one client when this node cannot store it. It requests pieces in order from the
// blob's owner, and falls back to the upstream if that fails. Each piece is hashed before it is sent, so the client
// receives the last piece only if the digest matches.
type passThrough struct {
	manager *Manager
	want    BlobRequest
	list    *piece.List // nil until the size is known
	// swarmClosed is set if the client started reading from a swarm. It is closed once that swarm has closed its files.
	swarmClosed <-chan struct{}

	index int // index of the piece in data, or -1
	data  []byte
	held  int64 // bytes that were acquired from Manager.passThroughBudget

	sender     string    // node that sent the latest piece; "" for the upstream
	upstream   io.Reader // open upstream response, or nil
	upstreamAt int64     // blob offset of the response's next byte
	closeBody  func()
}

// A chunk is a byte range of a blob, received from a single source.
type chunk struct {
	data   []byte
	size   int64  // total blob size reported by the source; negative if unknown
	sender string // "" for the upstream
}

func newPassThrough(mgr *Manager, w BlobRequest) *passThrough {
	mgr.traffic.PassedThrough.Add(1)
	return &passThrough{manager: mgr, want: w, index: -1}
}

func (p *passThrough) source() Source {
	if p.upstream != nil {
		return FromUpstream
	}
	return FromPeer
}

func (p *passThrough) size(ctx context.Context) (int64, error) {
	if p.list == nil {
		if err := p.load(ctx, 0); err != nil {
			return 0, err
		}
	}
	return p.list.Size(), nil
}

// writeSome writes a prefix of the range [off, end) to w and returns the next offset to write. It writes from at most
// one piece.
func (p *passThrough) writeSome(ctx context.Context, w io.Writer, off, end int64) (int64, error) {
	if err := p.load(ctx, off); err != nil {
		return off, err
	}

	start, n := p.list.Bounds(p.index)
	if off >= start+n {
		return off, fmt.Errorf("read blob %s: offset %d is out of range for a blob of %d bytes",
			p.want.Digest, off, p.list.Size())
	}

	written, err := w.Write(p.data[off-start : min(n, end-start)])
	return off + int64(written), err
}

// load fetches the piece containing off, or the last piece if off is past the end. It first hashes any earlier pieces
// whose midstates are unknown.
func (p *passThrough) load(ctx context.Context, off int64) error {
	if p.list == nil {
		if err := p.loadPiece(ctx, 0); err != nil {
			return err
		}
	}

	wanted := int(min(off/p.list.PieceSize(), int64(p.list.Count()-1)))
	for p.index != wanted {
		if err := p.loadPiece(ctx, min(wanted, p.list.Known())); err != nil {
			return err
		}
	}

	return nil
}

// loadPiece fetches and verifies piece i. The first call also determines the blob's size.
func (p *passThrough) loadPiece(ctx context.Context, i int) (err error) {
	off, n := int64(0), int64(blockSize)
	if p.list != nil {
		off, n = p.list.Bounds(i)
	}

	p.dropPiece()
	if err := p.manager.passThroughBudget.Acquire(ctx, n); err != nil {
		return err
	}
	p.held = n

	c, err := p.fetch(ctx, off, n)
	if err != nil {
		return err
	}
	p.sender = c.sender

	if p.list == nil {
		if err := p.issueList(ctx, c); err != nil {
			return err
		}
	}

	if i < p.list.Known() {
		err = p.list.Check(i, c.data)
	} else {
		err = piece.NewHasher(p.list).Piece(c.data)
	}
	if err != nil {
		p.deletePartial()
		return p.blame(err)
	}

	progress.From(ctx).Record()
	p.index = i
	p.data = c.data
	return nil
}

// deletePartial asynchronously deletes the partial blob that the swarm left on disk. It is called when a piece fails
// verification, because the swarm's piece list may be corrupt.
func (p *passThrough) deletePartial() {
	mgr := p.manager
	d := p.want.Digest
	closed := p.swarmClosed
	if closed == nil {
		return
	}

	mgr.inBackground(func() {
		<-closed
		if err := mgr.store.DeletePartial(d); err != nil {
			mgr.log.Warn("cannot delete a partial blob", slog.String("digest", d.String()), slog.Any("error", err))
		}
	})
}

// issueList creates a piece list for use by this pass-through only. If possible, it takes the blob's size from the
// first chunk.
func (p *passThrough) issueList(ctx context.Context, first chunk) (err error) {
	size, inManifest := first.size, p.want.Size
	manifestDiffers := inManifest > 0 && inManifest != size
	switch {
	case first.sender != "":
	case size < 0 && inManifest > 0:
		size = inManifest
	case size < 0, manifestDiffers:
		if size, err = p.manager.upstreams.Measure(ctx, p.want.access(), p.want.Digest, inManifest); err != nil {
			return err
		}
	}

	if size < 0 || size > piece.MaxBlobSize {
		return p.blame(fmt.Errorf("%s has an invalid size of %d bytes: %w", p.want.Digest, size, oci.ErrUnavailable))
	}

	p.list = piece.Issue(p.want.Digest, size, blockSize, p.manager.cfg.Self.ID)
	return nil
}

// blame returns the error to report for corrupt data. If a peer sent the data, blame also blocklists the peer for this
// blob.
func (p *passThrough) blame(err error) error {
	if p.sender == "" {
		return fmt.Errorf("upstream %s: %w", p.want.Repository.Upstream, err)
	}
	return p.manager.blameSender(p.want.Digest, p.sender)
}

// fetch returns up to n bytes starting at off. It reuses the source of the previous piece and searches for another only
// if that source fails.
func (p *passThrough) fetch(ctx context.Context, off, n int64) (chunk, error) {
	if p.upstream != nil && p.upstreamAt == off {
		if c, err := p.readUpstream(ctx, -1, n); err == nil { // on error, search again: a peer may now have the blob
			return c, nil
		}
	}
	p.closeUpstream()

	e := p.manager
	d := p.want.Digest
	hosted := p.manager.isHosted(p.want.Repository)
	owner := e.ownerOf(ctx, d, p.want.access(), false)
	avoided := e.blocklist.nodesFor(d)

	var first firstChunk
	err := e.tracker.RunSearch(ctx, search.Request{
		Owner: func(view *ring.View, without []string) string {
			if p.sender != "" && !slices.Contains(without, p.sender) {
				return p.sender
			}
			return owner(view, without)
		},
		Remote: func(ctx context.Context, m member.Member, _ []string) error {
			return first.keep(e.requestRange(ctx, m, p.want, transferpb.RangeRequest_MODE_IN_ORDER, off, n))
		},
		Local: func(ctx context.Context, a search.Attempt) error {
			if holder := e.tracker.FindHolder(ctx, d, avoided, hosted); holder != "" && !a.Final {
				return &search.MovedError{Node: holder}
			}
			if hosted {
				return ingest.ErrNoHolder
			}
			return first.keep(p.openUpstream(ctx, off, n))
		},
		Excluded: avoided,
		Hosted:   hosted,
		Impaired: true,
	})
	if err != nil {
		return chunk{}, err
	}

	return *first.Load(), nil
}

// openUpstream requests the blob from off to its end, and returns the first n bytes. The response stays open for the
// next pieces.
func (p *passThrough) openUpstream(ctx context.Context, off, n int64) (chunk, error) {
	own, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, cancel)
	body, err := p.manager.upstreams.Open(own, p.want.access(), p.want.Digest, off, -1)
	stop()
	if err != nil {
		cancel()
		return chunk{}, err
	}

	p.upstream = body
	p.upstreamAt = off
	p.closeBody = func() {
		cancel()
		_ = body.Close()
	}

	return p.readUpstream(ctx, body.Size, n)
}

// readUpstream returns the next n bytes of the open response. size is the total blob size to report in the chunk.
func (p *passThrough) readUpstream(ctx context.Context, size, n int64) (chunk, error) {
	stop := context.AfterFunc(ctx, p.closeBody)
	data, err := p.manager.readUpTo(p.upstream, p.want.Digest, n)
	p.upstreamAt += int64(len(data))
	if !stop() || err != nil {
		p.closeUpstream()
	}
	return chunk{data: data, size: size}, err
}

func (p *passThrough) closeUpstream() {
	if p.upstream != nil {
		p.closeBody()
		p.upstream = nil
	}
}

func (p *passThrough) dropPiece() {
	p.manager.passThroughBudget.Release(p.held)
	p.index = -1
	p.data = nil
	p.held = 0
}

func (p *passThrough) close() {
	p.dropPiece()
	p.closeUpstream()
}

// readInOrder returns n bytes at offset off for a peer that cannot store the blob. It fetches the entire blob if
// necessary.
func (mgr *Manager) readInOrder(ctx context.Context, w BlobRequest, off, n int64) (chunk, error) {
	if c, err := mgr.readStored(ctx, w.Digest, off, n); err == nil {
		return c, nil
	}

	h, err := mgr.Get(w)
	if err != nil {
		return chunk{}, err
	}
	defer func() { _ = h.Close() }()
	defer h.swarm.demand.keepFor(timing.Linger) // a blob too large to cache lasts only while its swarm is open

	size, err := h.Size(ctx)
	if err != nil {
		return chunk{}, err
	}

	n = max(0, min(n, size-off))
	data := bytes.NewBuffer(make([]byte, 0, n))
	err = h.WriteRange(ctx, data, off, n)
	return chunk{data: data.Bytes(), size: size}, err
}

// readStored returns up to n bytes at offset off from a whole blob in the store.
func (mgr *Manager) readStored(ctx context.Context, d oci.Digest, off, n int64) (chunk, error) {
	if mgr.store.IsPersistentlyHung() {
		return chunk{}, errDiskHung
	}

	blob, err := mgr.store.Open(d)
	if err != nil {
		return chunk{}, err
	}
	defer func() { _ = blob.Close() }()

	r, err := blob.NewReader()
	if err != nil {
		return chunk{}, err
	}
	defer func() { _ = r.Close() }()

	n = max(0, min(n, blob.Size()-off))
	data := bytes.NewBuffer(make([]byte, 0, n))
	err = r.WriteRange(ctx, data, off, n)
	return chunk{data: data.Bytes(), size: blob.Size()}, err
}
