package rollout

import (
	"context"
	"encoding/json"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

const (
	// removalKeys is the prefix of the settings that store removals. The keys continue with "TIME IMAGE", and the
	// values list the image's parts. Earlier releases distribute these settings with the plan, but cannot decode them
	// as warm-up jobs and therefore ignore them.
	removalKeys = state.WarmKeys + "-removed/"
	// removalTime is the layout of the time in a key. It sorts chronologically.
	removalTime = "2006-01-02T15:04:05.000000000Z"
	// maxRemovalBytes limits the size of all removals in the plan. The oldest move to the removal log.
	maxRemovalBytes = maxPlanBytes / 8
	// maxRemovedParts keeps a removal within the size limit of one setting.
	maxRemovedParts = 400
	// removalCallWait is how long a node leaves a new removal to the command's own call.
	removalCallWait = 10 * time.Second
)

// RemovalRecord is the kind of the store's records that show which removals this node has applied. The node must keep
// them when it moves to another farm. Otherwise, a restored catalog would delete images that have been pulled again.
const RemovalRecord = "removal"

// A removal records that an operator has removed a cached image. It is part of the plan, so that a host that was off,
// drained or unreachable removes its copy when it returns.
type removal struct {
	key   string
	at    time.Time
	image oci.Image
	parts []oci.Digest
}

func parseRemoval(s catalog.Setting) (r removal, ok bool) {
	rest, isRemoval := strings.CutPrefix(s.Key, removalKeys)
	at, name, _ := strings.Cut(rest, " ")
	if !isRemoval || json.Unmarshal(s.Value, &r.parts) != nil {
		return r, false
	}

	var timeErr, nameErr error
	r.key = s.Key
	r.at, timeErr = time.Parse(removalTime, at)
	r.image, nameErr = oci.ParseImage(name)
	return r, timeErr == nil && nameErr == nil
}

// recordRemoval returns the actions that add the removal of image to the plan, and move the oldest removals to the
// removal log if there are too many.
func recordRemoval(v catalog.View, image oci.Image, parts []oci.Digest) []catalog.Action {
	digests := []oci.Digest{image.Digest}
	for _, d := range parts {
		if d != image.Digest && len(digests) < maxRemovedParts {
			digests = append(digests, d)
		}
	}

	key := removalKeys + time.Now().UTC().Format(removalTime) + " " + image.ByDigest().String()
	raw, _ := json.Marshal(digests) //nolint:errchkjson // it has only digests
	actions := []catalog.Action{catalog.SetSetting{Key: key, Value: raw}}

	var oldest []catalog.Setting
	excess := settingBytes(v, removalKeys) + len(key) + len(raw) - maxRemovalBytes
	for s := range v.Settings(removalKeys, "") {
		if excess <= 0 {
			break
		}
		excess -= len(s.Key) + len(s.Value)
		oldest = append(oldest, s)
	}
	return append(actions, moveToRemovalLog(v, oldest)...)
}

// lastRemoval returns the latest removal of image, or the zero removal if the plan has none.
func (p *imagePlan) lastRemoval(image oci.Image) removal {
	for _, r := range slices.Backward(p.Removals) {
		if r.image == image.ByDigest() {
			return r
		}
	}
	return removal{}
}

// remove removes the given parts of an image from this node's cache; see cache.remove. The caller must hold
// s.removing.
func (s *server) remove(ctx context.Context, image oci.Image, parts []oci.Digest, removedAt time.Time) error {
	// Stop the image's tasks first, because they would keep its layers public and fetch it again. Do not wait for the
	// catalog replica instead, because a pull could meanwhile copy the image to a host that has already removed it.
	for _, d := range parts {
		s.warmer.removed.Add(image.ByDigest().At(d))
	}
	if _, err := s.Sync(ctx, &rolloutpb.SyncRequest{}); err != nil {
		return err
	}
	return s.cache.remove(ctx, image, parts, removedAt)
}

func (s *server) markApplied(r removal) {
	_ = s.deps.Store.PutRecord(RemovalRecord, r.key, []byte("{}"), time.Time{}) // without it, r is only applied again
}

// applyMissedRemovals applies the removals that this node has missed, whenever wake signals, until ctx is done.
func (s *server) applyMissedRemovals(ctx context.Context, cl *client, wake <-chan struct{}) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-wake:
		}

		p := s.follower.latest().plan
		s.applyAllMissed(ctx, p.Removals)
		if p.Hash == nil { // a plan from disk has no RemovalLogEnd
			continue
		}
		if err := s.applyRemovalLog(ctx, cl, p.RemovalLogEnd); err != nil && ctx.Err() == nil {
			s.log.Warn("cannot check for images that were removed while this node was unreachable, retrying",
				slog.Any("error", err))
		}
	}
}

