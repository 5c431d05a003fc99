package unpack

import (
	"archive/tar"
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"

	"github.com/pullonce/pullonce/internal/faststart/erofs"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// ErrRejected reports that a layer cannot be unpacked because of its content, so retrying is pointless.
var ErrRejected = errors.New("the layer cannot be unpacked for fast start")

// The decompressed size of a layer is limited to baseBytes plus maxRatio times its compressed size. This keeps the
// conversion time proportional to the compressed size.
const (
	baseBytes = 256 << 20
	maxRatio  = 100
	// maxZstdWindow limits the decoder's memory. It matches the default limit of the zstd command.
	maxZstdWindow = 128 << 20
)

// Convert reads a layer of size bytes from r and writes its files to w. The layer is a tar archive, optionally
// compressed with gzip or zstd. The returned Layer's Digest is not set. Convert returns ErrRejected if the layer is
// invalid, exceeds a limit, or cannot be unpacked exactly as containerd would unpack it.
func Convert(ctx context.Context, w *erofs.Writer, r io.Reader, size int64) (p2pengineapi.Layer, error) {
	limit := baseBytes + maxRatio*size
	stream, err := decompress(bufio.NewReaderSize(r, 256<<10))
	if err != nil {
		return p2pengineapi.Layer{}, fmt.Errorf("%w: %w", ErrRejected, err)
	}
	defer func() { _ = stream.Close() }()

	diffID := sha256.New()
	archive := &limitedReader{stop: ctx.Err, r: io.TeeReader(stream, diffID), left: limit}
	entries := tar.NewReader(archive)
	// Limit file content separately, because holes in sparse files take no space in the archive.
	content := &limitedReader{stop: ctx.Err, r: entries, left: limit}

	t := newTree(w)
	err = t.addAll(entries, content)
	if err == nil {
		_, err = io.Copy(io.Discard, archive) // the diff ID also covers trailing padding
	}

	layer := p2pengineapi.Layer{
		DiffID:       oci.FromHash(oci.SHA256, diffID),
		Whiteouts:    t.whiteouts,
		ImplicitDirs: t.implicitDirs,
	}
	if err == nil {
		layer.Size, err = w.Finish(t.root)
	}

	switch {
	case err == nil:
		return layer, nil
	case ctx.Err() != nil:
		return p2pengineapi.Layer{}, context.Cause(ctx)
	case isDiskError(err):
		return p2pengineapi.Layer{}, err
	}
	return p2pengineapi.Layer{}, fmt.Errorf("%w: %w", ErrRejected, err)
}

// decompress returns the archive in r. Like containerd, it detects the compression from the first bytes.
func decompress(r *bufio.Reader) (io.ReadCloser, error) {
	head, _ := r.Peek(4) // input under 4 bytes is treated as uncompressed
	isSkippableFrame := len(head) == 4 && head[0]&0xf0 == 0x50 && string(head[1:]) == "\x2a\x4d\x18"

	switch {
	case bytes.HasPrefix(head, []byte("\x1f\x8b\x08")):
		return gzip.NewReader(r)
	case string(head) == "\x28\xb5\x2f\xfd", isSkippableFrame:
		decoder, err := zstd.NewReader(r, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(maxZstdWindow))
		if err != nil {
			return nil, err
		}
		return decoder.IOReadCloser(), nil
	}
	return io.NopCloser(r), nil
}

var errBomb = fmt.Errorf("the decompressed layer exceeds the size limit (%d MiB plus %d times its compressed size)",
	baseBytes>>20, maxRatio)

// A limitedReader fails once its byte limit is exceeded or stop returns an error.
type limitedReader struct {
	r    io.Reader
	left int64
	stop func() error
}

func (l *limitedReader) Read(p []byte) (int, error) {
	if err := l.stop(); err != nil {
		return 0, err
	}
	if l.left < 0 {
		return 0, errBomb
	}
	n, err := l.r.Read(p)
	l.left -= int64(n)
	return n, err
}

// isDiskError reports whether err comes from a file operation rather than from the layer's content.
func isDiskError(err error) bool {
	_, ok := errors.AsType[*fs.PathError](err)
	return ok
}
