package transfer

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/piece"
)

// The size of a blob comes from the upstream's headers or from a manifest. Both can be wrong; only the digest decides. While
// the two agree, nothing is checked. Otherwise the upstreamReader measures the blob, which costs one more read of it.

const (
	// maxMeasured limits the blobs whose measured size is remembered, and measuredFor is how long it is.
	maxMeasured, measuredFor = 4096, 10 * time.Minute
	// maxBlobBytes is the size of the largest blob that can have a piece list.
	maxBlobBytes = piece.MaxCount * piece.MaxSize
)

// isDoubtful reports whether the blob's size must be measured before the blob is read. That is so when the sizes from the
// upstream (announced; negative for none), the manifest and list disagree, or none is known. Without a list (nil), it is also
// so when an earlier fetch has measured the blob. If the upstream announces no size, an impossible size is doubtful, and so is a
// large one from an ordinary member. The result is false once this reader has measured the blob.
func (u *upstreamReader) isDoubtful(list *piece.List, announced int64) bool {
	claimed := u.s.claimedSize()
	if u.measured.Load() {
		return false
	}
	if list != nil {
		return announced >= 0 && announced != list.Size() || claimed > 0 && claimed != list.Size()
	}
	if _, wasMeasured := u.s.e.measured.Get(u.s.digest); wasMeasured {
		return true
	}
	if announced < 0 {
		return claimed == 0 || claimed > maxBlobBytes || claimed > maxUnprovenList && u.s.provenSize() == 0
	}
	return claimed > 0 && claimed != announced
}

// measure finds out the size of the blob: it reads the whole blob from the upstream, unless the size is cached, and caches the
// result. Without a piece list, it issues one with that size. If list has another size, measure deletes the pieces and ends
// the swarm: clients start again. It fails when list is wrong, and when the upstream gives no answer or sends another content.
func (u *upstreamReader) measure(ctx context.Context, r Reader, list *piece.List) error {
	size, known := u.s.e.measured.Get(u.s.digest)
	if !known {
		var err error
		if size, err = u.source.MeasureBlob(ctx, r, u.s.digest, u.s.claimedSize()); err != nil {
			return fmt.Errorf("size of %s: %w", u.s.digest, err)
		}
		u.s.e.measured.Set(u.s.digest, size)
		u.s.log.Info("blob was measured, because its size was in doubt", slog.Int64("bytes", size))
	}
	if list != nil && list.Size() != size {
		u.s.piecesDoNotLeadToDigest(list)
		return fmt.Errorf("%s has %d bytes, its piece list says %d: %w", u.s.digest, size, list.Size(), &oci.MismatchError{Digest: u.s.digest, Piece: -1})
	}
	u.measured.Store(true)
	if list != nil {
		return nil
	}
	return u.issueList(size)
}

// issueList issues the piece list of the blob with the size that the upstream has announced or, if that is negative, with the
// one that a manifest claims. It fails when the size is too large, when the partial blob cannot be opened, and when the swarm is over.
func (u *upstreamReader) issueList(size int64) error {
	if u.claimedOnly = size < 0; u.claimedOnly {
		size = u.s.claimedSize()
	}
	if err := checkMaxSize(u.s.digest, size); err != nil {
		return err
	}
	return u.s.useList(piece.Issue(u.s.digest, size, piece.SizeFor(size), u.cfg.Self.ID), "")
}

// checkMaxSize fails with oci.ErrUnavailable when a blob of size bytes is too large for a piece list.
func checkMaxSize(d oci.Digest, size int64) error {
	if size > maxBlobBytes {
		return fmt.Errorf("%s has too many bytes for a piece list (%d): %w", d, size, oci.ErrUnavailable)
	}
	return nil
}
