package replicas

import (
	"context"
	"errors"
	"fmt"
	"io"

	"google.golang.org/grpc/mem"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/oci"
	replicaspb "github.com/pullonce/pullonce/proto/replicas"
)

// partBytes is the maximum number of blob bytes per message. It must not exceed the piece size.
const partBytes = 1 << 20

// A source reads the bytes of a blob in order.
type source interface {
	// Read returns the next bytes, or io.EOF after the last one.
	Read(ctx context.Context, buf []byte) (int, error)
	// Digest returns the digest of the blob, once Read has returned io.EOF.
	Digest() oci.Digest
	// Expected returns the size in bytes that the blob is known to reach, or 0.
	Expected() int64
}

// A blobSource reads a stored blob. It checks each piece first, so that this server stops offering a damaged replica.
type blobSource struct {
	*blobstore.Blob
	reader *blobstore.Reader
	offset int64
	// isFresh means that the blob was verified when it arrived moments ago. Checking it again would slow the push down.
	isFresh bool
}

// Read implements source.
func (s *blobSource) Read(ctx context.Context, buf []byte) (int, error) {
	n := min(int64(len(buf)), s.Size()-s.offset)
	if n == 0 {
		return 0, io.EOF
	}

	if !s.isFresh {
		if err := s.reader.Recheck(ctx, s.offset, n); err != nil {
			return 0, err
		}
	}

	if _, err := s.File().ReadAt(buf[:n], s.offset); err != nil {
		return 0, fmt.Errorf("read blob %s: %w", s.Digest(), err)
	}
	s.offset += n
	return int(n), nil
}

// Expected implements source. The header already has the size.
func (*blobSource) Expected() int64 { return 0 }

// read opens blob d and calls f with its header and content. For isFresh, see blobSource.
func (l *localBlobs) read(d oci.Digest, isFresh bool, f func(*replicaspb.Part_Head, source) error) error {
	info, err := l.store.Stat(d)
	if err != nil {
		return err
	}

	blob, err := l.store.Open(d)
	if err != nil {
		return err
	}
	defer func() { _ = blob.Close() }()

	reader, err := blob.NewReader()
	if err != nil {
		return err
	}
	defer func() { _ = reader.Close() }()

	head := &replicaspb.Part_Head{
		Digest:    d.String(),
		Size:      info.Size,
		Algorithm: d.Algorithm(),
		MediaType: info.MediaType,
	}
	return f(head, &blobSource{Blob: blob, reader: reader, isFresh: isFresh})
}

// sendParts streams a blob as a header message, followed by data messages and a final message with the digest. send is
// the stream's SendMsg method.
func sendParts(
	ctx context.Context, send func(any) error, pool *bulk.Pool, head *replicaspb.Part_Head, from source,
) error {
	if err := send(&replicaspb.Part{Head: head}); err != nil {
		return err
	}

	for {
		buf := pool.Get(partBytes)
		n, err := from.Read(ctx, *buf)
		if err != nil {
			pool.Put(buf)
			if err == io.EOF {
				return send(&replicaspb.Part{Digest: from.Digest().String()})
			}
			return err
		}

		*buf = (*buf)[:n]
		// gRPC returns the buffer to the pool after sending it.
		err = send(&bulk.Message{
			Head: &replicaspb.Part{Expected: from.Expected()},
			Data: mem.BufferSlice{mem.NewBuffer(buf, pool)},
		})
		if err != nil {
			return err
		}
	}
}

// receive reads a blob from a stream, stores it as a hosted blob and syncs it to disk. recv is the stream's RecvMsg
// method. If this server has an intact copy, receive reads only the header.
func (l *localBlobs) receive(ctx context.Context, recv func(any) error) error {
	first := &replicaspb.Part{}
	if err := recv(first); err != nil {
		return err
	}

	head := first.GetHead()
	if l.keepSame(ctx, head) {
		return nil
	}

	upload, err := l.store.StartPeerUpload(head.GetAlgorithm(), max(-1, head.GetSize()))
	if err != nil {
		return err
	}
	defer func() { _ = upload.Close() }() // discards uncommitted data

	last := &replicaspb.Part{}
	var expected int64
	err = upload.AppendChunks(ctx, func(context.Context) (blobstore.Chunk, error) {
		chunk, err := nextChunk(recv, last)
		if err != nil || last.GetExpected() <= expected {
			return chunk, err
		}

		expected = last.GetExpected()
		if err := upload.Expect(expected - upload.Offset()); err != nil {
			chunk.Free()
			return blobstore.Chunk{}, err
		}
		return chunk, nil
	})
	if err != nil {
		return err
	}

	d, err := oci.ParseDigest(last.GetDigest())
	if err != nil {
		return err
	}

	l.markUsed(d) // protect any existing replica from being collected or released
	if err := upload.Commit(ctx, d, blobstore.Origin{Hosted: true, MediaType: head.GetMediaType()}); err != nil {
		return err
	}

	l.changed(d)
	return l.keep(d) // a local upload may have claimed the blob during the commit
}

// keepSame reports whether this server has an intact copy of the blob described by head, with the same media type. If
// so, it marks the blob as hosted and recently used.
func (l *localBlobs) keepSame(ctx context.Context, head *replicaspb.Part_Head) bool {
	d, err := oci.ParseDigest(head.GetDigest())
	if err != nil {
		return false
	}
	info, err := l.store.Stat(d)
	return err == nil && info.MediaType == head.GetMediaType() && l.store.Verify(ctx, d) == nil && l.keep(d) == nil
}

// nextChunk receives a message into part and returns its data without copying. It returns io.EOF for the final message,
// which carries the digest.
func nextChunk(recv func(any) error, part *replicaspb.Part) (blobstore.Chunk, error) {
	m := &bulk.Message{Head: part}
	err := recv(m)
	if errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	if err == nil && part.GetDigest() != "" {
		err = io.EOF
	}
	if err != nil {
		m.Free()
		return blobstore.Chunk{}, err
	}

	chunk := blobstore.Chunk{Free: m.Free}
	for _, buf := range m.Data {
		chunk.Parts = append(chunk.Parts, buf.ReadOnlyData())
	}
	return chunk, nil
}
