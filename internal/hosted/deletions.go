package hosted

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// deletedTagKeys is the key prefix of the settings that hold a deletedTag.
	deletedTagKeys = "deleted-tag/"
	// partsPerSetting keeps a deletion within the size limit of a setting, even with the largest annotations.
	partsPerSetting = 160
	// maxKeptTypeBytes does the same for the artifact type. A valid one has at most 255 bytes (RFC 6838).
	maxKeptTypeBytes = 1024
	// sameOperation is how long before a manifest its tags, platforms, layers and signatures may have been deleted, and
	// still be restored with it. Clients delete these one request at a time.
	sameOperation = 10 * time.Minute
)

// A deletion records how to restore a manifest, or a blob that a client has deleted on its own. The catalog stores it
// as JSON under the keys "deleted/REPOSITORY@DIGEST N". The settings differ only in their parts.
type deletion struct {
	state.DeletedParts
	Time     time.Time       `json:"time"`
	Cause    imageapi.Cause  `json:"cause"`
	Manifest *deletedDetails `json:"manifest,omitempty"` // nil for a blob
	Settings int             `json:"settings"`           // how many settings hold the parts

	repository string
	digest     oci.Digest
	stored     []catalog.Setting
}

// deletedDetails holds the fields of a catalog.Manifest that a deletion lacks otherwise.
type deletedDetails struct {
	Descriptor  oci.Descriptor    `json:"descriptor"`
	Subject     oci.Digest        `json:"subject,omitzero"`
	Annotations map[string]string `json:"annotations,omitempty"`
	Index       uint64            `json:"index"`
}

func blobDeletion(repository string, d oci.Digest, size int64) deletion {
	blob := deletion{Time: time.Now().UTC(), Cause: imageapi.ByClient, repository: repository, digest: d}
	blob.Parts = []state.DeletedPart{{Digest: d, Kind: state.PartStored, Size: size}}
	return blob
}

func deletionKeys(repository string, d oci.Digest) string {
	return state.DeletedKeys + repository + "@" + d.String() + " "
}

// readDeletions returns the deletions whose keys begin with prefix. A deletion counts as freed if it is damaged, or if
// its settings were written only in part.
func readDeletions(v catalog.View, prefix string) []*deletion {
	var all []*deletion
	for s := range v.Settings(prefix, "") {
		next := &deletion{digest: digestInKey(s.Key), stored: []catalog.Setting{s}}
		next.repository, _, _ = strings.Cut(strings.TrimPrefix(s.Key, state.DeletedKeys), "@")
		if json.Unmarshal(s.Value, next) != nil {
			next.Freed = true
		}

		if len(all) == 0 || all[len(all)-1].digest != next.digest || all[len(all)-1].repository != next.repository {
			all = append(all, next)
			continue
		}
		last := all[len(all)-1]
		last.Parts = append(last.Parts, next.Parts...)
		last.Freed = last.Freed || next.Freed || !last.Time.Equal(next.Time)
		last.stored = append(last.stored, s)
	}

	for _, d := range all {
		d.Freed = d.Freed || len(d.stored) != d.Settings
	}
	return all
}

// store returns the actions that save d, and replace any earlier deletion of the same content.
func (d deletion) store(v catalog.View) []catalog.Action {
	return append(forget(slices.Collect(v.Settings(deletionKeys(d.repository, d.digest), ""))...), d.settings()...)
}

func (d deletion) settings() (actions []catalog.Action) {
	keys := deletionKeys(d.repository, d.digest)
	chunks := slices.Collect(slices.Chunk(d.Parts, partsPerSetting))
	d.Settings = len(chunks)
	for i, parts := range chunks {
		d.Parts = parts
		raw, _ := json.Marshal(d) //nolint:errchkjson // it has only texts, numbers and the present time
		actions = append(actions, catalog.SetSetting{Key: fmt.Sprint(keys, i), Value: raw})
	}
	return actions
}

