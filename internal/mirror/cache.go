package mirror

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/lru"
)

// trustedNodes reports whether a node is trusted to pass on the answers of upstreams. nil means that all nodes are.
type trustedNodes func(id string) bool

// all reports whether all these nodes are trusted.
func (t trustedNodes) all(ids []string) bool {
	return t == nil || !slices.ContainsFunc(ids, func(id string) bool { return !t(id) })
}

// An answerCache keeps answers of upstreams in memory and on disk. An answer that other nodes have passed on counts only while
// all of them are trusted. When one no longer is, get deletes the answer. So nothing is left of a node that was revoked.
type answerCache[K answerKey, V answer] struct {
	kind    string // of the records in the store
	store   *blobstore.Store
	trusted trustedNodes
	recent  *lru.Cache[K, V]
	log     *slog.Logger
}

// An answerKey says what an answer is about. Its text is the key on disk.
type answerKey interface {
	comparable
	fmt.Stringer
}

// An answer can be stored as JSON.
type answer interface {
	// via returns the nodes that have passed the answer on. It returns none when this node has asked the upstream.
	via() []string
}

// newAnswerCache returns a cache with up to limit answers in memory. kind distinguishes its records in the store from others.
func newAnswerCache[K answerKey, V answer](kind string, limit int, store *blobstore.Store, trusted trustedNodes, log *slog.Logger) *answerCache[K, V] {
	return &answerCache[K, V]{kind: kind, store: store, trusted: trusted, recent: lru.New[K, V](limit, 0), log: log}
}

// get returns the answer for key, however old it is, from memory or disk. It returns false when there is none. It deletes an
// answer that came through a node which is no longer trusted, and returns false then too.
func (c *answerCache[K, V]) get(key K) (V, bool) {
	var none V
	a, ok := c.recent.Get(key)
	if !ok {
		if a, ok = c.read(key); !ok {
			return none, false
		}
		c.recent.SetIfAbsent(key, a)
	}
	if !c.trusted.all(a.via()) {
		c.remove(key)
		return none, false
	}
	return a, true
}

// read returns the answer for key from disk. It returns false when there is none, or when it cannot be decoded.
func (c *answerCache[K, V]) read(key K) (a V, ok bool) {
	raw, _, err := c.store.Record(c.kind, key.String())
	ok = err == nil && json.Unmarshal(raw, &a) == nil
	return a, ok
}

// set replaces the answer for key in memory. It does not change the one on disk.
func (c *answerCache[K, V]) set(key K, a V) { c.recent.Set(key, a) }

// write replaces the answer for key on disk, but not in memory. Errors are only logged.
func (c *answerCache[K, V]) write(key K, a V) {
	raw, err := json.Marshal(a)
	if err == nil {
		err = c.store.PutRecord(c.kind, key.String(), raw, time.Time{})
	}
	if err != nil {
		c.log.Warn("answer of an upstream not stored", slog.String("kind", c.kind), slog.String("key", key.String()), slog.Any("error", err))
	}
}

// claim notes that claimant needs the answer for key, so that questions of others do not evict it; see blobstore.Store.ClaimRecord.
// It writes an answer to disk that is only in memory.
func (c *answerCache[K, V]) claim(key K, claimant string) {
	if c.store.ClaimRecord(c.kind, key.String(), claimant) {
		return
	}
	if a, ok := c.recent.Get(key); ok {
		c.write(key, a)
		c.store.ClaimRecord(c.kind, key.String(), claimant)
	}
}

// remove deletes the answer for key from memory and disk.
func (c *answerCache[K, V]) remove(key K) {
	c.recent.Remove(key)
	c.store.DropRecord(c.kind, key.String())
}
