package ingest

import (
	"context"
	"fmt"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

// The size of a blob comes from the upstream's headers or from a manifest. Both can be wrong; only the digest decides.
// While the two agree, nothing is checked. Otherwise the Reader measures the blob, which costs one more read of
// it.

// maxMeasured limits the blobs whose measured size is remembered.
const maxMeasured = 4096

// isDoubtful reports whether the blob's size must be measured before the blob is read: the sizes from the upstream, the
// manifest and list disagree, or none of them is usable. announced is the upstream's size, negative for none. list may
// be nil.
func (r *Reader) isDoubtful(list *piece.List, announced int64) bool {
	if r.sizeIsProven.Load() {
		return false
	}
	inManifest := r.demand.ManifestSize()
	if list != nil {
		upstreamDiffers := announced >= 0 && announced != list.Size()
		manifestDiffers := inManifest > 0 && inManifest != list.Size()
		return upstreamDiffers || manifestDiffers
	}
	if _, wasMeasured := r.upstreams.measured.Get(r.digest); wasMeasured {
		return true
	}
	if announced < 0 {
		return inManifest == 0 || inManifest > piece.MaxBlobSize
	}
	return inManifest > 0 && inManifest != announced
}

// proveSize measures the blob. Without a piece list, it issues one with that size. If list has another size, it
// refutes the list.
func (r *Reader) proveSize(ctx context.Context, list *piece.List) error {
	size, err := r.upstreams.measure(ctx, r.blob(), r.demand.ManifestSize())
	if err != nil {
		return err
	}
	if list != nil && list.Size() != size {
		r.local.Refute(list)
		return fmt.Errorf("blob %s is %d bytes long, but its transfer metadata specifies %d bytes: %w",
			r.digest, size, list.Size(), &oci.MismatchError{Digest: r.digest, Piece: -1})
	}
	r.sizeIsProven.Store(true)
	if list != nil {
		return nil
	}
	return r.issueList(size)
}

// issueList issues the piece list of the blob with the size that the upstream has announced or, if that is negative,
// with the manifest's.
func (r *Reader) issueList(size int64) error {
	r.sizeFromManifest = size < 0
	if r.sizeFromManifest {
		size = r.demand.ManifestSize()
	}
	if err := checkMaxSize(r.digest, size); err != nil {
		return err
	}
	return r.local.UseList(piece.Common(r.digest, size))
}

// checkMaxSize returns oci.ErrUnavailable when a blob of size bytes is too large for a piece list.
func checkMaxSize(d oci.Digest, size int64) error {
	if size > piece.MaxBlobSize {
		return fmt.Errorf("blob %s is too large for peer-to-peer transfer (%d bytes): %w", d, size, oci.ErrUnavailable)
	}
	return nil
}
