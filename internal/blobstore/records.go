package blobstore

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/index"
	"github.com/pullonce/pullonce/internal/oci"
)

// Farm is the claimant of the records that this host, a trusted node or several members need. Ids of nodes are printable, so
// no node has this one.
const Farm = "\x00farm"

// records keeps small values for other packages in the index: the digest of a tag, tag lists, referrers. They are a
// cache: they survive a restart but not the loss of the index, and old ones are deleted when there are too many.
type records struct {
	index    *index.Index
	max      int   // records in one pool
	maxBytes int64 // of one pool

	mu    sync.Mutex
	known map[string]recordInfo // by kind, NUL, key
	// farm has the records that Farm has claimed, and others has the rest. A full pool deletes only its own records.
	farm, others recordPool
	evicted      map[string]int64 // by kind, in Unix nanoseconds; see EvictedUntil
}

type recordInfo struct {
	stored, expires int64  // Unix nanoseconds; expires is 0 for a record that never does
	size            int    // bytes of the value
	claimant        string // see ClaimRecord; "" if nobody has claimed the record
}

// A recordPool counts the records that share one set of limits.
type recordPool struct {
	records int
	bytes   int64 // of their keys and values
}

// loadRecords returns the records that an earlier process has left in the index. limit is the number of records to
// keep in each pool, and maxBytes their size.
func loadRecords(x *index.Index, limit int, maxBytes int64) *records {
	r := &records{index: x, max: limit, maxBytes: maxBytes, known: make(map[string]recordInfo), evicted: make(map[string]int64)}
	_ = x.Each(evictBucket, func(kind string, raw []byte) {
		info, _, _ := parseRecord(raw)
		r.evicted[kind] = info.stored
	})
	claimants := map[string]string{}
	_ = x.Each(claimBucket, func(name string, raw []byte) { claimants[name] = string(raw) })
	_ = x.Each(recordBucket, func(name string, raw []byte) { // without an index there are none
		if info, _, ok := parseRecord(raw); ok {
			info.claimant = claimants[name]
			r.count(name, info)
			delete(claimants, name)
		}
	})
	for name := range claimants { // an earlier release has deleted these records
		x.Delete(claimBucket, name)
	}
	return r
}

// marshalRecord returns a record as it is stored in the index. parseRecord decodes it.
func marshalRecord(info recordInfo, value []byte) []byte {
	b := binary.BigEndian.AppendUint64(make([]byte, 0, 16+len(value)), uint64(info.stored))
	b = binary.BigEndian.AppendUint64(b, uint64(info.expires))
	return append(b, value...)
}

// parseRecord splits a record from the index into its times and its value. It returns false when raw is too short.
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

