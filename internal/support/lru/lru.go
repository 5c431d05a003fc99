// Package lru provides Cache, a bounded LRU cache whose entries can expire.
//
// It adds locking and expiry to golang-lru's simplelru. That library's expirable.LRU is unsuitable because it starts a
// goroutine that cannot be stopped, and supports neither per-entry lifetimes nor atomic updates. Cache removes expired
// entries lazily, on lookup or eviction.
//
// A Cache is safe for concurrent use.
package lru

import (
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"
)

// A Cache is a map of bounded size that drops the least recently used entry.
type Cache[K comparable, V any] struct {
	lifetime time.Duration // 0 disables expiry

	mu sync.Mutex
	// entries has an interface type to keep builds fast. With a concrete generic type, Go would recompile the type's
	// methods in every package that depends on Cache, even indirectly.
	entries simplelru.LRUCache[K, entry[V]]
}

type entry[V any] struct {
	value   V
	expires time.Time // zero if the entry never expires
}

func (e entry[V]) expired() bool { return !e.expires.IsZero() && !time.Now().Before(e.expires) }

// New returns a cache that holds up to size entries. size must be positive. An entry expires once lifetime has elapsed
// since it was set, or never if lifetime is 0.
func New[K comparable, V any](size int, lifetime time.Duration) *Cache[K, V] {
	entries, err := simplelru.NewLRU[K, entry[V]](size, nil)
	if err != nil {
		panic("lru: " + err.Error())
	}
	return &Cache[K, V]{lifetime: lifetime, entries: entries}
}

// Get returns the value for key and reports whether an unexpired entry was found.
func (c *Cache[K, V]) Get(key K) (value V, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.get(key)
}

// get is Get for callers that hold mu.
func (c *Cache[K, V]) get(key K) (value V, ok bool) {
	e, ok := c.entries.Get(key)
	if !ok {
		return value, false
	}
	if e.expired() {
		c.entries.Remove(key)
		return value, false
	}
	return e.value, true
}

// Set stores a value. When the cache is full, the least recently used entry is dropped.
func (c *Cache[K, V]) Set(key K, value V) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.set(key, value)
}

// set is Set for callers that hold mu.
func (c *Cache[K, V]) set(key K, value V) {
	e := entry[V]{value: value}
	if c.lifetime > 0 {
		e.expires = time.Now().Add(c.lifetime)
	}
	c.entries.Add(key, e)
}

// SetFor is like Set, but overrides the lifetime. If lifetime is not positive, the entry expires immediately.
func (c *Cache[K, V]) SetFor(key K, value V, lifetime time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.entries.Add(key, entry[V]{value, time.Now().Add(lifetime)})
}

// GetOrSet returns the existing value for key, if present. Otherwise, it stores and returns value.
func (c *Cache[K, V]) GetOrSet(key K, value V) V {
	c.mu.Lock()
	defer c.mu.Unlock()
	if existing, ok := c.get(key); ok {
		return existing
	}
	c.set(key, value)
	return value
}

// Update atomically replaces the value for key with the result of calling change. The callback receives the current
// value and whether it exists. It must not block.
func (c *Cache[K, V]) Update(key K, change func(old V, ok bool) V) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.set(key, change(c.get(key)))
}

// SetIfAbsent stores value unless key is already present.
func (c *Cache[K, V]) SetIfAbsent(key K, value V) { c.GetOrSet(key, value) }

// Remove deletes the entry for key, if present.
func (c *Cache[K, V]) Remove(key K) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.entries.Remove(key)
}

// Keys removes expired entries and returns the remaining keys in unspecified order.
func (c *Cache[K, V]) Keys() []K {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.entries.Len() == 0 {
		return nil
	}
	return slices.DeleteFunc(c.entries.Keys(), func(key K) bool {
		e, _ := c.entries.Peek(key)
		return e.expired() && c.entries.Remove(key)
	})
}
