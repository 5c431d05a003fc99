package ingest

import (
	"context"
	"fmt"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
)

// A blob's size comes from the upstream's headers or from a manifest, and either can be wrong. If they disagree, the
// Reader measures the blob by downloading it an extra time and verifying its digest.

// maxMeasured is the capacity of the measured-size cache.
const maxMeasured = 4096

// needsSizeCheck reports whether the blob must be measured because its size is unknown or disputed. It compares the
// sizes in the manifest, in the piece list (which may be nil) and in the upstream's response (negative if unknown).
func (r *Reader) needsSizeCheck(list *piece.List, announced int64) bool {
	if r.sizeVerified.Load() {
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

// verifySize measures the blob and marks list as invalid if it has the wrong size. If list is nil, verifySize creates a
// list with the measured size.
func (r *Reader) verifySize(ctx context.Context, list *piece.List) error {
	size, err := r.upstreams.measure(ctx, r.blob(), r.demand.ManifestSize())
	if err != nil {
		return err
	}
	if list != nil && list.Size() != size {
		r.local.Refute(list)
		return fmt.Errorf("blob %s is %d bytes long, but its transfer metadata specifies %d bytes: %w",
			r.digest, size, list.Size(), &oci.MismatchError{Digest: r.digest, Piece: -1})
	}

	r.sizeVerified.Store(true)
	if list != nil {
		return nil
	}
	return r.issueList(size)
}

// issueList creates the blob's piece list. If size is negative, it uses the size from the manifest.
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
