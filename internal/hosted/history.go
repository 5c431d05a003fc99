package hosted

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
)

const (
	// maxRecordedPulls is how many pull records the leader caches.
	maxRecordedPulls = 65_536
	maxPullPrecision = time.Hour

	// pushKeys and pullKeys are the key prefixes for push and pull records in the catalog settings. A full key has the
	// form <prefix><repository>@<id>.
	pushKeys, pullKeys = "push/", "pull/"
)

// A pushRecord records who pushed a manifest or moved a tag. The leader stores it as a catalog setting.
type pushRecord struct {
	imageapi.Push
	Tags []string `json:"tags,omitempty"`

	key   string
	index uint64 // the setting's log index
}

// pushKeyPrefix returns the key prefix of a repository's push records. The keys sort in the order of the pushes.
func pushKeyPrefix(repository string) string { return pushKeys + repository + "@" }

// pullKey returns the key of the setting that holds the time of a manifest's last pull.
func pullKey(repository string, d oci.Digest) string { return pullKeys + repository + "@" + d.String() }

// store returns a catalog action that saves p, keyed by the push's log index.
func (p pushRecord) store(repository string, index uint64) catalog.SetSetting {
	raw, _ := json.Marshal(p) //nolint:errchkjson // it has only texts and the present time
	return catalog.SetSetting{Key: fmt.Sprintf("%s%016x", pushKeyPrefix(repository), index), Value: raw}
}

// readPushes decodes push records and returns them newest first, skipping corrupt records.
func readPushes(settings []catalog.Setting) []pushRecord {
	var pushes []pushRecord
	for _, s := range slices.Backward(settings) {
		if p := (pushRecord{key: s.Key, index: s.Index}); json.Unmarshal(s.Value, &p) == nil {
			pushes = append(pushes, p)
		}
	}
	return pushes
}

// pushedDigests returns the manifests in the push history of all repositories, except for imports of upstream images.
func pushedDigests(v catalog.View) map[oci.Digest]bool {
	pushed := map[oci.Digest]bool{}
	for _, p := range readPushes(slices.Collect(v.Settings(pushKeys, ""))) {
		if !strings.HasPrefix(p.key, pushKeys+oci.ImportPaths) {
			pushed[p.Digest] = true
		}
	}
	return pushed
}

// RecordPush adds a push to the history. If the write fails, it logs the error and drops the record. It must be called
// on the leader; see catalog.Observer.
func (r *Registry) RecordPush(ctx context.Context, put catalog.PutManifest, index uint64, node, user string) {
	p := pushRecord{
		Digest: put.Descriptor.Digest,
		Time:   time.Now().UTC(),
		User:   user,
		Node:   node,
		Tags:   put.Tags,
	}
	if _, err := r.apply(ctx, p.store(put.Repository, index)); err != nil {
		r.log.Warn("cannot record a push in the history", slog.String("repository", put.Repository),
			slog.Any("error", err))
	}
}

// RecordPull notes that manifest d was pulled. It does not block: the record is queued, and Run writes it to the
// catalog. Repeated pulls within a short interval are ignored. RecordPull must be called on the leader; see
// catalog.Observer.
func (r *Registry) RecordPull(repository string, d oci.Digest) {
	key := pullKey(repository, d)
	if at, ok := r.pulled.Get(key); ok && time.Since(at) < r.cfg.pullPrecision() {
		return
	}
	r.pulled.Set(key, time.Now())
	r.pendingPulls.Store(key, time.Now())
	chans.Notify(r.newPulls)
}

// storePulls writes queued pull records to the catalog until ctx is done.
func (r *Registry) storePulls(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.newPulls:
		}

		r.pendingPulls.Range(func(key, _ any) bool {
			if _, err := r.apply(ctx, pulledNow(key.(string))); err != nil {
				r.pulled.Remove(key.(string)) // retry on the next pull
			}
			r.pendingPulls.Delete(key)
			return ctx.Err() == nil
		})
	}
}

// pulledNow returns a catalog action that records a pull at the current time. key must come from pullKey.
func pulledNow(key string) catalog.SetSetting {
	return catalog.SetSetting{Key: key, Value: []byte(time.Now().UTC().Format(time.RFC3339Nano))}
}

