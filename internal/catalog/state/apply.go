package state

import (
	"fmt"
	"maps"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
)

// apply stores the manifest and points p.Tags to it. It returns a *MissingError if a referenced blob or manifest is not
// in the repository.
func (p PutManifest) apply(s *state) error {
	if missing := s.missing(p.Repository, p.Blobs); len(missing) > 0 {
		return &MissingError{p.Repository, missing}
	}

	m := &Manifest{
		Repository:  p.Repository,
		Descriptor:  p.Descriptor,
		Annotations: p.Annotations,
		Subject:     p.Subject,
		Blobs:       slices.Concat(p.Blobs, p.Optional),
		Index:       s.index,
	}

	if old, ok := s.manifests.get(manifestKey(p.Repository, p.Descriptor.Digest)); ok {
		// Merge the new blob references with the stored references. Otherwise, a client without delete permission could
		// cause blobs to be garbage collected by pushing the manifest again with fewer references.
		m.Blobs = slices.Compact(slices.SortedFunc(slices.Values(append(m.Blobs, old.Blobs...)), compare))

		both := p
		both.Blobs = m.Blobs
		both.Optional = nil
		// Check the size again after merging, because an oversized manifest would make snapshots unreadable.
		if both.size() > maxCommandBytes {
			return fmt.Errorf("%w: the manifest references %d blobs", oci.ErrTooLarge, len(m.Blobs))
		}
	}

	s.putManifest(m)
	for _, tag := range p.Tags {
		s.putTag(tagItem{p.Repository, tag, p.Descriptor.Digest, s.index})
	}
	return nil
}

func (d DeleteManifest) apply(s *state) error {
	if !s.removeManifest(d.Repository, d.Digest) {
		return notFound("manifest %s in %s", d.Digest, d.Repository)
	}
	return nil
}

// missing returns the distinct digests in blobs that the repository does not contain.
func (s *state) missing(repository string, blobs []oci.Digest) []oci.Digest {
	var missing []oci.Digest
	seen := make(map[oci.Digest]bool, len(blobs))
	for _, d := range blobs {
		if !seen[d] && !s.has(repository, d) {
			missing = append(missing, d)
		}
		seen[d] = true
	}
	return missing
}

// has reports whether the repository contains d, either as a linked blob or as a manifest.
func (s *state) has(repository string, d oci.Digest) bool {
	if l, ok := s.repoLinks.get(repoLinkItem{repository: repository, digest: d}); ok && l.index > 0 {
		return true
	}
	_, ok := s.manifests.get(manifestKey(repository, d))
	return ok
}

// putManifest adds m to its repository and updates the referrer index and blob use counts. If the manifest already
// exists, it is replaced but keeps its tags. putManifest does not check that the blobs exist.
func (s *state) putManifest(m *Manifest) {
	old, had := s.manifests.get(manifestItem{Manifest: m})
	if had {
		s.removeReferences(old.Manifest)
	} else {
		s.addRef(m.Descriptor.Digest, 1)
	}

	m = s.interned(m)
	s.manifests.put(manifestItem{m, old.tagged})
	for _, d := range m.Blobs {
		s.countUse(m.Repository, d, 1)
	}

	if !m.Subject.IsZero() {
		s.referrers.put(referrerItem{m.Repository, m.Subject, m.Descriptor.Digest})
	}
}

// interned returns a copy of m that uses less memory. The copy shares strings with the state, lists each blob once in
// sorted order, and has no URLs. Annotations are kept only if m has a subject.
func (s *state) interned(m *Manifest) *Manifest {
	own := *m
	own.Repository = s.repository(m.Repository)
	own.Descriptor.Digest = s.digest(m.Descriptor.Digest)
	own.Descriptor.URLs = nil
	own.Descriptor.MediaType = internMediaType(m.Descriptor.MediaType)

	own.Annotations = nil
	if !m.Subject.IsZero() {
		own.Annotations = maps.Clone(m.Annotations)
	}
	own.Subject = s.digest(m.Subject)

	own.Blobs = slices.Clone(m.Blobs)
	slices.SortFunc(own.Blobs, compare)
	own.Blobs = slices.Clip(slices.Compact(own.Blobs))
	for i, d := range own.Blobs {
		own.Blobs[i] = s.digest(d)
	}

	return &own
}

func internMediaType(text string) string {
	if i := slices.Index(oci.ManifestTypes(), text); i >= 0 {
		return oci.ManifestTypes()[i]
	}
	return text
}

// removeManifest deletes a manifest and its tags, and reports whether the manifest existed.
func (s *state) removeManifest(repository string, d oci.Digest) bool {
	m, ok := s.manifests.get(manifestKey(repository, d))
	if !ok {
		return false
	}

	for _, tag := range s.tagsOf(m) {
		s.removeTag(repository, tag)
	}

	s.removeReferences(m.Manifest)
	s.manifests.remove(m)
	s.addRef(d, -1)
	return true
}

// removeReferences decrements the use counts of m's blobs and removes m from the referrer index.
func (s *state) removeReferences(m *Manifest) {
	for _, d := range m.Blobs {
		s.countUse(m.Repository, d, -1)
	}
	if !m.Subject.IsZero() {
		s.referrers.remove(referrerItem{m.Repository, m.Subject, m.Descriptor.Digest})
	}
}

func (p PutTag) apply(s *state) error {
	if _, ok := s.manifests.get(manifestKey(p.Repository, p.Digest)); !ok {
		return notFound("manifest %s in %s", p.Digest, p.Repository)
	}
	s.putTag(tagItem{p.Repository, p.Tag, p.Digest, s.index})
	return nil
}

