package mirror

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/transfer"
)

// A Span is a byte range within a blob.
type Span struct {
	Off, N int64 // offset and length in bytes
}

const (
	// longRange is the size in bytes at which a range request is treated as part of a full download, such as a resumed
	// pull. Lazy snapshotters make smaller requests.
	longRange = 16 << 20
	// If a request covers at least 1/maxSplit of a blob, the client may be splitting a download into concurrent ranges.
	// isDownload then waits splitWait for the other ranges to arrive.
	maxSplit, splitWait = 32, 100 * time.Millisecond
	// maxColdParts limits the number of ranges proxied per request, because each requires an upstream request.
	maxColdParts = 32
)

// A rangeBlob serves byte ranges of a blob that is not on this node's disk. The data normally comes from the blob's
// swarm. However, if the blob is cold (not cached in the farm) and the client reads only a small part of it, the ranges
// are proxied from the upstream without verification or caching.
type rangeBlob struct {
	m    *Mirror
	want transfer.BlobRequest // want.Size has already been checked
	sent bytesBySource

	swarm *transfer.Handle // once set, supplies all remaining parts
	cold  io.ReadCloser    // the upstream's response for the next part; may be nil
}

func (m *Mirror) newRangeBlob(want transfer.BlobRequest) *rangeBlob {
	return &rangeBlob{m: m, want: want}
}

// Size implements Blob.
func (b *rangeBlob) Size() int64 { return b.want.Size }

// Ready implements Blob.
func (b *rangeBlob) Ready(ctx context.Context, parts []Span) (err error) {
	defer func() { b.m.reportFailure(ctx, b.want.Repository, b.want.Digest, err) }()

	if b.want.Size > piece.MaxCount*piece.MaxSize { // prevent an integer overflow in coverage.add
		return fmt.Errorf("%s is too large (%d bytes): %w", b.want.Digest, b.want.Size, oci.ErrUnavailable)
	}
	if err := b.m.ring.await(ctx); err != nil {
		return err
	}

	if len(parts) > maxColdParts || b.isDownload(ctx, parts) {
		return b.joinSwarm(ctx, parts[0].Off)
	}
	return b.open(ctx, parts[0].Off, parts[0].N)
}

// isDownload reports whether the client is reading the whole blob in parts. It may wait for the client's other ranges.
func (b *rangeBlob) isDownload(ctx context.Context, parts []Span) bool {
	d, size := b.want.Digest, b.want.Size
	var requested int64
	for _, p := range parts {
		requested += p.N
	}

	// Treat a request for the entire blob as a download, so that the response is always verified.
	if requested >= min(size, longRange) {
		return true
	}

	b.m.coverage.add(d, size, parts)
	if requested >= size/maxSplit && !b.m.coverage.isCovered(d) {
		_ = sleep.For(ctx, splitWait) // the caller checks for cancellation
	}
	return b.m.coverage.isCovered(d)
}

// open prepares to read one range. It proxies the range from the upstream if the blob is cold, and otherwise joins the
// swarm.
func (b *rangeBlob) open(ctx context.Context, off, n int64) error {
	if body, ok := b.m.swarms.OpenColdRange(ctx, b.want, off, n); ok {
		b.cold = body
		return nil
	}
	if ctx.Err() != nil { // do not start a download for a disconnected client
		return context.Cause(ctx)
	}
	return b.joinSwarm(ctx, off)
}

// joinSwarm starts or joins the fetch of the whole blob, and blocks until the byte at off can be sent.
func (b *rangeBlob) joinSwarm(ctx context.Context, off int64) (err error) {
	if b.swarm, err = b.m.swarms.Get(b.want); err != nil {
		return err
	}
	if err := b.swarm.Ready(ctx, off); err != nil {
		return err
	}

	size, err := b.swarm.Size(ctx)
	if err != nil {
		return err
	}
	if size != b.want.Size { // a size mismatch could let the response finish before verification
		return fmt.Errorf("blob %s is %d bytes long, but its transfer metadata specifies %d bytes: %w",
			b.want.Digest, b.want.Size, size, oci.ErrUnavailable)
	}
	return nil
}

// WriteRange implements Blob. Calls must match the parts passed to Ready, in order.
func (b *rangeBlob) WriteRange(ctx context.Context, w io.Writer, off, n int64) (err error) {
	defer func() { b.m.reportFailure(ctx, b.want.Repository, b.want.Digest, err) }()

	if b.swarm == nil && b.cold == nil {
		if err := b.open(ctx, off, n); err != nil {
			return err
		}
	}
	if b.swarm != nil {
		return b.sent.write(ctx, b.swarm, w, off, n)
	}

	defer b.closeCold()
	written, err := io.CopyN(w, b.cold, n)
	b.sent[transfer.FromUpstream] += written
	if errors.Is(err, io.EOF) {
		return fmt.Errorf("upstream response for a range of %s was truncated: %w", b.want.Digest, oci.ErrUnavailable)
	}
	return err
}

func (b *rangeBlob) closeCold() {
	if b.cold != nil {
		_ = b.cold.Close()
		b.cold = nil
	}
}

// Close implements Blob.
func (b *rangeBlob) Close() error {
	b.m.countSent(b.want.Repository, b.want.Digest, b.sent)
	b.closeCold()
	if b.swarm == nil {
		return nil
	}
	return b.swarm.Close()
}