// free returns the actions that give up d's data. The settings remain, so that each server can find the blobs that it
// may remove. An action is rejected if its setting has changed since it was read.
func (d *deletion) free() (actions []catalog.Action) {
	for _, s := range d.stored {
		var one deletion
		if json.Unmarshal(s.Value, &one) != nil || one.Freed {
			continue
		}

		one.Freed = true
		if one.Manifest != nil {
			one.Manifest.Annotations = nil
		}
		raw, _ := json.Marshal(one) //nolint:errchkjson // it has just been decoded
		actions = append(actions, catalog.SwapSetting{Key: s.Key, Value: raw, IfIndex: s.Index})
	}
	return actions
}

// forget returns the actions that delete the settings, unless they have changed since they were read.
func forget(settings ...catalog.Setting) (actions []catalog.Action) {
	for _, s := range settings {
		actions = append(actions, catalog.SwapSetting{Key: s.Key, IfIndex: s.Index})
	}
	return actions
}

// parts returns the digests of d's parts of the given kinds. A manifest is a stored part of its own deletion.
func (d *deletion) parts(kinds ...state.PartKind) (digests []oci.Digest) {
	for _, p := range d.Parts {
		if slices.Contains(kinds, p.Kind) {
			digests = append(digests, p.Digest)
		}
	}
	return digests
}

// sizes returns the size in bytes of each blob and manifest that the deletions store.
func sizes(deletions ...*deletion) map[oci.Digest]int64 {
	all := map[oci.Digest]int64{}
	for _, d := range deletions {
		for _, p := range d.Parts {
			if p.Kind == state.PartStored {
				all[p.Digest] = p.Size
			}
		}
	}
	return all
}

// manifest returns d as a node for a graph.
func (d *deletion) manifest() *catalog.Manifest {
	if d.Manifest == nil {
		return &catalog.Manifest{Descriptor: oci.Descriptor{Digest: d.digest}}
	}
	return &catalog.Manifest{
		Descriptor: d.Manifest.Descriptor,
		Subject:    d.Manifest.Subject,
		Blobs:      d.parts(state.PartStored, state.PartChild),
		Index:      d.Manifest.Index,
	}
}

// A deletedTag records how to restore a tag. A tag has one record for each digest that it had when it was deleted.
type deletedTag struct {
	Repository string         `json:"repository"`
	Name       string         `json:"name"`
	Digest     oci.Digest     `json:"digest"`
	Index      uint64         `json:"index"` // see catalog.Tag
	Time       time.Time      `json:"time"`
	Cause      imageapi.Cause `json:"cause"`
	// Pinned is set for an import whose pin was removed with the tag. PinnedUntil is that pin's expiry, or zero.
	Pinned      bool            `json:"pinned,omitempty"`
	PinnedUntil time.Time       `json:"pinned_until,omitzero"`
	Doubt       *imageapi.Doubt `json:"doubt,omitempty"`

	stored catalog.Setting
}

func (t deletedTag) tag() catalog.Tag {
	return catalog.Tag{Name: t.Name, Digest: t.Digest, Index: t.Index}
}

func (t deletedTag) store() catalog.SetSetting {
	raw, _ := json.Marshal(t) //nolint:errchkjson // it has only texts, numbers and valid times
	// A full SHA-512 digest could exceed the length limit for keys.
	return catalog.SetSetting{Key: deletedTagKeys + t.Repository + "@" + t.Digest.Hex()[:32] + ":" + t.Name, Value: raw}
}

// readDeletedTags returns the deleted tags whose keys begin with prefix, most recently deleted first. A damaged record
// has the zero time, so it counts as expired.
func readDeletedTags(v catalog.View, prefix string) (tags []deletedTag) {
	for s := range v.Settings(prefix, "") {
		var t deletedTag
		if json.Unmarshal(s.Value, &t) != nil {
			t = deletedTag{}
		}
		t.stored = s
		tags = append(tags, t)
	}
	slices.SortStableFunc(tags, func(a, b deletedTag) int { return b.Time.Compare(a.Time) })
	return tags
}

