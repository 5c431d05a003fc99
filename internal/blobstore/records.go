package blobstore

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/index"
	"github.com/pullonce/pullonce/internal/oci"
)

// records is a cache of small values, such as tag lists and referrers, for use by other packages. It is stored in the
// index, so it survives a restart unless the index is lost. Old records are evicted when a limit is exceeded.
type records struct {
	index    *index.Index
	max      int   // maximum number of records
	maxBytes int64 // maximum total size of keys and values
	// groupOf returns the group that a record belongs to. It is called with mu held, so it must not block or call
	// methods of records.
	groupOf func(kind, key string) recordGroup

	mu    sync.Mutex
	known map[string]recordInfo // keyed by kind + NUL + key
	bytes int64                 // total size of keys and values
}

type recordInfo struct {
	stored, expires int64 // Unix nanoseconds; expires is 0 for no expiry
	size            int   // value length in bytes
}

func (i recordInfo) expired(now int64) bool { return i.expires != 0 && i.expires <= now }

// A recordGroup identifies a class of records for eviction. Each group gets an equal share of the count and size
// limits. Exactly one field is set.
type recordGroup struct {
	kept   bool   // records about blobs that Store.Keep protects
	stored bool   // records about other blobs in the store
	polls  bool   // records in oci.TagPolls and oci.APIRoots, whose digests identify no blob
	kind   string // all other records of this kind
}

func (s *Store) recordGroupOf(kind, key string) recordGroup {
	name, suffix, hasDigest := strings.Cut(key, "@")
	if !hasDigest { // avoid the cost of a parse error for every tag
		return recordGroup{kind: kind}
	}
	if name == oci.TagPolls().String() || name == oci.APIRoots().String() {
		return recordGroup{polls: true}
	}

	d, err := oci.ParseDigest(suffix)
	if err != nil {
		return recordGroup{kind: kind}
	}

	if s.space.IsKept(d) {
		return recordGroup{kept: true}
	}
	if s.blobs.has(d) {
		return recordGroup{stored: true}
	}
	return recordGroup{kind: kind}
}

// loadRecords loads the existing records from the index. limit and maxBytes bound their number and total size.
func loadRecords(x *index.Index, limit int, maxBytes int64, groupOf func(kind, key string) recordGroup) *records {
	r := &records{index: x, max: limit, maxBytes: maxBytes, groupOf: groupOf, known: make(map[string]recordInfo)}
	_ = x.Each(recordBucket, func(name string, raw []byte) { // start empty if the index is unavailable
		if info, _, ok := parseRecord(raw); ok {
			r.count(name, info)
		}
	})
	return r
}

func marshalRecord(info recordInfo, value []byte) []byte {
	b := binary.BigEndian.AppendUint64(make([]byte, 0, 16+len(value)), uint64(info.stored))
	b = binary.BigEndian.AppendUint64(b, uint64(info.expires))
	return append(b, value...)
}

func parseRecord(raw []byte) (recordInfo, []byte, bool) {
	if len(raw) < 16 {
		return recordInfo{}, nil, false
	}
	return recordInfo{
		stored:  int64(binary.BigEndian.Uint64(raw)),
		expires: int64(binary.BigEndian.Uint64(raw[8:])),
		size:    len(raw) - 16,
	}, raw[16:], true
}

// PutRecord stores a small value under the given kind (such as "tag") and key, replacing any existing value. It does
// not wait for the disk. If expires is zero, the record never expires, but it can still be evicted.
//
// kind must be non-empty and must not contain NUL. Together, kind and key must be shorter than index.MaxKeyBytes.
// PutRecord returns oci.ErrTooLarge if the record exceeds half of Config.MaxRecordBytes.
//
// A key of the form "name@digest" associates the record with a blob. Records of stored blobs, and of blobs protected by
// Store.Keep, have reserved shares of the cache, so unrelated records cannot displace them.
func (r *records) PutRecord(kind, key string, value []byte, expires time.Time) error {
	return r.PutRecordAt(kind, key, value, time.Now(), expires)
}

