package state

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/google/btree"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Manifest is what the catalog stores about a hosted manifest. Callers must not change it.
type Manifest struct {
	Repository  string
	Descriptor  oci.Descriptor
	Annotations map[string]string // set only if the manifest has a subject
	Subject     oci.Digest        // zero for none
	Blobs       []oci.Digest      // referenced config and layers, or child manifests
	Index       uint64            // log index of the command that stored it
}

// A state is the catalog's content after one command. After seal, copies of it can be changed without affecting it.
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

	// loading replaces holds while a snapshot is read, because a map is three times as fast; otherwise nil.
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
	}
}

// seal freezes s, so that goroutines can share it. Later changes go to a copy of the struct, which duplicates only the
// tree nodes that it changes.
func (s *state) seal() {
	s.tags.seal()
	s.manifests.seal()
	s.repoLinks.seal()
	s.pins.seal()
	s.settings.seal()
	s.refCounts.seal()
	s.referrers.seal()
	s.expiries.seal()
}

// apply executes a command at a log index and returns its result. A rejected command only advances the index and the
// clock, and deletes expired pins.
func (s *state) apply(index uint64, c Command) Result {
	s.advance(index, toNanos(c.Time))
	r := Result{Index: index}
	r.Err = c.Do.apply(s)
	if r.Err == nil && isByUser(c.Do) {
		s.written = true
	}
	return r
}

// advance sets the state's index and clock to those of the next command, and deletes pins that have expired by then. A
// clock of 0 leaves the clock as it is.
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

// repository interns a repository name: it returns the state's existing copy of name, or else name itself.
func (s *state) repository(name string) string {
	if l, ok := s.repoLinks.first(repoLinkItem{repository: name}); ok && l.repository == name {
		return l.repository
	}
	if m, ok := s.manifests.first(manifestKey(name, oci.Digest{})); ok && m.Repository == name {
		return m.Repository
	}
	return name
}

// digest interns a digest: it returns the state's existing copy of d, or else d itself.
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

// addRef adds by to the reference count of d, which counts the repositories that have d as a blob or as a manifest, and
// forgets d at zero. It returns the interned copy of d.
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

// manifestKey returns a lookup key for the manifests tree.
func manifestKey(repository string, d oci.Digest) manifestItem {
	return manifestItem{Manifest: &Manifest{Repository: repository, Descriptor: oci.Descriptor{Digest: d}}}
}

func notFound(format string, args ...any) error {
	return fmt.Errorf("%s: %w", fmt.Sprintf(format, args...), oci.ErrNotFound)
}

// The items of the state's trees. Equal names and digests share memory.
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
	// A repoLinkItem exists while the blob is linked to the repository or a manifest lists it.
	repoLinkItem struct {
		repository string
		digest     oci.Digest
		size       int64
		index      uint64 // 0 while the blob is not linked
		time       int64
		uses       int // number of manifests in the repository that reference the blob
	}
	// A refCountItem counts the repositories that have a digest as a blob, and those that have it as a manifest.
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
	// An expiryItem is the time at which a pin expires.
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

// compareTags orders tags as the distribution specification lists them: case-insensitively, and then by bytes. It does
// not allocate, because most lookups use it.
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

// compare orders digests by their text, for package slices.
func compare(a, b oci.Digest) int { return cmp.Compare(a.String(), b.String()) }

// treeDegree is the degree of the B-trees: nodes have up to 63 items.
const treeDegree = 32

// A tree is an ordered set. Assignment copies it in constant time: the copies share nodes, and a change copies only the
// nodes on its path. After seal, a tree never changes and goroutines may share it.
type tree[T any] struct {
	items bTree[T]
	less  func(a, b T) bool
	clone func(bTree[T]) bTree[T]
	own   bool // no other tree shares items
}

// A bTree is a *btree.BTreeG. The interface keeps builds fast, because Go recompiles a generic type's methods in every
// package that can reach the type through fields or methods. For this reason, methods of tree must not refer to
// btree.BTreeG or call newTree.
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

// put adds item, or replaces the one that is equal to it.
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

// copyTree returns a tree with the same items. Unlike an assignment, it is safe while a Machine changes a copy of t.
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
		t.items, t.own = t.clone(t.items), true
	}
	return t.items
}

func (t tree[T]) get(key T) (T, bool) { return t.items.Get(key) }

func (t tree[T]) len() int { return t.items.Len() }

// from yields the items greater than or equal to key, in order.
func (t tree[T]) from(key T) func(yield func(T) bool) {
	return func(yield func(T) bool) { t.items.AscendGreaterOrEqual(key, yield) }
}

// all yields all items in order.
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
