package rollout

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// maxPinHistory is the maximum number of history entries per tag.
	maxPinHistory = 20
	// maxPinHistories limits the number of tags that have a history. It is twice the number of pins that fit in the
	// plan.
	maxPinHistories = 20_000
	// pinHistoryTTL is how long an unpinned tag keeps its history after its last pin.
	pinHistoryTTL = 90 * 24 * time.Hour
)

// parsePinHistory decodes a tag's pin history. It returns nil if the data is corrupt.
func parsePinHistory(raw []byte) []imageapi.Push {
	var history []imageapi.Push
	if json.Unmarshal(raw, &history) != nil {
		return nil
	}
	return history
}

// recordEngines returns the actions that record which engines were warmed with image, or nil if q.Engine is false. The
// engines apply every tag that is pinned to image, so q.Hosts is added to EngineHosts in each tag's history.
func recordEngines(v catalog.View, image oci.Image, q change) (actions []catalog.Action) {
	if !q.Engine {
		return nil
	}

	for pin := range v.Pins() {
		name, err := oci.ParseImage(pin.Name)
		if err != nil || name.At(pin.Digest).ByDigest() != image.ByDigest() {
			continue
		}
		if _, isHeld := heldPin(v, name); !isHeld {
			actions = append(actions, recordPin(v, name.At(pin.Digest), false, q)...)
		}
	}

	return actions
}

// recordPin returns the action that adds a pin to its tag's history. It returns nil if a new history would exceed
// maxPinHistories. isMove indicates that the tag resolved to another digest until now. Such a pin always gets an entry,
// even if it repeats the last pin, because a push or retag has come in between.
//
// If the pin replaces a hold, the held digest is recorded too. Holds are not recorded any earlier, so that a failed
// deployment leaves no entry.
func recordPin(v catalog.View, pin oci.Image, isMove bool, q change) []catalog.Action {
	key := state.PinHistoryKeys + pin.ByTag().String()
	history := parsePinHistory(v.Setting(key))
	if len(history) == 0 && len(slices.Collect(v.Settings(state.PinHistoryKeys, ""))) >= maxPinHistories {
		return nil
	}

	if held, isHeld := heldPin(v, pin); isHeld {
		history = withPin(v, history, pin.At(held.Digest), false, q)
	}
	history = withPin(v, history, pin, isMove, q)
	if q.Engine {
		history[0].EngineHosts = joinHosts(history[0].EngineHosts, q.Hosts.Text)
	}

	raw, _ := json.Marshal(history[:min(len(history), maxPinHistory)]) //nolint:errchkjson // only strings and times
	return []catalog.Action{catalog.SetSetting{Key: key, Value: raw}}
}

// withPin adds pin's digest to the front of history if isMove is set or the newest entry has another digest. It also
// updates the entry's EngineHosts from the warm-up jobs for that digest.
func withPin(v catalog.View, history []imageapi.Push, pin oci.Image, isMove bool, q change) []imageapi.Push {
	if isMove || len(history) == 0 || history[0].Digest != pin.Digest {
		history = slices.Insert(history, 0,
			imageapi.Push{Digest: pin.Digest, Pin: true, Time: time.Now().UTC(), User: q.User, Node: q.Node})
	}

	for _, w := range warmupJobsIn(v, state.WarmKeys+pin.ByDigest().String()) {
		if w.Engine {
			history[0].EngineHosts = joinHosts(history[0].EngineHosts, w.Hosts.Text)
		}
	}
	return history
}

// oldPinHistories returns the keys of the histories that have outlived pinHistoryTTL.
func oldPinHistories(v catalog.View) (keys []string) {
	for s := range v.Settings(state.PinHistoryKeys, "") {
		if _, pinned := v.Pin(strings.TrimPrefix(s.Key, state.PinHistoryKeys)); pinned {
			continue
		}
		if history := parsePinHistory(s.Value); len(history) == 0 || time.Since(history[0].Time) > pinHistoryTTL {
			keys = append(keys, s.Key)
		}
	}
	return keys
}

// History returns the pin history and current pin of the first tag in q.Images. For a hosted tag, the history also
// includes pushes. If the name has a digest instead of a tag, History returns the pins and pushes of that digest.
func (o *Operator) History(ctx context.Context, q imageapi.Request) (out imageapi.Result, err error) {
	if f, ok := o.digestSelection(q); ok {
		out.History, err = o.digestHistory(ctx, q.Images[0], f)
		o.addRemovers(ctx, q, f, out.History)
		return out, err
	}

	images, p, err := o.begin(ctx, q, true)
	if err != nil {
		return out, err
	}
	tag := images[0].ByTag()
	out.Pins = o.describe(imageapi.Image{Name: tag}).Pins
	out.History, err = o.history(ctx, p, tag)
	o.addRemovers(ctx, q, audit.Filter{Image: tag}, out.History)
	return out, err
}