func (c Config) hasExpired(deleted time.Time) bool { return time.Since(deleted) >= c.UndoPeriod }

// canUndo reports whether d's data is still kept, and its repository has not received the content again.
func (c Config) canUndo(v catalog.View, d *deletion) bool {
	_, isBack := v.Manifest(d.repository, d.digest)
	if d.Manifest == nil {
		_, isBack = v.RepoLink(d.repository, d.digest)
	}
	return !d.Freed && !c.hasExpired(d.Time) && !isBack
}

// restorable returns the deletion of d from the repository if it can be undone, and nil otherwise.
func (c Config) restorable(v catalog.View, repository string, d oci.Digest) *deletion {
	if found := readDeletions(v, deletionKeys(repository, d)); len(found) > 0 && c.canUndo(v, found[0]) {
		return found[0]
	}
	return nil
}

// A trash holds everything that can be restored in one repository.
type trash struct {
	v         catalog.View
	repo      oci.Repository
	deletions map[oci.Digest]*deletion
	tags      []deletedTag // most recently deleted first
}

func (r *Registry) trashOf(v catalog.View, repository string) *trash {
	t := &trash{v: v, repo: r.repository(repository), deletions: map[oci.Digest]*deletion{}}
	for _, d := range readDeletions(v, state.DeletedKeys+repository+"@") {
		if r.cfg.canUndo(v, d) {
			t.deletions[d.digest] = d
		}
	}

	for _, tag := range readDeletedTags(v, deletedTagKeys+repository+"@") {
		_, isReused := v.Tag(repository, tag.Name)
		canReturnAlone := t.isLive(tag.Digest) && !isReused
		hasEffect := t.deletions[tag.Digest] != nil || canReturnAlone
		if hasEffect && !r.cfg.hasExpired(tag.Time) {
			t.tags = append(t.tags, tag)
		}
	}
	return t
}

func (t *trash) isLive(d oci.Digest) bool {
	_, ok := t.v.Manifest(t.repo.Path, d)
	return ok
}

// graph returns the graph of the deleted manifests and tags.
func (t *trash) graph() *graph {
	var tags []catalog.Tag
	for _, tag := range t.tags {
		tags = append(tags, tag.tag())
	}
	return graphOf(t.repo, manifestsOf(slices.Collect(maps.Values(t.deletions))), tags)
}

// manifestsOf returns the deletions as nodes for a graph, sorted by digest.
func manifestsOf(deletions []*deletion) (manifests []*catalog.Manifest) {
	for _, d := range deletions {
		manifests = append(manifests, d.manifest())
	}
	slices.SortFunc(manifests, func(a, b *catalog.Manifest) int {
		return cmp.Compare(a.Descriptor.Digest.String(), b.Descriptor.Digest.String())
	})
	return manifests
}

// reach returns the deletions of d and of its parts in g, except for those in seen. It adds them to seen.
func (t *trash) reach(g *graph, d oci.Digest, seen map[oci.Digest]bool) (found []*deletion) {
	if seen[d] || t.deletions[d] == nil {
		return nil
	}

	seen[d] = true
	found = append(found, t.deletions[d])
	for _, part := range g.parts[d] {
		found = append(found, t.reach(g, part, seen)...)
	}
	return found
}

// trashes returns the trash of each repository that has deleted content or tags, sorted by path.
func (r *Registry) trashes(v catalog.View) (all []*trash) {
	paths := map[string]bool{}
	for _, keys := range []string{state.DeletedKeys, deletedTagKeys} {
		for s := range v.Settings(keys, "") {
			path, _, _ := strings.Cut(strings.TrimPrefix(s.Key, keys), "@")
			paths[path] = true
		}
	}

	for _, path := range slices.Sorted(maps.Keys(paths)) {
		all = append(all, r.trashOf(v, path))
	}
	return all
}
