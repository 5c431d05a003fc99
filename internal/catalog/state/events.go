package state

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// eventKeys is the key prefix for events. Keys have the form "running/~event/CLASS/TIME ID", and sort from newest to
// oldest within a class. Every release treats RunningKeys as expendable (see View.Written). No image name begins with a
// tilde, so no release reads these settings as running images, and an agent cannot write one by reporting an image.
const eventKeys = RunningKeys + "~event/"

// attachedIndex is the Setting.Index of an event that was stored as part of another command. Servers that predate
// events lack such a setting until it is written again; see View.AttachedEvents.
const attachedIndex = 1

func classKeys(c audit.Class) string { return eventKeys + c.Name + "/" }

// timeKey returns a text that sorts later times first.
func timeKey(t time.Time) string {
	return fmt.Sprintf("%016x", math.MaxInt64-max(0, t.Sub(time.Unix(0, 0))).Nanoseconds())
}

// isBefore reports whether the event in s is older than the time whose timeKey is given. keys is its class's prefix.
func isBefore(s Setting, keys, limit string) bool {
	at, _, _ := strings.Cut(s.Key[len(keys):], " ")
	return at > limit
}

// PutEvent returns the action that stores e, or replaces its earlier version. It does not mark the catalog as written.
func PutEvent(e audit.Event) SetSetting {
	return SetSetting{Key: classKeys(e.Action.Class()) + timeKey(e.Time) + " " + e.ID, Value: e.Encode()}
}

// WithEvent returns an action that applies do and stores e in one atomic command. If do is rejected, e is not stored.
func WithEvent(do Action, e audit.Event) Action {
	return recorded{do, PutEvent(e)}
}

// Split returns the two parts of a result of WithEvent. For any other action, it returns the action and nil.
func Split(action Action) (do Action, event *SetSetting) {
	if r, ok := action.(recorded); ok {
		return r.Action, &r.event
	}
	return action, nil
}

// A recorded is an action with its event. The event is not part of the encoded command, because a server that predates
// events would stop at an unknown field. It is stored in the log entry's extensions, which such a server ignores.
type recorded struct {
	Action
	event SetSetting
}

func (r recorded) check() error { return cmp.Or(r.Action.check(), r.event.check()) }

func (r recorded) apply(s *state) error {
	if err := r.Action.apply(s); err != nil {
		return err
	}
	s.settings.put(settingItem{r.event.Key, r.event.Value, attachedIndex})
	return nil
}

// Entry returns the Raft log entry for c, including its event.
func (c Command) Entry() raft.Log {
	entry := raft.Log{Data: c.Marshal()}
	if _, event := Split(c.Do); event != nil {
		entry.Extensions = marshal(&catalogpb.SetSetting{Key: event.Key, Value: event.Value})
	}
	return entry
}

// ReadEntry is the inverse of Command.Entry, and returns the same errors as UnmarshalCommand. It ignores extensions
// that are not a valid event, because every release must apply the command itself in the same way.
func ReadEntry(data, extensions []byte) (Command, error) {
	c, err := UnmarshalCommand(data)
	p := &catalogpb.SetSetting{}
	if err != nil || proto.Unmarshal(extensions, p) != nil {
		return c, err
	}

	event := SetSetting{p.GetKey(), p.GetValue()}
	if strings.HasPrefix(event.Key, eventKeys) && len(event.Value) > 0 && event.check() == nil {
		c.Do = recorded{c.Do, event}
	}
	return c, nil
}

// Events returns the events that f selects, newest first.
func (v View) Events(f audit.Filter) []audit.Event {
	limit := cmp.Or(f.Limit, math.MaxInt)
	since := timeKey(f.Since)
	decode := f.Decoder()

	var events []audit.Event
	for _, class := range audit.Classes() {
		isInClass := func(a audit.Action) bool { return a.Class() == class }
		if len(f.Actions) > 0 && !slices.ContainsFunc(f.Actions, isInClass) {
			continue
		}

		keys := classKeys(class)
		start := len(events)
		for s := range v.Settings(keys, "") {
			if len(events)-start == limit || isBefore(s, keys, since) {
				break
			}
			if e, ok := decode(s.Value); ok {
				events = append(events, e)
			}
		}
	}

	slices.SortStableFunc(events, func(a, b audit.Event) int { return b.Time.Compare(a.Time) })
	return events[:min(len(events), limit)]
}

// A wireFilter is the encoding of an audit.Filter, whose Image has no text form if it lacks a repository.
type wireFilter struct {
	audit.Filter `json:"filter"`
	Upstream     string     `json:"upstream"`
	Path         string     `json:"path"`
	Tag          string     `json:"tag"`
	Digest       oci.Digest `json:"digest,omitzero"`
}

