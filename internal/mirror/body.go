package mirror

import (
	"context"
	"errors"
	"io"
	"log/slog"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer"
)

// A Blob supplies a blob's data for a single response. It is not safe for concurrent use.
type Blob interface {
	// Size returns the size of the whole blob in bytes.
	Size() int64
	// Ready blocks until the first byte of parts[0] can be sent. Call it once, before sending the HTTP status. parts
	// lists all the requested ranges. There must be at least one range, and no range may be empty.
	Ready(ctx context.Context, parts []Span) error
	// WriteRange writes n bytes starting at off to w. It withholds the blob's last piece until the digest is verified.
	// A range that ends before the last piece is sent without waiting, because clients that request ranges verify the
	// data themselves. If w implements io.ReaderFrom, WriteRange passes it a file so that it can use sendfile.
	WriteRange(ctx context.Context, w io.Writer, off, n int64) error
	// Close releases the blob.
	Close() error
}

// countSent updates the metrics and logs the bytes sent from each source. It is called once per response.
func (m *Mirror) countSent(repo oci.Repository, d oci.Digest, sent bytesBySource) {
	if sent == (bytesBySource{}) {
		return
	}
	m.metrics.count(sent)
	m.log.Debug("blob sent", slog.String("repository", repo.String()), slog.String("digest", d.String()),
		slog.Int64("disk", sent[transfer.FromDisk]), slog.Int64("peer", sent[transfer.FromPeer]),
		slog.Int64("upstream", sent[transfer.FromUpstream]))
}

// A storedBlob is served from this node's disk.
type storedBlob struct {
	m      *Mirror
	blob   *blobstore.Blob
	reader *blobstore.Reader
	repo   oci.Repository
	repair *transfer.Handle // refetches corrupt pieces; nil until corruption is found
	sent   bytesBySource
}

// Size implements Blob.
func (b *storedBlob) Size() int64 { return b.blob.Size() }

// Ready implements Blob.
func (b *storedBlob) Ready(context.Context, []Span) error { return nil }

// WriteRange implements Blob. If it finds corrupt pieces, it fetches them again while the client waits, at most once
// per response. It returns an *oci.MismatchError if it finds corruption again, or if corrupt data may already have been
// sent.
func (b *storedBlob) WriteRange(ctx context.Context, w io.Writer, off, n int64) (err error) {
	defer func() { b.m.reportFailure(ctx, b.repo, b.blob.Digest(), err) }()

	sent, err := countWritten(w, func(w io.Writer) error { return b.reader.WriteRange(ctx, w, off, n) })
	b.sent[transfer.FromDisk] += sent

	mismatch, corrupt := errors.AsType[*oci.MismatchError](err)
	if !corrupt || b.repair != nil {
		return err
	}
	if mismatch.Piece < 0 && b.sent[transfer.FromDisk] > 0 {
		return err // corrupt data may have been sent, so the response must not complete
	}

	return b.writeRepaired(ctx, w, off+sent, n-sent)
}

// writeRepaired repairs a corrupt blob and writes n bytes starting at off to w. It joins the blob's swarm to fetch only
// the corrupt pieces.
func (b *storedBlob) writeRepaired(ctx context.Context, w io.Writer, off, n int64) error {
	b.m.metrics.repaired.Inc()
	h, err := b.m.joinSwarm(ctx, target{b.m, record.BlobKey(b.repo, b.blob.Digest())}.want(b.blob.Size()))
	if err != nil {
		return err
	}
	b.repair = h

	if size, err := h.Size(ctx); err != nil || size != b.blob.Size() {
		return errors.Join(oci.ErrUnavailable, err)
	}

	// Repaired data may come from an untrusted node, so the digest must be verified before the response completes. A
	// range that includes the last piece waits for verification automatically. Other ranges must wait here, because the
	// rest of the response could be read from the old file without waiting.
	if off+n < b.blob.Size() {
		if err := h.Done(ctx); err != nil {
			return err
		}
	}

	return b.sent.write(ctx, h, w, off, n)
}

// Close implements Blob.
func (b *storedBlob) Close() error {
	b.m.countSent(b.repo, b.blob.Digest(), b.sent)
	if b.repair != nil {
		_ = b.repair.Close()
	}
	return errors.Join(b.reader.Close(), b.blob.Close())
}

// A streamingBlob is a blob that is served while it is still being downloaded.
type streamingBlob struct {
	m      *Mirror
	handle *transfer.Handle
	repo   oci.Repository
	digest oci.Digest
	size   int64
	sent   bytesBySource
}

// Size implements Blob.
func (b *streamingBlob) Size() int64 { return b.size }

// Ready implements Blob.
func (b *streamingBlob) Ready(ctx context.Context, parts []Span) error {
	err := b.handle.Ready(ctx, parts[0].Off)
	b.m.reportFailure(ctx, b.repo, b.digest, err)
	return err
}

// WriteRange implements Blob.
func (b *streamingBlob) WriteRange(ctx context.Context, w io.Writer, off, n int64) error {
	err := b.sent.write(ctx, b.handle, w, off, n)
	b.m.reportFailure(ctx, b.repo, b.digest, err)
	return err
}

// Close implements Blob.
func (b *streamingBlob) Close() error {
	b.m.countSent(b.repo, b.digest, b.sent)
	return b.handle.Close()
}

// write copies a range of h's blob to w, and counts the bytes under h's current source.
func (sent *bytesBySource) write(ctx context.Context, h *transfer.Handle, w io.Writer, off, n int64) error {
	source := h.Source()
	written, err := countWritten(w, func(w io.Writer) error { return h.WriteRange(ctx, w, off, n) })
	sent[source] += written
	return err
}

// countWritten calls write with a wrapper around w and returns the number of bytes written. The wrapper implements
// io.ReaderFrom if w does, so that sendfile still works.
func countWritten(w io.Writer, write func(io.Writer) error) (int64, error) {
	counted := &countingWriter{Writer: w}
	if r, ok := w.(io.ReaderFrom); ok {
		err := write(&countingReaderFrom{countingWriter: counted, from: r})
		return counted.n, err
	}
	err := write(counted)
	return counted.n, err
}

type countingWriter struct {
	io.Writer
	n int64
}

func (c *countingWriter) Write(b []byte) (int, error) {
	n, err := c.Writer.Write(b)
	c.n += int64(n)
	return n, err
}

type countingReaderFrom struct {
	*countingWriter
	from io.ReaderFrom
}

func (c *countingReaderFrom) ReadFrom(r io.Reader) (int64, error) {
	n, err := c.from.ReadFrom(r)
	c.n += n
	return n, err
}
