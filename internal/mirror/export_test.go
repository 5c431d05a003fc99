package mirror

// EvictFromMemory deletes all tags and visibilities from memory, as 20,000 questions do. The records on disk stay.
func (m *Mirror) EvictFromMemory() {
	for _, key := range m.tags.cache.recent.Keys() {
		m.tags.cache.recent.Remove(key)
	}
	for _, key := range m.upstreams.visibilities.cache.recent.Keys() {
		m.upstreams.visibilities.cache.recent.Remove(key)
	}
}