// LeaderEvents returns the events that f selects on the leader. It returns oci.ErrTooLarge if they exceed 1 MiB.
func (query Reader) LeaderEvents(ctx context.Context, f audit.Filter) (events []audit.Event, _ error) {
	repo := f.Image.Repository
	raw, err := json.Marshal(wireFilter{f, repo.Upstream, repo.Path, f.Image.Tag, f.Image.Digest})
	if err != nil {
		return nil, err
	}

	res, err := query(ctx, &catalogpb.Query{Kind: catalogpb.Query_KIND_EVENTS, Name: string(raw)}, false)
	if err != nil {
		return nil, err
	}
	if res.GetMore() {
		return nil, oci.ErrTooLarge
	}
	err = json.Unmarshal(res.GetValue(), &events)
	return events, err
}

// queryEvents implements Reader.LeaderEvents.
func queryEvents(v View, q *catalogpb.Query, res *catalogpb.QueryResult) (err error) {
	const maxEvents = maxSettingsPage / 64 // no event is smaller, so this limit never shortens a result that fits

	var f wireFilter
	if err := json.Unmarshal([]byte(q.GetName()), &f); err != nil {
		return err
	}
	f.Image = oci.Image{Repository: oci.Repository{Upstream: f.Upstream, Path: f.Path}, Tag: f.Tag, Digest: f.Digest}
	f.Limit = min(cmp.Or(f.Limit, maxEvents), maxEvents)

	res.Value, err = json.Marshal(v.Events(f.Filter))
	if res.More = len(res.GetValue()) > maxSettingsPage; res.GetMore() {
		res.Value = nil
	}
	return err
}

// Describe completes an action's event with what only the leader knows. It returns other actions unchanged.
func (v View) Describe(action Action) Action {
	switch do := action.(type) {
	case recorded:
		return recorded{do.Action, v.mergeDeployment(v.describeDeletion(do))}
	case SetSetting:
		return v.mergeDeployment(do)
	}
	return action
}

// mergeDeployment merges a new version of a deployment's record with the stored one. It returns other settings
// unchanged.
func (v View) mergeDeployment(put SetSetting) SetSetting {
	if !strings.HasPrefix(put.Key, classKeys(audit.Warm.Class())) {
		return put
	}
	var e, stored audit.Event
	isStored := json.Unmarshal(v.Setting(put.Key), &stored) == nil && stored.Result != ""
	if !isStored || json.Unmarshal(put.Value, &e) != nil {
		return put
	}
	return SetSetting{put.Key, e.Replacing(stored).Encode()}
}

// describeDeletion returns r's event. For a client's deletion, it adds the digest of the deleted tag, or the tags of
// the deleted manifest.
func (v View) describeDeletion(r recorded) SetSetting {
	if !strings.HasPrefix(r.event.Key, classKeys(audit.Delete.Class())) {
		return r.event
	}
	var e audit.Event
	if json.Unmarshal(r.event.Value, &e) != nil || len(e.Images) != 1 {
		return r.event
	}

	switch do := r.Action.(type) {
	case DeleteTag:
		t, _ := v.Tag(do.Repository, do.Tag)
		e.Images[0].Digest = t.Digest
	case DeleteManifest:
		if m, ok := v.s.manifests.get(manifestKey(do.Repository, do.Digest)); ok && m.tagged > 0 {
			repo := e.Images[0].Repository
			e.Images = nil
			for _, tag := range v.s.tagsOf(m) {
				e.Images = append(e.Images, oci.Image{Repository: repo, Tag: tag, Digest: do.Digest})
			}
		}
	}
	return PutEvent(e)
}

// ExpiredEvents yields the events that are older than audit.MaxAge, or that exceed the size of their class.
func (v View) ExpiredEvents(now time.Time) iter.Seq[Setting] {
	oldest := timeKey(now.Add(-audit.MaxAge))
	return func(yield func(Setting) bool) {
		for _, class := range audit.Classes() {
			keys := classKeys(class)
			size := 0
			for s := range v.Settings(keys, "") {
				size += len(s.Key) + len(s.Value)
				isExpired := size > class.MaxBytes || isBefore(s, keys, oldest)
				if isExpired && !yield(s) {
					return
				}
			}
		}
	}
}

// AttachedEvents yields the events that were stored only through WithEvent. Storing one with SetSetting gives it to the
// servers that predate events, and removes it from this list.
func (v View) AttachedEvents() iter.Seq[Setting] {
	return func(yield func(Setting) bool) {
		for s := range v.Settings(eventKeys, "") {
			if s.Index == attachedIndex && !yield(s) {
				return
			}
		}
	}
}

// Running yields the settings with the prefix RunningKeys, but not the events or any keys that sort after them.
func (v View) Running() iter.Seq[Setting] {
	return func(yield func(Setting) bool) {
		for s := range v.Settings(RunningKeys, "") {
			if s.Key >= eventKeys || !yield(s) {
				return
			}
		}
	}
}
