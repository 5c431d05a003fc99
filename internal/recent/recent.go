// Package recent remembers keys for a limited time, such as nodes that did not answer a moment ago.
//
// A Set may be shared by goroutines.
package recent

import (
	"sync"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"
)

// maxKeys limits the keys of a Set. Other nodes can cause new keys as fast as they can call.
const maxKeys = 8192

// A Set holds keys that expire. When it has maxKeys keys, a new one replaces the key that expires first.
type Set[K comparable] struct {
	keep time.Duration

	mu    sync.Mutex
	until *simplelru.LRU[K, time.Time] // only Add changes the order
}

// NewSet returns an empty set whose keys expire after keep.
func NewSet[K comparable](keep time.Duration) *Set[K] {
	until, _ := simplelru.NewLRU[K, time.Time](maxKeys, nil) // it fails only for a size below 1
	return &Set[K]{keep: keep, until: until}
}

// Add puts a key into the set. A key that is in the set already expires later.
func (s *Set[K]) Add(key K) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.until.Add(key, time.Now().Add(s.keep))
}

// Remove deletes a key from the set. It does nothing when the key is not there.
func (s *Set[K]) Remove(key K) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.until.Remove(key)
}

// Has reports whether a key is in the set and has not expired.
func (s *Set[K]) Has(key K) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	until, ok := s.until.Peek(key)
	return ok && !time.Now().After(until)
}

// Keys returns the keys that have not expired, in no order. It deletes the others.
func (s *Set[K]) Keys() []K {
	s.mu.Lock()
	defer s.mu.Unlock()
	for now := time.Now(); ; s.until.RemoveOldest() {
		_, until, ok := s.until.GetOldest()
		if !ok {
			return nil
		}
		if !now.After(until) {
			return s.until.Keys()
		}
	}
}