// applyAllMissed calls applyIfMissed for each removal. It logs any errors, and reports whether there were none.
func (s *server) applyAllMissed(ctx context.Context, removals []removal) (ok bool) {
	ok = true
	for _, r := range removals {
		err := s.applyIfMissed(ctx, r)
		if ctx.Err() != nil {
			return false
		}
		if err != nil {
			ok = false
			s.log.Warn("cannot remove an image that was removed while this node was unreachable, retrying",
				slog.String("image", r.image.String()), slog.Any("error", err))
		}
	}
	return ok
}

// applyIfMissed applies r unless this node has already done so. It leaves the parts that the upstream has supplied
// again since the removal, or that a server has kept for another image.
func (s *server) applyIfMissed(ctx context.Context, r removal) error {
	if s.deps.Store.HasRecord(RemovalRecord, r.key) {
		return nil
	}
	if err := sleep.For(ctx, min(removalCallWait, time.Until(r.at.Add(removalCallWait)))); err != nil {
		return err
	}

	s.removing.Lock()
	defer s.removing.Unlock()
	if s.deps.Store.HasRecord(RemovalRecord, r.key) {
		return nil
	}

	if parts := s.missedParts(ctx, r); len(parts) > 0 {
		if err := s.remove(ctx, r.image, parts, r.at); err != nil {
			return err
		}
	}
	s.markApplied(r)
	return nil
}

// missedParts returns the parts that this node must still remove for r, or nil if it has none of them.
func (s *server) missedParts(ctx context.Context, r removal) []oci.Digest {
	// This node may have manifests that no reachable host had when the command ran.
	all := s.storedContent(ctx, r.image.Digest).sizes
	for _, d := range r.parts {
		all[d] = 0
	}

	parts := slices.Collect(maps.Keys(all))
	linkedAt := func(d oci.Digest) time.Time { return s.deps.Images.LinkedAt(r.image.Repository, d) }
	parts = slices.DeleteFunc(parts, func(d oci.Digest) bool { return linkedAt(d).After(r.at) })
	if !slices.ContainsFunc(parts, func(d oci.Digest) bool { return s.isStored(d) || !linkedAt(d).IsZero() }) {
		return nil
	}

	// A node can store a part without a link, so its own links do not show whether the image is in use again.
	isPulled, isOpen := s.deps.Images.LinkedSince(ctx, r.image, r.at)
	switch {
	case isOpen:
		return nil
	case isPulled, s.follower.latest().plan.requires(r.image): // it may be private now, so old links must still go
		return slices.DeleteFunc(parts, func(d oci.Digest) bool { return linkedAt(d).IsZero() })
	}
	return parts
}

// requires reports whether image is pinned or kept warm.
func (p *imagePlan) requires(image oci.Image) bool {
	for _, pin := range p.Pins {
		if pin.Name.ByDigest() == image.ByDigest() {
			return true
		}
	}
	return slices.ContainsFunc(p.WarmupJobs, func(w warmupJob) bool { return w.Image.ByDigest() == image.ByDigest() })
}
