package upstream

import (
	"sync"
	"time"
)

// cache is a map of limited size whose entries expire. When it is full it evicts expired entries first and then
// arbitrary ones: an evicted token or redirect costs one more request. Unlike the usual cache libraries it needs no
// goroutine. It is safe for concurrent use.
type cache[K comparable, V any] struct {
	limit int

	mu      sync.Mutex
	entries map[K]cacheEntry[V]
}

type cacheEntry[V any] struct {
	value   V
	expires time.Time
}

func newCache[K comparable, V any](limit int) *cache[K, V] {
	return &cache[K, V]{limit: limit, entries: make(map[K]cacheEntry[V])}
}

// get returns the value for key. ok is false when there is none or it has expired.
func (c *cache[K, V]) get(key K) (value V, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e, ok := c.entries[key]
	if !ok || !time.Now().Before(e.expires) {
		return value, false
	}
	return e.value, true
}

// put stores value for the duration ttl. When the cache is full, it deletes another entry. It does nothing when ttl is
// not positive.
func (c *cache[K, V]) put(key K, value V, ttl time.Duration) {
	if ttl <= 0 {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, ok := c.entries[key]; !ok && len(c.entries) >= c.limit {
		c.evict()
	}
	c.entries[key] = cacheEntry[V]{value, time.Now().Add(ttl)}
}

// getAndExtend returns the value for key and extends its lifetime to ttl from now. ok is false when there is no valid
// entry.
func (c *cache[K, V]) getAndExtend(key K, ttl time.Duration) (value V, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e, ok := c.entries[key]
	now := time.Now()
	if !ok || !now.Before(e.expires) {
		return value, false
	}
	e.expires = now.Add(ttl)
	c.entries[key] = e
	return e.value, true
}

// putIfAbsent stores value for the duration ttl, unless there is a valid entry for key. It returns the value that is in
// the cache afterwards: the existing one or the new one. When the cache is full, it deletes another entry.
func (c *cache[K, V]) putIfAbsent(key K, value V, ttl time.Duration) V {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	e, ok := c.entries[key]
	if ok && now.Before(e.expires) {
		return e.value
	}
	if !ok && len(c.entries) >= c.limit {
		c.evict()
	}
	c.entries[key] = cacheEntry[V]{value, now.Add(ttl)}
	return value
}

func (c *cache[K, V]) clear() {
	c.mu.Lock()
	defer c.mu.Unlock()
	clear(c.entries)
}

// deleteIf deletes the entry for key if same returns true for its value. Another request may have replaced the value
// meanwhile.
func (c *cache[K, V]) deleteIf(key K, same func(V) bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if e, ok := c.entries[key]; ok && same(e.value) {
		delete(c.entries, key)
	}
}

// evict deletes expired entries, and then arbitrary ones until there is room for one more.
func (c *cache[K, V]) evict() {
	now := time.Now()
	for key, e := range c.entries {
		if !now.Before(e.expires) {
			delete(c.entries, key)
		}
	}
	for key := range c.entries {
		if len(c.entries) < c.limit {
			return
		}
		delete(c.entries, key)
	}
}
