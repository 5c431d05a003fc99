package state

import (
	"iter"

	"github.com/pullonce/pullonce/internal/oci"
)

// TagsOf returns the tags that point to a manifest, sorted.
func (v View) TagsOf(repository string, d oci.Digest) []string {
	m, ok := v.s.manifests.get(manifestKey(repository, d))
	if !ok {
		return nil
	}
	return v.s.tagsOf(m)
}

// AllManifests yields every manifest in every repository, along with the number of tags that point to it.
func (v View) AllManifests() iter.Seq2[*Manifest, int] {
	return func(yield func(*Manifest, int) bool) {
		for m := range v.s.manifests.all() {
			if !yield(m.Manifest, m.tagged) {
				return
			}
		}
	}
}

// Linked reports whether a blob is linked to a repository.
func (v View) Linked(repository string, d oci.Digest) bool {
	_, ok := v.RepoLink(repository, d)
	return ok
}

// Links yields the repository name and blob of every repository link.
func (v View) Links() iter.Seq2[string, RepoBlob] {
	return func(yield func(string, RepoBlob) bool) {
		for l := range v.s.repoLinks.all() {
			if l.index > 0 && !yield(l.repository, RepoBlob{l.digest, l.repoLink()}) {
				return
			}
		}
	}
}

// Empty reports whether no repository has any content.
func (v View) Empty() bool { return v.s.refCounts.len() == 0 }