// lastPull returns when a manifest was last pulled, or the zero time if there is no record. The actual last pull may be
// up to Config.pullPrecision later.
func (r *Registry) lastPull(v catalog.View, repository string, d oci.Digest) time.Time {
	key := pullKey(repository, d)
	if at, pending := r.pendingPulls.Load(key); pending { // r.pulled may have evicted this key
		return at.(time.Time)
	}
	stored, _ := time.Parse(time.RFC3339Nano, string(v.Setting(key)))
	if queued, _ := r.pulled.Get(key); queued.After(stored) {
		return queued
	}
	return stored
}

// History returns the digests that a tag has pointed to, newest first, or oci.ErrNotFound if there are none. It must be
// called on a server.
func (r *Registry) History(ctx context.Context, image oci.Image) ([]imageapi.Push, error) {
	path := image.Repository.Path
	settings, err := r.catalog.Settings(ctx, pushKeyPrefix(path), false)
	if err != nil {
		return nil, err
	}

	var history []imageapi.Push
	for _, p := range readPushes(settings) {
		if !slices.Contains(p.Tags, image.Tag) || len(history) == imageapi.MaxListed {
			continue
		}

		_, err := r.catalog.Manifest(ctx, path, p.Digest, false)
		if p.Removed = errors.Is(err, oci.ErrNotFound); err != nil && !p.Removed {
			return nil, err
		}
		history = append(history, p.Push)
	}

	tag, found, err := r.catalog.Tag(ctx, path, image.Tag, false)
	isRecorded := len(history) > 0 && history[0].Digest == tag.Digest
	switch {
	case err != nil:
		return nil, err
	case found && !isRecorded:
		history = slices.Insert(history, 0, imageapi.Push{Digest: tag.Digest})
	case len(history) == 0:
		return nil, fmt.Errorf("%s: %w", image, oci.ErrNotFound)
	}

	history[0].Current = found
	history[0].TagDeleted = !found
	return history, nil
}

// Pushes returns the pushes of the images that match, with one entry for each tag. Each entry has a Name.
func (r *Registry) Pushes(v catalog.View, matches func(oci.Image) bool) (pushes []imageapi.Push) {
	hasLaterPush := map[oci.Image]bool{}
	for _, p := range readPushes(slices.Collect(v.Settings(pushKeys, ""))) {
		path, _, _ := strings.Cut(strings.TrimPrefix(p.key, pushKeys), "@")
		for _, image := range withTags(nameOf(r.repository(path)), p.Digest, p.Tags) {
			if matches(image) {
				_, hasTag := v.Tag(path, image.Tag)
				p.Name = image.ByTag()
				p.TagDeleted = image.Tag != "" && !hasTag && !hasLaterPush[p.Name]
				pushes = append(pushes, p.Push)
			}
			hasLaterPush[image.ByTag()] = true
		}
	}
	return pushes
}

// historyTTL is the age at which an obsolete push record is deleted. A record is obsolete if its manifest was removed
// or was pushed again with the same tags.
const historyTTL = 90 * 24 * time.Hour

// oldRecords returns actions that delete the records no longer needed for history or retention.
func oldRecords(v catalog.View) []catalog.Action {
	actions := oldMarks(v)
	seen := map[string]bool{}
	for _, p := range readPushes(slices.Collect(v.Settings(pushKeys, ""))) {
		repository, _, _ := strings.Cut(strings.TrimPrefix(p.key, pushKeys), "@")
		same := fmt.Sprint(repository, p.Digest, p.Tags)
		_, exists := v.Manifest(repository, p.Digest)
		isGone := !exists && !v.Keeps(p.Digest)
		isObsolete := seen[same] || isGone
		if isObsolete && time.Since(p.Time) > historyTTL {
			actions = append(actions, catalog.SetSetting{Key: p.key})
		}
		seen[same] = true
	}

	for s := range v.Settings(pullKeys, "") {
		repository, text, _ := strings.Cut(strings.TrimPrefix(s.Key, pullKeys), "@")
		d, _ := oci.ParseDigest(text)
		if _, exists := v.Manifest(repository, d); !exists {
			actions = append(actions, catalog.SetSetting{Key: s.Key})
		}
	}

	return actions
}
