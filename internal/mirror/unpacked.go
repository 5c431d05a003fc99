package mirror

import (
	"context"
	"io"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer"
)

// UnpackedLayer opens the unpacked layer d of size bytes, from this node's disk or from other nodes. It checks no
// permission: the caller has done that for the original layer. The caller closes the Blob.
func (m *Mirror) UnpackedLayer(ctx context.Context, d oci.Digest, size int64) (Blob, error) {
	return m.openWhole(ctx, transfer.Want{Repository: oci.UnpackedLayers(), Digest: d, Size: size})
}

// StoreUnpackedLayer is UnpackedLayer for a caller that will hard-link the blob's file. It blocks until the file is
// whole and verified, and calls progress whenever more of it is.
func (m *Mirror) StoreUnpackedLayer(ctx context.Context, d oci.Digest, size int64, progress func()) error {
	b, err := m.UnpackedLayer(ctx, d, size)
	if err != nil {
		return err
	}
	defer func() { _ = b.Close() }()
	if m.store.Unwritable() && !m.isStored(d) { // the blob would pass through in vain
		return blobstore.ErrNotStored
	}
	// Reading as a client does gives the blob a client's priority, and finds and repairs damage on disk.
	skip := skippingWriter(func() {
		m.store.ExpectHardLink(d)
		progress()
	})
	if err := b.WriteRange(ctx, skip, 0, b.Size()); err != nil {
		return err
	}
	return m.download(ctx, transfer.Want{Repository: oci.UnpackedLayers(), Digest: d, Size: size})
}

// A skippingWriter discards bytes, and calls itself after each write. It seeks over those that come from a file.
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
