package state

import (
	"fmt"
	"maps"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
)

// apply stores the manifest and points its tags to it. An existing manifest retains its previous blob references. It
// returns a *MissingError if a referenced blob or manifest is not in the repository.
func (p PutManifest) apply(s *state) error {
	if missing := s.missing(p.Repository, p.Blobs); len(missing) > 0 {
		return &MissingError{p.Repository, missing}
	}
	m := &Manifest{
		Repository: p.Repository, Descriptor: p.Descriptor, Annotations: p.Annotations,
		Subject: p.Subject, Blobs: slices.Concat(p.Blobs, p.Optional), Index: s.index,
	}
	if old, ok := s.manifests.get(manifestKey(p.Repository, p.Descriptor.Digest)); ok {
		// A given manifest always references the same blobs. Merge the lists so that a client cannot get blobs deleted
		// without permission by omitting them.
		m.Blobs = slices.Compact(slices.SortedFunc(slices.Values(append(m.Blobs, old.Blobs...)), compare))
		both := p
		// An oversized manifest would make snapshots unreadable.
		if both.Blobs, both.Optional = m.Blobs, nil; both.size() > maxCommandBytes {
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

// missing returns, without duplicates, the given blobs that the repository has neither as a linked blob nor as a
// manifest.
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

// has reports whether a repository has d, as a linked blob or as a manifest.
func (s *state) has(repository string, d oci.Digest) bool {
	if l, ok := s.repoLinks.get(repoLinkItem{repository: repository, digest: d}); ok && l.index > 0 {
		return true
	}
	_, ok := s.manifests.get(manifestKey(repository, d))
	return ok
}

// putManifest adds m to its repository, or replaces the manifest with the same digest and keeps its tags. It updates
// the referrers and the use counts of the blobs. It does not check that the blobs exist.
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

// interned returns a copy of m whose names and digests share memory with equal ones in the state. The copy has no URLs,
// and has annotations only when m has a subject. Its blobs are sorted, without duplicates.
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

// internMediaType interns text if it is a known manifest media type.
func internMediaType(text string) string {
	if i := slices.Index(oci.ManifestTypes(), text); i >= 0 {
		return oci.ManifestTypes()[i]
	}
	return text
}

// removeManifest deletes a manifest and its tags from a repository. It reports
// whether the manifest was there.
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

// removeReferences reverts the blob use counts and the referrer entry that putManifest added for m.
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

// apply does nothing, because every command deletes the pins that have expired.
func (Expire) apply(*state) error { return nil }

// putTag makes a tag point to a manifest, which must be in the state.
func (s *state) putTag(t tagItem) {
	s.untag(t)
	m, _ := s.manifests.get(manifestKey(t.repository, t.digest))
	m.tagged++
	s.manifests.put(m)
	t.repository, t.digest = m.Repository, m.Descriptor.Digest
	s.tags.put(t)
}

// removeTag deletes a tag, and reports whether it was there.
func (s *state) removeTag(repository, tag string) bool {
	t := tagItem{repository: repository, tag: tag}
	s.untag(t)
	_, ok := s.tags.remove(t)
	return ok
}

// untag decrements the tag count of the manifest that the tag t points to now, if any. It does not delete the tag.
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

// apply links the blob to the repository, or refreshes the index and time of an existing repository link.
func (l AddRepoLink) apply(s *state) error {
	s.addRepoLink(repoLinkItem{repository: l.Repository, digest: l.Digest, size: l.Size, index: s.index, time: s.clock})
	return nil
}

// apply removes the repository link, or returns oci.ErrNotFound if there is none. It returns ErrInUse if u.IfUnused is
// set and a manifest lists the blob, and ErrChanged if u.IfIndex is neither 0 nor the repository link's index.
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
	l.index, l.size, l.time = 0, 0, 0
	s.setRepoLink(l)
	s.addRef(u.Digest, -1)
	return nil
}

// addRepoLink adds a blob to a repository. An existing repository link gets the size, index and time of l.
func (s *state) addRepoLink(l repoLinkItem) {
	old, ok := s.repoLinks.get(l)
	if !ok {
		old.repository = s.repository(l.repository)
	}
	if old.index == 0 {
		old.digest = s.addRef(l.digest, 1)
	}
	l.repository, l.digest, l.uses = old.repository, old.digest, old.uses
	s.setRepoLink(l)
}

// countUse adds by to the number of manifests in a repository that list the blob d. When that number drops to 0, the
// repository link's time is reset to now, because a push that has found the blob may still need it.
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

// setRepoLink stores l, or deletes it if the blob is neither linked nor listed by a manifest.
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

// putPin adds a pin and replaces an older one of the same name. A pin that has already expired is deleted by the next
// command.
func (s *state) putPin(p pinItem) {
	s.removePin(p.name)
	s.pins.put(p)
	if p.until != 0 {
		s.expiries.put(expiryItem{at: p.until, pin: p.name})
	}
}

// removePin deletes a pin, and reports whether it was there.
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

// putSetting stores a setting with the state's index. An empty value deletes the setting.
func (s *state) putSetting(key string, value []byte) {
	if len(value) == 0 {
		s.settings.remove(settingItem{key: key})
		return
	}
	s.settings.put(settingItem{key, value, s.index})
}
