package access

// Len returns the number of permissions in memory.
func (p *Permissions) Len() int { return p.granted.length() + p.refused.length() }

// length returns the number of values, including expired ones.
func (c *cache[K, V]) length() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.index)
}
