package rollout

import (
	"context"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// Pulls do not look up a pinned tag, so the farm does not notice if an operator corrects the tag at the upstream. It
// therefore looks up the tag when the pin ends, because an outage could otherwise serve the version that was rolled
// back. The pin's record stays in the catalog until a server has recorded the upstream's response, which covers pins
// that expire, that a block removes, and that end during an outage.

// lookUpUnpinned looks up the tags that a command has just unpinned. It does not wait long for the upstream, and leaves
// failures to followEndedPins.
func (o *Operator) lookUpUnpinned(ctx context.Context, images []oci.Image) {
	ctx, cancel := context.WithTimeout(ctx, timing.DirectRequestWait)
	defer cancel()

	var lookups sync.WaitGroup
	for _, image := range images {
		lookups.Go(func() { _, _ = o.resolve(ctx, image.ByTag()) })
	}
	lookups.Wait()
}

// followEndedPins periodically looks up the tags whose pins have ended, while this node leads the catalog. It returns
// when ctx is done, or immediately on an agent.
func (o *Operator) followEndedPins(ctx context.Context) {
	for o.deps.Members.Self().Server && sleep.For(ctx, o.cfg.PollInterval) == nil {
		if o.deps.Catalog.Status().Leader == o.deps.Members.Self().ID {
			o.finishEndedPins(ctx)
		}
	}
}

// finishEndedPins looks up the tags whose pins have ended, and deletes the records of those that need no retry.
func (o *Operator) finishEndedPins(ctx context.Context) {
	v := o.deps.Catalog.Local()
	records := endedPinRecords(v)
	isFinished := make([]bool, len(records))

	var lookups errgroup.Group
	lookups.SetLimit(maxResolves)
	for i, record := range records {
		name := strings.TrimPrefix(record.Key, state.PinRecordKeys)
		hasHistory := v.Setting(state.PinHistoryKeys+name) != nil // limits the retries to pinHistoryTTL
		lookups.Go(func() error {
			tag, err := oci.ParseImage(name)
			hasUpstream := err == nil && !o.deps.Hosted.Hosts(tag.Repository)
			isFinished[i] = !hasUpstream || o.recordTag(ctx, tag) || !hasHistory
			return nil
		})
	}
	_ = lookups.Wait()

	// Ignore errors, because the next call tries again. A record with another index belongs to a later pin.
	_ = o.transactIfNeeded(ctx, func(v catalog.View) (actions []catalog.Action) {
		for _, now := range endedPinRecords(v) {
			i := slices.IndexFunc(records, func(s catalog.Setting) bool { return s.Key == now.Key })
			if i >= 0 && isFinished[i] && records[i].Index == now.Index {
				actions = append(actions, catalog.SetSetting{Key: now.Key})
			}
		}
		return actions
	})
}

// recordTag looks up tag, and reports whether a server has recorded the response. Earlier releases never record it.
func (o *Operator) recordTag(ctx context.Context, tag oci.Image) bool {
	q := &rolloutpb.ResolveRequest{Image: tag.String(), RecordOnly: true}
	r, err := invoke(ctx, o.client, o.resolvingMember(), callResolve, q)
	return err == nil && r.GetRecorded()
}

// endedPinRecords returns the records whose tags are no longer pinned.
func endedPinRecords(v catalog.View) (records []catalog.Setting) {
	for s := range v.Settings(state.PinRecordKeys, "") {
		if _, isPinned := v.Pin(strings.TrimPrefix(s.Key, state.PinRecordKeys)); !isPinned {
			records = append(records, s)
		}
	}
	return records
}
