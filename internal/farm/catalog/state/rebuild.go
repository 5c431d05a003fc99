package state

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// Recovered is the result of Rebuild.
type Recovered struct {
	Manifests, Tags int
	// Incomplete are manifests that list others without a note. They were left out.
	Incomplete []NoteEntry
	// Unconfirmed are manifests and tags that no trusted node and fewer than three others have reported. They were left out.
	Unconfirmed []Unconfirmed
}

// Rebuild builds a catalog state from the recovery notes of all nodes. A tag, manifest or deletion counts when a trusted
// node has a note about it. If no trusted node knows it, three others must have one. The latest one wins. Manifests that
// list manifests without a note are left out. now becomes the state's clock. The state has no settings.
func Rebuild(nodes []NodeNotes, now time.Time) (View, Recovered) {
	s := newState()
	s.clock = toNanos(now)
	var r Recovered
	entries, unconfirmed := confirm(nodes)
	r.Unconfirmed = unconfirmed
	merged := MergeEntries(entries, nil)
	last := uint64(0)
	known := map[string]bool{} // manifests with a note, as "repository digest"
	var pending []NoteEntry
	for _, c := range merged {
		last = max(last, c.latest()+1) // the command of a note that was written before it came later
		if c.deleted() {
			s.index = c.Index
			s.addTombstone(c.Repository, c.Descriptor.Digest.String())
			continue
		}
		known[c.Repository+" "+c.Descriptor.Digest.String()] = true
		pending = append(pending, c)
	}
	for _, known := range []map[string]bool{known, nil} { // a false note that calls a layer a manifest must not hold up its images
		for progress := true; progress; {
			progress = false
			pending = slices.DeleteFunc(pending, func(c NoteEntry) bool {
				done := s.restoreManifest(c, known)
				progress = progress || done
				r.Manifests += b2i(done)
				return done
			})
		}
	}
	r.Incomplete = pending
	r.Tags = s.restoreTags(merged)
	s.index = last + skippedIndexes // nodes that did not answer may have notes with higher indexes
	s.markComplete()
	s.seal()
	return View{s}, r
}

// NotesAbout returns what v knows about the manifests in the notes of nodes, and about deletions of their tags. The result counts
// like the notes of a trusted node. Notes on disk can lack the latest changes of a catalog, and a member can hold them back.
//
// Unless isLatest is set, v may have missed changes. If confirmed notes show that, the result has only their manifests. It then also
// leaves out the tags that have changed since, and the changed manifests that no trusted node knows.
func (v View) NotesAbout(nodes []NodeNotes, isLatest bool) NodeNotes {
	var changed map[string]bool
	if !isLatest {
		confirmed, _ := confirm(nodes)
		if changed = changedAfter(confirmed, v.Index()); len(changed) > 0 { // else one member could name an image that was deleted since
			deleteTrusted(changed, nodes)
			nodes = []NodeNotes{{Entries: confirmed}}
		}
	}
	digests, deleted := map[oci.Digest]bool{}, map[string][]NoteTag{} // tags by manifestName
	for _, n := range nodes {
		for _, c := range n.Entries {
			digests[c.Descriptor.Digest] = true
			for _, t := range c.Tags {
				if gone, ok := v.Tombstone(c.Repository, t.Name); ok {
					deleted[manifestName(c)] = append(deleted[manifestName(c)], NoteTag{Name: t.Name, Index: gone.Index, Gone: true})
				}
			}
		}
	}
	own := NodeNotes{Trusted: true}
	for d := range digests {
		for _, c := range v.Note(d) {
			// v may come from an earlier recovery that has missed tags, so its lists do not count as complete.
			c.Tags, c.AsOf = append(c.Tags, deleted[manifestName(c)]...), 0
			c.Tags = slices.DeleteFunc(c.Tags, func(t NoteTag) bool { return changed[tagName(c, t)] })
			if !changed[manifestName(c)] {
				own.Entries = append(own.Entries, c)
			}
		}
	}
	return own
}

// changedAfter returns the manifestName and tagName of everything in entries that has changed after the given log index.
func changedAfter(entries []NoteEntry, index uint64) map[string]bool {
	changed := map[string]bool{}
	for _, c := range entries {
		if c.latest() > index {
			changed[manifestName(c)] = true
		}
		for _, t := range c.Tags {
			if t.Index > index {
				changed[tagName(c, t)] = true
			}
		}
	}
	return changed
}

// deleteTrusted deletes from names the manifestName of each entry of a trusted node. Rebuild merges trusted entries by their log
// indexes, so an older one hides no newer one.
func deleteTrusted(names map[string]bool, nodes []NodeNotes) {
	for _, n := range nodes {
		for _, c := range n.Entries {
			if n.Trusted {
				delete(names, manifestName(c))
			}
		}
	}
}

// deleted reports whether the manifest was deleted and no later tag of c points to it.
func (c NoteEntry) deleted() bool {
	return c.Gone && !slices.ContainsFunc(c.Tags, c.claims)
}

// claims reports whether the tag t of c points to the manifest. A tag from before the manifest's deletion does not.
func (c NoteEntry) claims(t NoteTag) bool {
	return !t.Gone && (!c.Gone || t.Index > c.Index || t.Index == c.Index && t.Base)
}

