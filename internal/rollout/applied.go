package rollout

import (
	"encoding/json"
	"log/slog"
	"maps"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// The kind and key of the store's record for appliedPins.
const appliedKind, appliedKey = "engine", "applied-pins"

// A deployments map has the pins that this host's engine must follow. Each key includes the tag and the digest. Each
// value is the start of the image's latest warm-up job, so repeating the job is a new deployment.
type deployments map[oci.Image]time.Time

// appliedPins remembers the deployments for which p2pengine has moved the engine's tags; see
// p2pengineapi.Order.Applied. The node stores this state so that it survives restarts of both programs. If the record
// is lost, p2pengine applies each deployment once more.
type appliedPins struct {
	store *blobstore.Store
	log   *slog.Logger

	mu      sync.Mutex
	applied deployments // nil until it is read from the store; never modified in place
}

func (a *appliedPins) get() deployments {
	a.mu.Lock()
	defer a.mu.Unlock()

	if a.applied == nil {
		a.applied = deployments{}
		if raw, _, err := a.store.Record(appliedKind, appliedKey); err == nil {
			_ = json.Unmarshal(raw, &a.applied) // a damaged record counts as lost
		}
	}
	return a.applied
}

// has reports whether p2pengine has applied pin for the deployment that started at since, or for a later one.
func (a *appliedPins) has(pin oci.Image, since time.Time) bool {
	appliedFor, ok := a.get()[pin]
	return ok && !since.After(appliedFor)
}

// update records which of the current deployments r completes, and forgets all former deployments. r must be
// p2pengine's report on the orders for these deployments.
func (a *appliedPins) update(current deployments, r p2pengineapi.Report) {
	before, after := a.get(), deployments{}
	for pin, since := range current {
		state := r.Images[pin.ByDigest()]
		switch {
		case a.has(pin, since):
			after[pin] = before[pin]
		case state.Present && state.Error == "" && !r.NoTagList: // without the list, p2pengine misses aliases
			after[pin] = since
		}
	}
	if maps.EqualFunc(before, after, time.Time.Equal) {
		return
	}

	a.mu.Lock()
	a.applied = after
	a.mu.Unlock()

	raw, err := json.Marshal(after)
	if err == nil {
		err = a.store.PutRecord(appliedKind, appliedKey, raw, time.Time{})
	}
	if err != nil {
		a.log.Warn("cannot store which pins p2pengine has applied", slog.Any("error", err))
	}
}

// deploymentsOf returns the deployments of the tags in orders.
func (d *Dispatcher) deploymentsOf(orders []p2pengineapi.Order) deployments {
	latest := map[oci.Image]time.Time{}
	self := d.deps.Members.Self()
	for _, w := range d.follower.latest().plan.WarmupJobs {
		if image := w.Image.ByDigest(); w.Engine && w.Hosts.selects(self) && w.engineSince().After(latest[image]) {
			latest[image] = w.engineSince()
		}
	}

	all := deployments{}
	for _, order := range orders {
		for _, tag := range order.Tags {
			all[order.Pin(tag)] = latest[order.Image]
		}
	}
	return all
}

// markApplied adds to each order's Applied field the tags that p2pengine has already moved for their current
// deployments.
func (d *Dispatcher) markApplied(orders []p2pengineapi.Order) {
	current := d.deploymentsOf(orders)
	for i, order := range orders {
		for _, tag := range order.Tags {
			if pin := order.Pin(tag); d.applied.has(pin, current[pin]) {
				orders[i].Applied = append(orders[i].Applied, tag)
			}
		}
	}
}

// recordApplied updates d.applied from a report, unless the report refers to outdated orders.
func (d *Dispatcher) recordApplied(r p2pengineapi.Report) {
	orders := d.orders()
	current := d.deploymentsOf(orders.Images)
	if r.Version == orders.Version && r.Version == d.orders().Version { // the plan may change between these reads
		d.applied.update(current, r)
	}
}
