// Package recent provides Set, which stores keys for a limited time. One use is to track nodes that recently failed to
// respond. A Set is safe for concurrent use.
package recent

import (
	"time"

	"github.com/pullonce/pullonce/internal/support/lru"
)

// maxKeys limits the size of a Set, because other nodes can add keys as fast as they can send requests.
const maxKeys = 8192

// A Set holds up to maxKeys expiring keys. When full, it evicts the least recently used key.
type Set[K comparable] struct{ *lru.Cache[K, struct{}] }

// NewSet returns an empty set whose keys expire after ttl, which must be positive.
func NewSet[K comparable](ttl time.Duration) *Set[K] {
	return &Set[K]{lru.New[K, struct{}](maxKeys, ttl)}
}

// Add adds key to the set. If the key is already present, Add resets its expiry time.
func (s *Set[K]) Add(key K) { s.Set(key, struct{}{}) }

// Has reports whether a key is in the set and has not expired.
func (s *Set[K]) Has(key K) bool {
	_, ok := s.Get(key)
	return ok
}
