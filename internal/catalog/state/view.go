package state

import (
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A View is the catalog's content at one log index. It is immutable, so paginated results from one View are consistent.
// Repository names omit the hosted prefix.
type View struct{ s *state }

// NewView returns the content of a new, empty catalog.
func NewView() View {
	s := newState()
	s.index = 1 // raft treats index 0 as "no snapshot"
	s.seal()
	return View{s}
}

// A Tag maps a tag name to a manifest digest.
type Tag struct {
	Name   string
	Digest oci.Digest
	Index  uint64 // log index of the command that set the tag
}

// A RepoLink (repository link) records that a blob belongs to a repository.
type RepoLink struct {
	Size  int64
	Index uint64 // log index of the command that added or refreshed the link
	Since time.Time
	Used  bool // true if a manifest in the repository references the blob
}

// A Pin binds a name to a fixed digest.
type Pin struct {
	Name   string
	Digest oci.Digest
	Until  time.Time // zero means no expiry
}

// Index returns the log index of the last command in the view.
func (v View) Index() uint64 { return v.s.index }

// Time returns the timestamp of the last command, according to the leader's clock.
func (v View) Time() time.Time { return fromNanos(v.s.clock) }

// Tag returns the manifest that a tag points to.
func (v View) Tag(repository, tag string) (Tag, bool) {
	t, ok := v.s.tags.get(tagItem{repository: repository, tag: tag})
	return Tag{t.tag, t.digest, t.index}, ok
}

// Tags returns up to n of the repository's tags in case-insensitive order, starting after the given tag.
func (v View) Tags(repository, after string, n int) []Tag {
	var tags []Tag
	for t := range v.s.tags.from(tagItem{repository: repository, tag: after}) {
		if len(tags) >= n || t.repository != repository {
			break
		}
		if t.tag != after {
			tags = append(tags, Tag{t.tag, t.digest, t.index})
		}
	}
	return tags
}

// Repositories returns up to n repository names in byte order, starting after the given name. It omits repositories
// without manifests.
func (v View) Repositories(after string, n int) []string {
	var names []string
	next := after + "\x00" // the smallest string greater than after
	for len(names) < n {
		m, ok := v.s.manifests.first(manifestKey(next, oci.Digest{}))
		if !ok {
			break
		}

		names = append(names, m.Repository)
		next = m.Repository + "\x00"
	}

	return names
}

// HasRepository reports whether a repository has at least one manifest, linked blob or deleted image.
func (v View) HasRepository(repository string) bool {
	for range v.Settings(DeletedKeys+repository+"@", "") {
		return true
	}
	if m, ok := v.s.manifests.first(manifestKey(repository, oci.Digest{})); ok && m.Repository == repository {
		return true
	}

	for l := range v.s.repoLinks.from(repoLinkItem{repository: repository}) {
		if l.repository != repository {
			break
		}
		if l.index > 0 {
			return true
		}
	}

	return false
}

// Manifest returns the repository's manifest with digest d and reports whether it exists.
func (v View) Manifest(repository string, d oci.Digest) (*Manifest, bool) {
	m, ok := v.s.manifests.get(manifestKey(repository, d))
	return m.Manifest, ok
}

// Manifests yields the manifests of a repository, sorted by digest.
func (v View) Manifests(repository string) iter.Seq[*Manifest] {
	return func(yield func(*Manifest) bool) {
		for m := range v.s.manifests.from(manifestKey(repository, oci.Digest{})) {
			if m.Repository != repository || !yield(m.Manifest) {
				return
			}
		}
	}
}

// Parts returns the manifests and blobs that the farm stores for manifest d in the given repository, including d. It
// omits a layer with an external URL unless that layer was pushed too.
func (v View) Parts(repository string, d oci.Digest) []oci.Digest {
	parts := []oci.Digest{d}
	seen := map[oci.Digest]bool{d: true}
	for i := 0; i < len(parts); i++ {
		m, ok := v.Manifest(repository, parts[i])
		if !ok {
			continue
		}

		for _, part := range m.Blobs {
			if !seen[part] {
				seen[part] = true
				parts = append(parts, part)
			}
		}
	}
	return slices.DeleteFunc(parts, func(part oci.Digest) bool { return !v.Holds(part) })
}

// RepoLink returns the link between the repository and blob d, and reports whether it exists.
func (v View) RepoLink(repository string, d oci.Digest) (RepoLink, bool) {
	l, ok := v.s.repoLinks.get(repoLinkItem{repository: repository, digest: d})
	return l.repoLink(), ok && l.index > 0
}

// A RepoBlob is a blob and its repository link.
type RepoBlob struct {
	Digest oci.Digest
	RepoLink
}

func (l repoLinkItem) repoLink() RepoLink {
	return RepoLink{l.size, l.index, fromNanos(l.time), l.uses > 0}
}

// Referrers returns the repository's manifests that have the given subject, sorted by digest. If artifactType is not
// empty, it returns only manifests of that type.
func (v View) Referrers(repository string, subject oci.Digest, artifactType string) []*Manifest {
	var found []*Manifest
	for r := range v.s.referrers.from(referrerItem{repository: repository, subject: subject}) {
		if r.repository != repository || r.subject != subject {
			break
		}

		m, _ := v.s.manifests.get(manifestKey(repository, r.digest))
		if artifactType == "" || m.Descriptor.ArtifactType == artifactType {
			found = append(found, m.Manifest)
		}
	}

	return found
}

// Digests yields the digests of all blobs and manifests in all repositories, in sorted order.
func (v View) Digests() iter.Seq[oci.Digest] {
	return func(yield func(oci.Digest) bool) {
		for h := range v.s.refCounts.all() {
			if !yield(h.digest) {
				return
			}
		}
	}
}

// Holds reports whether any repository contains d, either as a blob or as a manifest.
func (v View) Holds(d oci.Digest) bool {
	_, ok := v.s.refCounts.get(refCountItem{digest: d})
	return ok
}

// Counts returns the numbers of tags, manifests and distinct digests. A manifest is counted once for each repository
// that contains it.
func (v View) Counts() (tags, manifests, digests int) {
	return v.s.tags.len(), v.s.manifests.len(), v.s.refCounts.len()
}

// Pin returns the pin for name and reports whether it exists. An expired pin remains visible until the next command is
// applied, so that all nodes see the same state.
func (v View) Pin(name string) (Pin, bool) {
	p, ok := v.s.pins.get(pinItem{name: name})
	return p.pin(), ok
}

func (p pinItem) pin() Pin { return Pin{p.name, p.digest, fromNanos(p.until)} }

// A Setting is a key-value pair stored in the catalog. Callers must not modify Value.
type Setting struct {
	Key   string
	Value []byte
	Index uint64 // log index of the last change, for SwapSetting.IfIndex
}

// Setting returns the value of a setting, or nil when there is none. Callers must not change the value.
func (v View) Setting(key string) []byte {
	s, _ := v.SettingAt(key)
	return s.Value
}

// SettingAt returns the setting for key, including the index of its last change, and reports whether it exists.
func (v View) SettingAt(key string) (Setting, bool) {
	s, ok := v.s.settings.get(settingItem{key: key})
	return s.setting(), ok
}

// Settings yields the settings whose keys begin with prefix, in key order, starting after the given key.
func (v View) Settings(prefix, after string) iter.Seq[Setting] {
	return func(yield func(Setting) bool) {
		for s := range v.s.settings.from(settingItem{key: max(prefix, after)}) {
			if !strings.HasPrefix(s.key, prefix) {
				return
			}
			if s.key != after && !yield(s.setting()) {
				return
			}
		}
	}
}

func (s settingItem) setting() Setting { return Setting{s.key, s.value, s.index} }

// refCount returns the number of repository links and manifests with digest d, across all repositories.
func (v View) refCount(d oci.Digest) int {
	h, _ := v.s.refCounts.get(refCountItem{digest: d})
	return h.count
}

// HasExpired reports whether any pin has expired as of the given time.
func (v View) HasExpired(now time.Time) bool {
	e, ok := v.s.expiries.items.Min()
	return ok && e.at <= toNanos(now)
}
