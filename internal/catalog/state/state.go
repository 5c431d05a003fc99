package state

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/google/btree"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Manifest holds the catalog's metadata for a hosted manifest. Callers must not modify it.
type Manifest struct {
	Repository  string
	Descriptor  oci.Descriptor
	Annotations map[string]string // set only if the manifest has a subject
	Subject     oci.Digest        // zero for none
	Blobs       []oci.Digest      // referenced config and layers, or child manifests
	Index       uint64            // log index of the command that stored it
}

// A state is the catalog's content at one log index. A sealed state is immutable, but copies of it can be modified.
type state struct {
	index uint64 // log index of the last command
	// clock is the leader's time at the last command, in Unix nanoseconds. It can move backward if a new leader's clock
	// is behind.
	clock int64

	written    bool   // see View.Written
	attachment []byte // only in backups

	tags      tree[tagItem]
	manifests tree[manifestItem]
	repoLinks tree[repoLinkItem]
	pins      tree[pinItem]
	settings  tree[settingItem]

	// The following trees are derived from the ones above, and are not stored in snapshots.
	refCounts tree[refCountItem]
	referrers tree[referrerItem]
	expiries  tree[expiryItem]
	kept      tree[refCountItem] // see View.Keeps

	// loading replaces refCounts while a snapshot is being read, and is nil at other times. A map is three times as
	// fast as a tree.
	loading map[oci.Digest]*refCountItem
}

// newState returns an empty state that is not sealed.
func newState() *state {
	return &state{
		tags:      newTree(tagItem.less),
		manifests: newTree(manifestItem.less),
		repoLinks: newTree(repoLinkItem.less),
		pins:      newTree(pinItem.less),
		settings:  newTree(settingItem.less),
		refCounts: newTree(refCountItem.less),
		referrers: newTree(referrerItem.less),
		expiries:  newTree(expiryItem.less),
		kept:      newTree(refCountItem.less),
	}
}

// seal makes s immutable and safe to share between goroutines. To make further changes, copy the struct; the trees in
// the copy are copy-on-write.
func (s *state) seal() {
	s.tags.seal()
	s.manifests.seal()
	s.repoLinks.seal()
	s.pins.seal()
	s.settings.seal()
	s.refCounts.seal()
	s.referrers.seal()
	s.expiries.seal()
	s.kept.seal()
}

// apply executes command c at the given log index and returns its result. Even if the command is rejected, the index
// and clock advance and expired pins are deleted.
func (s *state) apply(index uint64, c Command) Result {
	s.advance(index, toNanos(c.Time))
	r := Result{Index: index}
	r.Err = c.Do.apply(s)
	if r.Err == nil && isByUser(c.Do) {
		s.written = true
	}
	return r
}

// advance sets the state's index and clock, and then deletes expired pins. If clock is 0, the state's clock is
// unchanged.
func (s *state) advance(index uint64, clock int64) {
	s.index = index
	if clock != 0 {
		s.clock = clock
	}

	for {
		e, ok := s.expiries.items.Min()
		if !ok || e.at > s.clock {
			return
		}
		s.removePin(e.pin)
	}
}

// repository returns the state's interned copy of name, or name itself if there is none.
func (s *state) repository(name string) string {
	if l, ok := s.repoLinks.first(repoLinkItem{repository: name}); ok && l.repository == name {
		return l.repository
	}
	if m, ok := s.manifests.first(manifestKey(name, oci.Digest{})); ok && m.Repository == name {
		return m.Repository
	}
	return name
}

// digest returns the state's interned copy of d, or d itself if there is none.
func (s *state) digest(d oci.Digest) oci.Digest {
	if s.loading != nil {
		if h := s.loading[d]; h != nil {
			return h.digest
		}
		return d
	}

	if h, ok := s.refCounts.get(refCountItem{digest: d}); ok {
		return h.digest
	}
	return d
}

// addRef adjusts the reference count of d and returns the interned digest. It removes d from refCounts when the count
// reaches zero.
func (s *state) addRef(d oci.Digest, by int) oci.Digest {
	if s.loading != nil {
		return s.addLoadedRef(d, by)
	}

	h, ok := s.refCounts.get(refCountItem{digest: d})
	if !ok {
		h.digest = d
	}

	h.count += by
	if h.count > 0 {
		s.refCounts.put(h)
	} else {
		s.refCounts.remove(h)
	}

	return h.digest
}

func manifestKey(repository string, d oci.Digest) manifestItem {
	return manifestItem{Manifest: &Manifest{Repository: repository, Descriptor: oci.Descriptor{Digest: d}}}
}

func notFound(format string, args ...any) error {
	return fmt.Errorf("%s: %w", fmt.Sprintf(format, args...), oci.ErrNotFound)
}

// Item types for the state's trees. Repository names and digests are interned to save memory.
type (
	tagItem struct {
		repository, tag string
		digest          oci.Digest
		index           uint64
	}
	manifestItem struct {
		*Manifest
		tagged int // number of tags that point to the manifest
	}
	// A repoLinkItem tracks a blob in a repository. It exists as long as the blob is linked or referenced by a
	// manifest.
	repoLinkItem struct {
		repository string
		digest     oci.Digest
		size       int64
		index      uint64 // 0 while the blob is not linked
		time       int64
		uses       int // number of manifests in the repository that reference the blob
	}
	// A refCountItem counts how often a digest appears as a repository link or a manifest, across all repositories.
	refCountItem struct {
		digest oci.Digest
		count  int
	}
	referrerItem struct {
		repository      string
		subject, digest oci.Digest
	}
	pinItem struct {
		name   string
		digest oci.Digest
		until  int64
	}
	settingItem struct {
		key   string
		value []byte
		index uint64 // log index of the last change; never 0
	}
	// An expiryItem indexes a pin by its expiry time.
	expiryItem struct {
		at  int64
		pin string
	}
)

