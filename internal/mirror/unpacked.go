package mirror

import (
	"context"
	"io"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer"
)

// UnpackedLayer opens the unpacked layer d, which is size bytes long, from this node's disk or from other nodes. The
// caller must have authorized access to the original layer, and must close the Blob.
func (m *Mirror) UnpackedLayer(ctx context.Context, d oci.Digest, size int64) (Blob, error) {
	return m.openWhole(ctx, transfer.BlobRequest{Repository: oci.UnpackedLayers(), Digest: d, Size: size})
}

// StoreUnpackedLayer is like UnpackedLayer, but for callers that will hard-link the blob's file. It blocks until the
// file is complete and verified, calling progress as data becomes available.
func (m *Mirror) StoreUnpackedLayer(ctx context.Context, d oci.Digest, size int64, progress func()) error {
	b, err := m.UnpackedLayer(ctx, d, size)
	if err != nil {
		return err
	}
	defer func() { _ = b.Close() }()

	if m.store.Unwritable() && !m.isStored(d) { // fail early if the download cannot be stored
		return blobstore.ErrNotStored
	}

	// Read the blob like a client, to get client priority and to detect and repair corruption on disk.
	skip := skippingWriter(func() {
		m.store.ExpectHardLink(d)
		progress()
	})
	if err := b.WriteRange(ctx, skip, 0, b.Size()); err != nil {
		return err
	}

	return m.download(ctx, transfer.BlobRequest{Repository: oci.UnpackedLayers(), Digest: d, Size: size})
}

// A skippingWriter is a progress callback that discards the data written to it. It seeks past file data instead of
// reading it.
type skippingWriter func()

func (progress skippingWriter) Write(p []byte) (int, error) {
	progress()
	return len(p), nil
}

func (progress skippingWriter) ReadFrom(r io.Reader) (int64, error) {
	defer progress()
	if limited, ok := r.(*io.LimitedReader); ok {
		if file, ok := limited.R.(io.Seeker); ok {
			_, err := file.Seek(limited.N, io.SeekCurrent)
			return limited.N, err
		}
	}
	return io.Copy(io.Discard, r)
}