// PutRecord stores a small value under a kind, such as "tag", and a key, and replaces an older value. The value expires at
// the given time, or never if that is zero. It may be deleted earlier when there are too many records. PutRecord does not wait
// for the disk. It fails with oci.ErrTooLarge when the value is larger than half of Config.MaxRecordBytes. It fails with another
// error when the kind is empty or contains NUL, or the key is too long.
func (r *records) PutRecord(kind, key string, value []byte, expires time.Time) error {
	if kind == "" || strings.ContainsRune(kind, 0) || len(kind)+len(key)+1 > index.MaxKeyBytes {
		return fmt.Errorf("store record: kind %q with a key of %d bytes", kind, len(key))
	}
	name := kind + "\x00" + key
	if int64(len(value)+len(name)) > r.maxBytes/2 {
		return fmt.Errorf("store record %s %q: %w", kind, key, oci.ErrTooLarge)
	}
	info := recordInfo{stored: time.Now().UnixNano(), size: len(value)}
	if !expires.IsZero() {
		info.expires = expires.UnixNano()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	info.claimant = r.known[name].claimant
	r.uncount(name)
	r.count(name, info)
	r.index.Put(recordBucket, name, marshalRecord(info, value))
	r.shrink(r.poolOf(info))
	return nil
}

// ClaimRecord notes that claimant, an ordinary member or Farm, needs a record. It returns false when there is no such record. The
// claim outlasts new values and restarts. A record that two members have claimed belongs to Farm.
//
// The records of Farm have their own limits, and all other claimants get equal shares. So a member that causes many records cannot
// make the store delete those that the farm needs.
func (r *records) ClaimRecord(kind, key, claimant string) bool {
	name := kind + "\x00" + key
	r.mu.Lock()
	defer r.mu.Unlock()
	info, ok := r.known[name]
	if !ok || info.claimant == claimant || info.claimant == Farm {
		return ok
	}
	if info.claimant != "" {
		claimant = Farm
	}
	info.claimant = claimant
	r.uncount(name)
	r.count(name, info)
	r.index.Put(claimBucket, name, []byte(claimant))
	r.shrink(r.poolOf(info))
	return true
}

// Record returns the value under a kind and a key, and the time when it was stored. The caller must not change the value. It
// fails with oci.ErrNotFound when there is none or it has expired. It deletes an expired or unreadable record.
func (r *records) Record(kind, key string) (value []byte, stored time.Time, err error) {
	name := kind + "\x00" + key
	r.mu.Lock()
	known, ok := r.known[name]
	r.mu.Unlock()
	if ok && (known.expires == 0 || time.Now().UnixNano() < known.expires) {
		if info, value, ok := parseRecord(r.index.Get(recordBucket, name)); ok {
			return value, time.Unix(0, info.stored), nil
		}
	}
	if ok {
		r.delete(name, &known)
	}
	return nil, time.Time{}, fmt.Errorf("record %s %q: %w", kind, key, oci.ErrNotFound)
}

// EvictedUntil returns how recent the evicted records of a kind were: the time when the newest one was stored. Only records that Farm
// has claimed count. It returns the Unix epoch if the store has evicted none. The result survives a restart.
func (r *records) EvictedUntil(kind string) time.Time {
	r.mu.Lock()
	defer r.mu.Unlock()
	return time.Unix(0, r.evicted[kind])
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

// DropRecord deletes a record; a missing one is no error.
func (r *records) DropRecord(kind, key string) { r.delete(kind+"\x00"+key, nil) }

// delete deletes the record name, if there is one. If version is not nil, it deletes the record only if it is still
// that version, not one that was stored meanwhile.
func (r *records) delete(name string, version *recordInfo) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if version != nil && r.known[name] != *version {
		return
	}
	r.remove(name)
}

// remove deletes the record name and its claim, if there is one. The caller holds mu.
func (r *records) remove(name string) {
	if r.known[name].claimant != "" {
		r.index.Delete(claimBucket, name)
	}
	if r.uncount(name) {
		r.index.Delete(recordBucket, name)
	}
}

// poolOf returns the pool that a record counts against.
func (r *records) poolOf(info recordInfo) *recordPool {
	if info.claimant == Farm {
		return &r.farm
	}
	return &r.others
}

// count adds a record that is not known yet to the counters. The caller holds mu.
func (r *records) count(name string, info recordInfo) {
	r.known[name] = info
	pool := r.poolOf(info)
	pool.records++
	pool.bytes += int64(info.size + len(name))
}

// uncount removes a record from the counters and reports whether there was one. The caller holds mu.
func (r *records) uncount(name string) bool {
	info, ok := r.known[name]
	if ok {
		pool := r.poolOf(info)
		pool.records--
		pool.bytes -= int64(info.size + len(name))
		delete(r.known, name)
	}
	return ok
}

// evictionOrder returns the names of the records in a pool, in the order of their deletion. Expired ones come first. Then come the
// oldest of the group that uses the largest share of the limits; a group has one kind and one claimant. So a flood in one group
// deletes no records of a small group. The caller holds mu.
func (r *records) evictionOrder(pool *recordPool) []string {
	var names []string
	for name, info := range r.known {
		if r.poolOf(info) == pool {
			names = append(names, name)
		}
	}
	slices.SortFunc(names, func(a, b string) int { return cmp.Compare(r.known[b].stored, r.known[a].stored) })
	type group struct{ kind, claimant string }
	now := time.Now().UnixNano()
	byGroup := map[group]float64{}
	share := make(map[string]float64, len(names)) // of a record and all newer ones of its group
	for _, name := range names {
		info := r.known[name]
		if info.expires != 0 && info.expires <= now {
			share[name] = math.Inf(1)
			continue
		}
		kind, _, _ := strings.Cut(name, "\x00")
		g := group{kind, info.claimant}
		byGroup[g] += max(1/float64(r.max), float64(info.size+len(name))/float64(r.maxBytes))
		share[name] = byGroup[g]
	}
	slices.SortFunc(names, func(a, b string) int { return cmp.Compare(share[b], share[a]) })
	return names
}

// shrink deletes records of a pool that exceeds a limit, until their number and size are a tenth below the limits. This margin avoids
// sorting at every PutRecord. The caller holds mu.
func (r *records) shrink(pool *recordPool) {
	if pool.records <= r.max && pool.bytes <= r.maxBytes {
		return
	}
	for _, name := range r.evictionOrder(pool) {
		if pool.records <= r.max*9/10 && pool.bytes <= r.maxBytes*9/10 {
			return
		}
		kind, _, _ := strings.Cut(name, "\x00")
		if info := r.known[name]; info.claimant == Farm && info.stored > r.evicted[kind] {
			r.evicted[kind] = info.stored
			r.index.Put(evictBucket, kind, marshalRecord(info, nil))
		}
		r.remove(name)
	}
}
