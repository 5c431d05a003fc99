package hosted

import (
	"context"
	"encoding/json"
	"log/slog"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
)

// maxScheduleDelay is the longest time between two checks of whether a collection is due.
const maxScheduleDelay = 10 * time.Minute

// A schedule records when the current collection interval began. The catalog stores it as JSON, because no server may
// run or lead for a whole interval.
type schedule struct {
	Since time.Time `json:"since"`
	// Rules is the hash of the retention rules in effect, or 0 if there are none or they are suspended.
	Rules uint32 `json:"rules"`
	// RulesSince is when Rules last changed.
	RulesSince time.Time `json:"rules_since"`
}

// collectLoop runs Retain and Collect every Config.CollectInterval until ctx is done, logging any errors. It skips
// runs while this node is not the catalog leader or collection is paused. If CollectInterval is 0, it returns
// immediately.
func (r *Registry) collectLoop(ctx context.Context) {
	if r.cfg.CollectInterval == 0 {
		return
	}

	// A server deletes no blobs during its first grace period, and the other servers may have started a little later.
	earliest := time.Now().Add(min(r.cfg.CollectInterval, 2*r.cfg.Grace))
	tick := time.NewTicker(min(r.cfg.CollectInterval/4, maxScheduleDelay))
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}

		status := r.catalog.Status()
		if status.Leader != r.cfg.Node || r.CollectionPaused(ctx) {
			continue
		}
		isDue, mayRetain := r.advanceSchedule(ctx, earliest)
		if !isDue {
			continue
		}

		if mayRetain {
			r.retainOnSchedule(ctx)
		}
		c, err := r.collect(ctx, false, status.Catalog)
		if err != nil {
			r.log.Warn("garbage collection of hosted content did not complete", slog.Any("error", err))
			continue
		}
		r.log.Info("garbage collection of hosted content completed", slog.Int("links", len(c.RepoLinks)),
			slog.Int("servers", len(c.Servers)))
	}
}

// advanceSchedule reports whether a collection is due, and if so starts the next interval. No collection is due before
// earliest. mayRetain is false for one interval after other retention rules take effect, so that the operator can test
// them first.
func (r *Registry) advanceSchedule(ctx context.Context, earliest time.Time) (isDue, mayRetain bool) {
	now := time.Now().UTC()
	hasElapsed := func(since time.Time) bool {
		return now.Sub(since).Abs() >= r.cfg.CollectInterval // a clock may have been far ahead
	}

	v, err := r.catalog.Content(ctx)
	if err != nil {
		return false, false
	}
	var rules uint32
	if r.CheckRules(v) == nil {
		rules = r.cfg.RulesHash()
	}

	var s schedule
	isNew := json.Unmarshal(v.Setting(state.CollectionKey), &s) != nil
	rulesChanged := isNew || s.Rules != rules
	isDue = !isNew && hasElapsed(s.Since) && !now.Before(earliest)
	if !rulesChanged && !isDue {
		return false, false
	}

	if isNew || isDue {
		s.Since = now
	}
	if rulesChanged {
		s.Rules = rules
		s.RulesSince = now
	}

	raw, _ := json.Marshal(s) //nolint:errchkjson // it has only a number and valid times
	_, err = r.apply(ctx, catalog.SetSetting{Key: state.CollectionKey, Value: raw})
	return isDue && err == nil, hasElapsed(s.RulesSince)
}

const (
	// collectAfter is the catalog setting that suspends scheduled collections until the given RFC 3339 time.
	collectAfter = "collect_after"
	// collectionPause is how long scheduled collections are suspended after a catalog is restored.
	collectionPause = 7 * 24 * time.Hour
)

// CollectionPause returns a catalog setting that suspends scheduled garbage collection across the farm for a week.
// Direct calls to Collect are not affected.
//
// The setting is added to a restored catalog, which may not reference every blob that is still needed. The pause gives
// an operator time to notice missing images.
func CollectionPause() catalog.Setting {
	return catalog.Setting{Key: collectAfter, Value: []byte(time.Now().Add(collectionPause).UTC().Format(time.RFC3339))}
}

// CollectionPaused reports whether scheduled collections are paused. It also returns true when the catalog cannot be
// read.
func (r *Registry) CollectionPaused(ctx context.Context) bool {
	text, err := r.catalog.Setting(ctx, collectAfter, false)
	if err != nil || len(text) == 0 {
		return err != nil
	}
	after, err := time.Parse(time.RFC3339, string(text))
	return err == nil && time.Now().Before(after)
}