func (a tagItem) less(b tagItem) bool {
	if a.repository != b.repository {
		return a.repository < b.repository
	}
	return compareTags(a.tag, b.tag) < 0
}

// compareTags compares tags case-insensitively, as the OCI distribution specification requires, and breaks ties by byte
// order. It avoids allocation because it runs on most lookups.
func compareTags(a, b string) int {
	for i := range min(len(a), len(b)) {
		if c := cmp.Compare(folded(a[i]), folded(b[i])); c != 0 {
			return c
		}
	}
	return cmp.Or(cmp.Compare(len(a), len(b)), strings.Compare(a, b))
}

// folded converts an ASCII letter to lower case.
func folded(c byte) byte {
	if 'A' <= c && c <= 'Z' {
		return c + 'a' - 'A'
	}
	return c
}

func (a manifestItem) less(b manifestItem) bool {
	if a.Repository != b.Repository {
		return a.Repository < b.Repository
	}
	return before(a.Descriptor.Digest, b.Descriptor.Digest)
}

func (a repoLinkItem) less(b repoLinkItem) bool {
	if a.repository != b.repository {
		return a.repository < b.repository
	}
	return before(a.digest, b.digest)
}

func (a refCountItem) less(b refCountItem) bool { return before(a.digest, b.digest) }

func (a referrerItem) less(b referrerItem) bool {
	return cmp.Or(
		cmp.Compare(a.repository, b.repository),
		cmp.Compare(a.subject.String(), b.subject.String()),
		cmp.Compare(a.digest.String(), b.digest.String()),
	) < 0
}

func (a pinItem) less(b pinItem) bool         { return a.name < b.name }
func (a settingItem) less(b settingItem) bool { return a.key < b.key }

func (a expiryItem) less(b expiryItem) bool {
	if a.at != b.at {
		return a.at < b.at
	}
	return a.pin < b.pin
}

func before(a, b oci.Digest) bool { return a.String() < b.String() }

func compare(a, b oci.Digest) int { return cmp.Compare(a.String(), b.String()) }

// treeDegree is the B-tree degree, which allows up to 63 items per node.
const treeDegree = 32

// A tree is a copy-on-write ordered set. A sealed tree is immutable and safe to share between goroutines. It can be
// copied by assignment in constant time, and modifying the copy duplicates only the affected nodes.
type tree[T any] struct {
	items bTree[T]
	less  func(a, b T) bool
	clone func(bTree[T]) bTree[T]
	own   bool // true if items is not shared with another tree
}

// bTree hides *btree.BTreeG behind an interface to keep builds fast. Go recompiles a generic type's methods in every
// package that can reach the type through fields or methods. To keep btree.BTreeG unreachable, methods of tree must not
// refer to it or call newTree.
type bTree[T any] interface {
	Get(key T) (T, bool)
	Has(key T) bool
	Min() (T, bool)
	Len() int
	Ascend(yield btree.ItemIteratorG[T])
	AscendGreaterOrEqual(key T, yield btree.ItemIteratorG[T])
	ReplaceOrInsert(item T) (T, bool)
	Delete(key T) (T, bool)
}

func newTree[T any](less func(a, b T) bool) tree[T] {
	clone := func(items bTree[T]) bTree[T] { return items.(*btree.BTreeG[T]).Clone() }
	return tree[T]{btree.NewG(treeDegree, less), less, clone, true}
}

// seal marks the tree as shared, so that subsequent changes are copy-on-write.
func (t *tree[T]) seal() { t.own = false }

// put inserts item, replacing any equal item.
func (t *tree[T]) put(item T) {
	t.writable().ReplaceOrInsert(item)
}

// remove deletes and returns the item equal to key, and reports whether it existed.
func (t *tree[T]) remove(key T) (T, bool) {
	if !t.items.Has(key) {
		var none T
		return none, false
	}
	return t.writable().Delete(key)
}

// copyTree returns a full copy of t that is safe to modify while a Machine is applying commands. A copy made by
// assignment is not, because modifying it clones the shared B-tree, and Clone must not be called concurrently.
func copyTree[T any](t tree[T]) tree[T] {
	own := newTree(t.less)
	for item := range t.all() {
		own.put(item)
	}
	return own
}

// writable returns a B-tree that is safe to modify. A sealed tree is first cloned, in constant time.
func (t *tree[T]) writable() bTree[T] {
	if !t.own {
		t.items = t.clone(t.items)
		t.own = true
	}
	return t.items
}

func (t tree[T]) get(key T) (T, bool) { return t.items.Get(key) }

func (t tree[T]) len() int { return t.items.Len() }

// from yields the items greater than or equal to key, in order.
func (t tree[T]) from(key T) func(yield func(T) bool) {
	return func(yield func(T) bool) { t.items.AscendGreaterOrEqual(key, yield) }
}

func (t tree[T]) all() func(yield func(T) bool) {
	return func(yield func(T) bool) { t.items.Ascend(yield) }
}

// first returns the first item that is not less than key. ok is false when there is none.
func (t tree[T]) first(key T) (item T, ok bool) {
	for item := range t.from(key) {
		return item, true
	}
	return item, false
}