func (d DeleteTag) apply(s *state) error {
	if !s.removeTag(d.Repository, d.Tag) {
		return notFound("tag %s in %s", d.Tag, d.Repository)
	}
	return nil
}

// apply does nothing. Expired pins are deleted by state.advance, which runs before every action.
func (Expire) apply(*state) error { return nil }

// putTag creates or updates a tag. The target manifest must exist.
func (s *state) putTag(t tagItem) {
	s.untag(t)
	m, _ := s.manifests.get(manifestKey(t.repository, t.digest))
	m.tagged++
	s.manifests.put(m)
	t.repository = m.Repository
	t.digest = m.Descriptor.Digest
	s.tags.put(t)
}

func (s *state) removeTag(repository, tag string) bool {
	t := tagItem{repository: repository, tag: tag}
	s.untag(t)
	_, ok := s.tags.remove(t)
	return ok
}

// untag decrements the tag count of the manifest that t currently points to, if any. It does not delete the tag.
func (s *state) untag(t tagItem) {
	if old, ok := s.tags.get(t); ok {
		m, _ := s.manifests.get(manifestKey(old.repository, old.digest))
		m.tagged--
		s.manifests.put(m)
	}
}

// tagsOf returns the tags that point to the manifest m, sorted.
func (s *state) tagsOf(m manifestItem) []string {
	var tags []string
	for t := range s.tags.from(tagItem{repository: m.Repository}) {
		if len(tags) == m.tagged || t.repository != m.Repository {
			break
		}
		if t.digest == m.Descriptor.Digest {
			tags = append(tags, t.tag)
		}
	}

	return tags
}

func (l AddRepoLink) apply(s *state) error {
	s.addRepoLink(repoLinkItem{repository: l.Repository, digest: l.Digest, size: l.Size, index: s.index, time: s.clock})
	return nil
}

func (u RemoveRepoLink) apply(s *state) error {
	l, ok := s.repoLinks.get(repoLinkItem{repository: u.Repository, digest: u.Digest})
	switch {
	case !ok || l.index == 0:
		return notFound("blob %s in %s", u.Digest, u.Repository)
	case u.IfUnused && l.uses > 0:
		return fmt.Errorf("blob %s in %s: %w by %d manifests", u.Digest, u.Repository, ErrInUse, l.uses)
	case u.IfIndex != 0 && u.IfIndex != l.index:
		return fmt.Errorf("blob %s in %s: %w, at index %d", u.Digest, u.Repository, ErrChanged, l.index)
	}

	l.index = 0
	l.size = 0
	l.time = 0
	s.setRepoLink(l)
	s.addRef(u.Digest, -1)
	return nil
}

// addRepoLink links a blob to a repository. If the link already exists, its size, index and time are updated.
func (s *state) addRepoLink(l repoLinkItem) {
	old, ok := s.repoLinks.get(l)
	if !ok {
		old.repository = s.repository(l.repository)
	}
	if old.index == 0 {
		old.digest = s.addRef(l.digest, 1)
	}

	l.repository = old.repository
	l.digest = old.digest
	l.uses = old.uses
	s.setRepoLink(l)
}

// countUse adjusts the number of manifests in the repository that reference blob d. When the count drops to zero, the
// blob's garbage collection grace period starts over, because a push in progress may still need the blob.
func (s *state) countUse(repository string, d oci.Digest, by int) {
	l, ok := s.repoLinks.get(repoLinkItem{repository: repository, digest: d})
	if !ok {
		l = repoLinkItem{repository: repository, digest: d}
	}
	if l.uses += by; by < 0 && l.uses == 0 && l.index > 0 {
		l.time = s.clock
	}
	s.setRepoLink(l)
}

// setRepoLink stores l, or deletes it if the blob is neither linked nor referenced by a manifest.
func (s *state) setRepoLink(l repoLinkItem) {
	if l.index == 0 && l.uses == 0 {
		s.repoLinks.remove(l)
		return
	}
	s.repoLinks.put(l)
}

func (p PutPin) apply(s *state) error {
	s.putPin(pinItem{p.Name, s.digest(p.Digest), toNanos(p.Until)})
	return nil
}

func (u Unpin) apply(s *state) error {
	if !s.removePin(u.Name) {
		return notFound("pin of %s", u.Name)
	}
	return nil
}

// putPin adds a pin, replacing any existing pin with the same name. If the pin has already expired, the next command
// deletes it.
func (s *state) putPin(p pinItem) {
	s.removePin(p.name)
	s.pins.put(p)
	if p.until != 0 {
		s.expiries.put(expiryItem{at: p.until, pin: p.name})
	}
}

func (s *state) removePin(name string) bool {
	p, ok := s.pins.remove(pinItem{name: name})
	if ok {
		s.expiries.remove(expiryItem{at: p.until, pin: name})
	}
	return ok
}

func (c SetSetting) apply(s *state) error {
	s.putSetting(c.Key, c.Value)
	return nil
}

func (c SwapSetting) apply(s *state) error {
	if now, _ := s.settings.get(settingItem{key: c.Key}); now.index != c.IfIndex {
		return fmt.Errorf("setting %s: expected index %d, found %d: %w", c.Key, c.IfIndex, now.index, ErrChanged)
	}
	s.putSetting(c.Key, c.Value)
	return nil
}

// putSetting stores a setting at the current log index. An empty value deletes the setting.
func (s *state) putSetting(key string, value []byte) {
	old, _ := s.settings.get(settingItem{key: key})
	s.countKept(key, old.value, -1)
	s.countKept(key, value, 1)

	if len(value) == 0 {
		s.settings.remove(settingItem{key: key})
		return
	}
	s.settings.put(settingItem{key, value, s.index})
}
