package access

import (
	"sync"
	"time"
)

// A cache remembers a limited number of values, each until its own time. When it is full, a new value replaces one that was
// not used lately (the second chance algorithm, also called CLOCK). Unlike a general cache it can update a value atomically
// and needs no goroutine. Make one with newCache.
type cache[K comparable, V any] struct {
	mu    sync.Mutex
	index map[K]int // of the slot
	slots []slot[K, V]
	free  []int // indexes of empty slots
	hand  int   // index of the slot that is the next candidate for eviction
	limit int
}

type slot[K comparable, V any] struct {
	key   K
	value V
	until time.Time
	used  bool // since the hand was here
}

// newCache returns a cache for at most limit values, or one value if limit is smaller.
func newCache[K comparable, V any](limit int) *cache[K, V] {
	return &cache[K, V]{index: make(map[K]int), limit: max(1, limit)}
}

// get returns the value for k and true. It returns false when k has no value, or when the value has expired at the time
// now; it then removes the value.
func (c *cache[K, V]) get(k K, now time.Time) (value V, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	i, ok := c.index[k]
	if !ok {
		return value, false
	}
	s := &c.slots[i]
	if !now.Before(s.until) {
		c.clear(i)
		return value, false
	}
	s.used = true
	return s.value, true
}

// put sets the value of k, which expires at until.
func (c *cache[K, V]) put(k K, value V, until time.Time) {
	c.update(k, time.Time{}, func(V, bool) (V, time.Time) { return value, until })
}

// update calls change and stores its result, a value and its expiry time, for k. change gets the old value and true, or
// false when there was none or it had expired at the time now. The cache is locked while change runs, so change must
// not block. A full cache evicts another value.
func (c *cache[K, V]) update(k K, now time.Time, change func(old V, ok bool) (value V, until time.Time)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	i, ok := c.index[k]
	if !ok {
		i = c.emptySlot()
		c.index[k] = i
	}
	s := &c.slots[i]
	s.key, s.used = k, ok
	s.value, s.until = change(s.value, ok && now.Before(s.until))
}

// emptySlot returns the index of an unused slot. If the cache is full, it first evicts a value that was not read
// lately. The caller must hold mu.
func (c *cache[K, V]) emptySlot() int {
	if n := len(c.free); n > 0 {
		i := c.free[n-1]
		c.free = c.free[:n-1]
		return i
	}
	if len(c.slots) < c.limit {
		c.slots = append(c.slots, slot[K, V]{})
		return len(c.slots) - 1
	}
	for { // at most two rounds: the first one resets used
		i := c.hand
		c.hand = (c.hand + 1) % len(c.slots)
		if s := &c.slots[i]; s.used {
			s.used = false
			continue
		}
		delete(c.index, c.slots[i].key)
		c.slots[i] = slot[K, V]{}
		return i
	}
}

// remove drops the value of k.
func (c *cache[K, V]) remove(k K) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if i, ok := c.index[k]; ok {
		c.clear(i)
	}
}

// clear empties slot i. The caller holds mu.
func (c *cache[K, V]) clear(i int) {
	delete(c.index, c.slots[i].key)
	c.slots[i] = slot[K, V]{}
	c.free = append(c.free, i)
}