// addRemovers sets RemovedBy in the entries whose manifest or tag is gone, from the events that f selects. It does
// nothing for a deployer, who may not read events.
func (o *Operator) addRemovers(ctx context.Context, q imageapi.Request, f audit.Filter, history []imageapi.Push) {
	isGone := func(entry imageapi.Push) bool { return entry.Removed || entry.TagDeleted }
	if q.User != "" || !slices.ContainsFunc(history, isGone) {
		return
	}

	name := f.Image
	f.Image.Tag = "" // a manifest can also be removed by digest or under another tag
	f.Actions = []audit.Action{audit.Delete, audit.Remove, audit.Expire}
	events, _, _ := o.deps.Catalog.Events(ctx, f) // it fails only on an agent
	removers := map[oci.Image]string{}
	for _, e := range slices.Backward(events) {
		remover := e.Actor.String()
		if e.Action == audit.Expire {
			remover = "retention"
		}
		for _, image := range e.Images {
			removers[image] = remover
			removers[image.ByDigest()] = remover
		}
	}

	for i, entry := range history {
		image := cmp.Or(entry.Name, name).At(entry.Digest)
		if entry.Removed {
			history[i].RemovedBy = removers[image.ByDigest()]
		} else if entry.TagDeleted {
			history[i].RemovedBy = removers[image]
		}
	}
}

// history returns the pins and pushes of a tag, newest first. It returns oci.ErrNotFound if there are none.
func (o *Operator) history(ctx context.Context, p *imagePlan, tag oci.Image) ([]imageapi.Push, error) {
	raw, err := o.deps.Catalog.Setting(ctx, state.PinHistoryKeys+tag.String(), false)
	if err != nil {
		return nil, err
	}

	history := parsePinHistory(raw)
	if o.kindOf(tag) == imageapi.Hosted {
		for i, pin := range history {
			_, err := o.deps.Catalog.Manifest(ctx, tag.Repository.Path, pin.Digest, false)
			history[i].Removed = errors.Is(err, oci.ErrNotFound)
			if err != nil && !history[i].Removed {
				return nil, err
			}
		}

		pushes, err := o.deps.Hosted.History(ctx, tag)
		if err != nil && !errors.Is(err, oci.ErrNotFound) {
			return nil, err
		}
		history = mergeHistories(history, pushes)
	}

	current, err := o.served(ctx, p, tag, true)
	if err != nil && !errors.Is(err, oci.ErrNotFound) {
		return nil, err
	}
	if len(history) == 0 {
		return nil, fmt.Errorf("pin history for %s: %w", tag, oci.ErrNotFound)
	}

	latest := slices.IndexFunc(history, func(entry imageapi.Push) bool { return entry.Digest == current.Digest })
	for i := range history {
		history[i].Current = i == latest
		history[i].Blocked = o.checkBlocked(ctx, tag.At(history[i].Digest)) != nil
	}
	return history, nil
}

// mergeHistories merges two histories by time. It preserves the order within each history, because some entries lack a
// timestamp.
func mergeHistories(pins, pushes []imageapi.Push) (all []imageapi.Push) {
	for len(pins) > 0 && len(pushes) > 0 {
		if pins[0].Time.After(pushes[0].Time) {
			all = append(all, pins[0])
			pins = pins[1:]
		} else {
			all = append(all, pushes[0])
			pushes = pushes[1:]
		}
	}
	return slices.Concat(all, pins, pushes)
}

// Previous returns the rollback target, the version that a rollback would leave, and the history for the first tag in
// q.Images. It changes nothing. If the name includes a digest, that digest is the target. Otherwise, the target is the
// newest digest in the history that is not current, removed or blocked.
func (o *Operator) Previous(ctx context.Context, q imageapi.Request) (out imageapi.Result, err error) {
	images, p, err := o.begin(ctx, q, true)
	if err != nil {
		return out, err
	}

	image := images[0]
	history, err := o.history(ctx, p, image.ByTag())
	if err != nil && !errors.Is(err, oci.ErrNotFound) {
		return out, err
	}

	if image.Digest.IsZero() {
		image.Digest = previousDigest(history)
	}
	if image.Digest.IsZero() {
		return out, fmt.Errorf("%w: no earlier digest of %s is known; specify one with --to",
			imageapi.ErrRefused, image)
	}

	out = o.describe(imageapi.Image{Name: image})
	out.History = history
	if current, err := o.served(ctx, p, image.ByTag(), true); err == nil && current != image {
		out.RolledBack = []oci.Image{current}
	}
	return out, nil
}

// previousDigest returns the newest digest in a history that is neither current, removed nor blocked. It returns the
// zero digest if there is none.
func previousDigest(history []imageapi.Push) oci.Digest {
	skipped := map[oci.Digest]bool{}
	for _, entry := range history {
		if entry.Current || entry.Removed || entry.Blocked {
			skipped[entry.Digest] = true
		}
	}

	for _, entry := range history {
		if !skipped[entry.Digest] {
			return entry.Digest
		}
	}
	return oci.Digest{}
}