// PutRecordAt is like PutRecord, but the record is evicted as if it had been stored at the given time.
func (r *records) PutRecordAt(kind, key string, value []byte, stored, expires time.Time) error {
	if kind == "" || strings.ContainsRune(kind, 0) || len(kind)+len(key)+1 > index.MaxKeyBytes {
		return fmt.Errorf("cannot store the record: either its kind %q is invalid or its key is too long (%d bytes)",
			kind, len(key))
	}

	name := kind + "\x00" + key
	if int64(len(value)+len(name)) > r.maxBytes/2 {
		return fmt.Errorf("store record %s %q: %w", kind, key, oci.ErrTooLarge)
	}

	info := recordInfo{stored: stored.UnixNano(), size: len(value)}
	if !expires.IsZero() {
		info.expires = expires.UnixNano()
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	r.uncount(name)
	r.count(name, info)
	r.index.Put(recordBucket, name, marshalRecord(info, value))
	r.shrink()
	return nil
}

// Record returns a record's value and the time it was stored. The caller must not modify the value. Record returns
// oci.ErrNotFound if the record is missing, expired or unreadable. Expired and unreadable records are deleted.
func (r *records) Record(kind, key string) (value []byte, stored time.Time, err error) {
	name := kind + "\x00" + key
	r.mu.Lock()
	known, ok := r.known[name]
	r.mu.Unlock()

	if ok && !known.expired(time.Now().UnixNano()) {
		if info, value, ok := parseRecord(r.index.Get(recordBucket, name)); ok {
			return value, time.Unix(0, info.stored), nil
		}
	}

	if ok {
		r.delete(name, &known)
	}
	return nil, time.Time{}, fmt.Errorf("record %s %q: %w", kind, key, oci.ErrNotFound)
}

// HasRecord reports whether an unexpired record exists. It does not access the disk.
func (r *records) HasRecord(kind, key string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	info, ok := r.known[kind+"\x00"+key]
	return ok && !info.expired(time.Now().UnixNano())
}

// RecordKeys returns the keys of all records of a kind, in any order. Some of them may have expired.
func (r *records) RecordKeys(kind string) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	var keys []string
	for name := range r.known {
		if key, ok := strings.CutPrefix(name, kind+"\x00"); ok {
			keys = append(keys, key)
		}
	}
	return keys
}

// DropRecord deletes a record, if it exists.
func (r *records) DropRecord(kind, key string) { r.delete(kind+"\x00"+key, nil) }

// DropRecords deletes all records except those of the given kinds, and flushes the index. Call it when the node leaves
// a farm, to discard the upstream metadata that the farm's servers supplied.
func (r *records) DropRecords(except ...string) {
	r.mu.Lock()
	for name := range r.known {
		if kind, _, _ := strings.Cut(name, "\x00"); !slices.Contains(except, kind) {
			r.remove(name)
		}
	}
	r.mu.Unlock()
	_ = r.index.Flush() // on failure, Run retries the flush and raises an alarm
}

// delete deletes the named record. If version is non-nil and no longer matches the record, delete does nothing, so that
// a concurrent update is not lost.
func (r *records) delete(name string, version *recordInfo) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if version != nil && r.known[name] != *version {
		return
	}
	r.remove(name)
}

// remove deletes the named record, if present. The caller must hold mu.
func (r *records) remove(name string) {
	if r.uncount(name) {
		r.index.Delete(recordBucket, name)
	}
}

// count adds a new record to r.known and r.bytes. The caller must hold mu.
func (r *records) count(name string, info recordInfo) {
	r.known[name] = info
	r.bytes += int64(info.size + len(name))
}

// uncount removes a record from r.known and r.bytes, and reports whether it existed. The caller must hold mu.
func (r *records) uncount(name string) bool {
	info, ok := r.known[name]
	if ok {
		r.bytes -= int64(info.size + len(name))
		delete(r.known, name)
	}
	return ok
}

// An evictionCandidate holds what evictionOrder needs to know about a record, so that sorting needs no map lookups.
type evictionCandidate struct {
	name   string
	stored int64   // Unix nanoseconds
	share  float64 // cache share of this record, to which evictionOrder adds the newer records in its group
}

// evictionOrder yields the names of all records in eviction order. Expired records come first. After that, the next
// record is always the oldest one in whichever group still uses the most space. This prevents one kind of record from
// displacing the others. The caller must hold mu.
func (r *records) evictionOrder(yield func(name string) bool) {
	now := time.Now().UnixNano()
	groups := map[recordGroup][]evictionCandidate{}
	for name, info := range r.known {
		kind, key, _ := strings.Cut(name, "\x00")
		group := r.groupOf(kind, key)
		share := max(1/float64(r.max), float64(info.size+len(name))/float64(r.maxBytes))
		if !info.expired(now) {
			groups[group] = append(groups[group], evictionCandidate{name, info.stored, share})
		} else if !yield(name) {
			return
		}
	}

	all := make([]evictionCandidate, 0, len(r.known))
	for _, group := range groups {
		slices.SortFunc(group, func(a, b evictionCandidate) int { return cmp.Compare(b.stored, a.stored) })
		for i := 1; i < len(group); i++ {
			group[i].share += group[i-1].share
		}
		all = append(all, group...)
	}

	slices.SortFunc(all, func(a, b evictionCandidate) int { return cmp.Compare(b.share, a.share) })
	for _, c := range all {
		if !yield(c.name) {
			return
		}
	}
}

// shrink evicts records if the count or size limit is exceeded. It reduces usage to 90% of both limits, to avoid
// sorting on every PutRecord. The caller must hold mu.
func (r *records) shrink() {
	if len(r.known) <= r.max && r.bytes <= r.maxBytes {
		return
	}
	for name := range r.evictionOrder {
		if len(r.known) <= r.max*9/10 && r.bytes <= r.maxBytes*9/10 {
			return
		}
		r.remove(name)
	}
}
