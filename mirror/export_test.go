package mirror

import "github.com/pullonce/pullonce/oci"

// EvictVisibility deletes the cached visibility of repo, as questions about 20,000 other repositories do.
func (m *Mirror) EvictVisibility(repo oci.Repository) { m.upstreams.visibilities.cache.remove(repo) }

// EvictServedTag deletes the digest that clients have got for a tag from memory, as a restart does.
func (m *Mirror) EvictServedTag(repo oci.Repository, tag string) {
	m.tags.served.recent.Remove(newTagKey(repo, tag, nil))
}