// restoreManifest adds the manifest of c to the state, and links its blobs. It returns false, and may be called again, when the
// state still lacks a manifest that c lists. It also returns false when c is invalid. The entries of an index are manifests;
// those of other manifests are blobs, unless known has them, as "repository digest".
func (s *state) restoreManifest(c NoteEntry, known map[string]bool) bool {
	put := PutManifest{Repository: c.Repository, Descriptor: c.Descriptor, Annotations: c.Annotations, Subject: c.Subject}
	s.index = c.Index
	for _, b := range c.Blobs {
		put.Blobs = append(put.Blobs, b.Digest)
		child := oci.IsIndexType(c.Descriptor.MediaType) || known[c.Repository+" "+b.Digest.String()]
		if child && !s.has(c.Repository, b.Digest) {
			return false
		}
	}
	if put.check() != nil {
		return false
	}
	for _, b := range c.Blobs {
		if _, linked := (View{s}).Link(c.Repository, b.Digest); !linked && !oci.IsIndexType(c.Descriptor.MediaType) {
			_ = LinkBlob{Repository: c.Repository, Digest: b.Digest, Size: b.Size}.apply(s) // it never fails
		}
	}
	return put.apply(s) == nil
}

// restoreTags sets each tag as its latest entry says, and returns how many tags it has set. A deleted tag gets a tombstone.
// It skips tags whose manifest is not in the state.
func (s *state) restoreTags(entries []NoteEntry) int {
	type claim struct {
		NoteTag
		digest oci.Digest
	}
	claims := map[[2]string]claim{}
	for _, c := range entries {
		for _, t := range c.Tags {
			if !t.Gone && !c.claims(t) {
				continue
			}
			key := [2]string{c.Repository, t.Name}
			old, ok := claims[key]
			if order := t.order(old.NoteTag); !ok || order > 0 || order == 0 && compare(c.Descriptor.Digest, old.digest) < 0 {
				claims[key] = claim{t, c.Descriptor.Digest}
			}
		}
	}
	set := 0
	for key, c := range claims {
		s.index = c.Index
		if c.Gone {
			s.addTombstone(key[0], key[1])
			continue
		}
		put := PutTag{Repository: key[0], Tag: key[1], Digest: c.digest}
		set += b2i(put.check() == nil && put.apply(s) == nil)
	}
	return set
}

// markComplete sets the index of the last change of every manifest to the state's index. Tags in older notes about
// these manifests are ignored from then on.
func (s *state) markComplete() {
	var all []manifestItem
	for m := range s.manifests.all() {
		all = append(all, m)
	}
	for _, m := range all {
		m.changed = s.index
		s.manifests.put(m)
	}
}

// replacedSetting is the setting with the IDs of the catalogs that an operator replaced by this one, one a line.
const replacedSetting = "replaced_catalogs"

// skippedIndexes is how many log indexes a catalog that replaces another one leaves out. The old catalog may have used them
// for writes that only the notes beside manifests remember; new writes must have higher indexes than these.
const skippedIndexes = 1 << 32

// Replacing returns a copy of v for a new catalog that replaces the catalogs with these IDs. The copy's log index is higher by
// skippedIndexes. The IDs, if there are any, overwrite the list that Replaced returns. The copy also has the given settings.
func (v View) Replacing(catalogs []string, settings ...Setting) View {
	next := v.copySettings()
	next.index += skippedIndexes
	if len(catalogs) > 0 {
		next.putSetting(replacedSetting, []byte(strings.Join(catalogs, "\n")))
	}
	for _, one := range settings {
		next.putSetting(one.Key, one.Value)
	}
	next.seal()
	return View{next}
}

// copySettings returns a copy of the state whose settings the caller may change.
func (v View) copySettings() *state {
	next := *v.s
	next.settings = newTree(settingItem.less) // a Machine may be copying the old tree
	for item := range v.s.settings.all() {
		next.settings.put(item)
	}
	return &next
}

// Replaced returns the IDs of the catalogs that an operator replaced by this one.
func (v View) Replaced() []string { return strings.Fields(string(v.Setting(replacedSetting))) }

// coverKeys begins the keys of the settings that say whose hosted blobs a catalog has the names of. The ID of an earlier catalog
// follows, or nodeName and the ID of a node.
const coverKeys, nodeName = "covers/", "node/"

// BackupOf returns a copy of v for a backup of the catalog with that ID. A catalog that is restored from it covers the hosted
// blobs of that catalog, see Reader.Covers. A view that has applied nothing stays as it is.
func (v View) BackupOf(catalog string) View {
	if v.Index() == 0 {
		return v
	}
	next := v.copySettings()
	next.putSetting(coverKeys+catalog, []byte("backup"))
	next.seal()
	return View{next}
}

// CoverNode returns the setting which says that a catalog was rebuilt with all recovery notes of a node, see Reader.Covers.
func CoverNode(node string) Setting {
	return Setting{Key: coverKeys + nodeName + node, Value: []byte("notes")}
}

// Covers reports whether an operator has made the farm's current catalog responsible for the hosted blobs on a node, which
// belong to the catalog with the ID old. That is so when it has replaced old, comes from a backup of old, or was rebuilt with all
// recovery notes of the node. The error is catalog.ErrNoQuorum when no leader answers.
func (ask Reader) Covers(ctx context.Context, node, old string) (bool, error) {
	for _, name := range []string{old, nodeName + node} {
		a, err := ask(ctx, &catalogpb.Question{Kind: catalogpb.Question_KIND_REPLACED, Name: name}, false)
		if err != nil || a.GetFound() {
			return a.GetFound(), err
		}
	}
	return false, nil
}
