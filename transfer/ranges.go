package transfer

import (
	"context"
	"io"
	"log/slog"

	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/progress"
)

// OpenColdRange requests n bytes at off directly from the upstream, for a blob that no node has or is fetching. The
// data is neither verified nor cached, so it must never add up to a whole blob. The caller must close the body.
//
// If ok is false, the caller must use Get instead: either the farm may have the blob, or this node is not allowed or
// not able to download the range.
func (mgr *Manager) OpenColdRange(ctx context.Context, w Want, off, n int64) (_ io.ReadCloser, ok bool) {
	defer progress.From(ctx).Open(timing.StallTimeout)()
	if !mgr.mayReadRanges(w.Repository) || !mgr.isCold(ctx, w.Digest) {
		return nil, false
	}
	body, err := mgr.upstreams.Open(ctx, w.access(), w.Digest, off, n)
	if err != nil { // another node may reach the upstream
		mgr.log.Debug("cannot download part of a blob from the upstream", slog.String("digest", w.Digest.String()),
			slog.Any("error", err))
		return nil, false
	}
	if body.Skip > 0 { // the upstream ignores ranges
		_ = body.Close()
		return nil, false
	}
	return coldRange{body, mgr.resources, w.Digest}, true
}

// mayReadRanges reports whether this node may download ranges of blobs it does not own from repo's upstream.
func (mgr *Manager) mayReadRanges(repo oci.Repository) bool {
	if mgr.isHosted(repo) || mgr.connectionsTo(repo) <= 0 {
		return false
	}
	return mgr.hasEgress() && mgr.tracker.AllowsFallback()
}

// isCold reports whether it is certain that no node, including this one, has or fetches any part of a blob.
func (mgr *Manager) isCold(ctx context.Context, d oci.Digest) bool {
	if mgr.find(d) != nil || mgr.store.HasPartial(d) {
		return false
	}
	if _, err := mgr.store.Stat(d); err == nil {
		return false
	}
	return mgr.tracker.IsCold(ctx, d)
}

// A coldRange counts the bytes of a range that is passed through from the upstream.
type coldRange struct {
	io.ReadCloser
	resources *resources
	digest    oci.Digest
}

func (r coldRange) Read(p []byte) (int, error) {
	n, err := r.ReadCloser.Read(p)
	r.resources.traffic.AddUpstream(r.digest, n)
	r.resources.traffic.ColdRangeBytes.Add(int64(n))
	return n, err
}
