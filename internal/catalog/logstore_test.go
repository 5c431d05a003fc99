package catalog

import (
	"bytes"
	"errors"
	"fmt"
	"path/filepath"
	"reflect"
	"testing"

	"github.com/hashicorp/raft"
	bolt "go.etcd.io/bbolt"
)

// openTestLog opens a log store that is closed when the test finishes.
func openTestLog(t testing.TB, path string) *logStore {
	t.Helper()
	s, err := openLogStore(path, Config{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	return s
}

func reopenLog(t testing.TB, s *logStore) *logStore {
	t.Helper()
	path := s.db.Path()
	if err := errors.Join(s.Close(), s.Close()); err != nil {
		t.Fatalf("Close: %v", err)
	}
	return openTestLog(t, path)
}

// makeEntries returns log entries with indexes from low to high, inclusive.
func makeEntries(low, high uint64) []*raft.Log {
	var list []*raft.Log
	for i := low; i <= high; i++ {
		list = append(list, &raft.Log{Index: i, Term: i / 10, Data: fmt.Append(nil, "entry ", i)})
	}
	return list
}

func storeEntries(t testing.TB, s raft.LogStore, low, high uint64) {
	t.Helper()
	if err := s.StoreLogs(makeEntries(low, high)); err != nil {
		t.Fatalf("StoreLogs(%d to %d): %v", low, high, err)
	}
}

func deleteEntries(t testing.TB, s raft.LogStore, low, high uint64) {
	t.Helper()
	if err := s.DeleteRange(low, high); err != nil {
		t.Fatalf("DeleteRange(%d, %d): %v", low, high, err)
	}
}

// checkEntries checks that the store contains exactly the entries from low to high.
func checkEntries(t testing.TB, s raft.LogStore, low, high uint64) {
	t.Helper()
	first, firstErr := s.FirstIndex()
	last, lastErr := s.LastIndex()
	if err := errors.Join(firstErr, lastErr); err != nil || first != low || last != high {
		t.Fatalf("log range = %d to %d, error %v; want %d to %d", first, last, err, low, high)
	}

	for _, want := range makeEntries(max(low, 1), high) {
		var got raft.Log
		err := s.GetLog(want.Index, &got)
		if err != nil || !reflect.DeepEqual(got, *want) {
			t.Fatalf("GetLog(%d) = %+v, %v; want %+v", want.Index, got, err, *want)
		}
	}

	for _, missing := range []uint64{0, low - 1, high + 1, high + 1000} {
		if missing >= low && missing <= high && missing > 0 {
			continue
		}
		if err := s.GetLog(missing, &raft.Log{}); !errors.Is(err, raft.ErrLogNotFound) {
			t.Fatalf("GetLog(%d) = %v; want ErrLogNotFound", missing, err)
		}
	}
}

// logStore must behave like raft's own in-memory store for the operations that raft uses.
func TestLogStoreConformance(t *testing.T) {
	type store interface {
		raft.LogStore
		raft.StableStore
	}
	kinds := map[string]func(t *testing.T) (store, func() store){
		"in memory": func(*testing.T) (store, func() store) {
			s := raft.NewInmemStore()
			return s, func() store { return s }
		},
		"on disk": func(t *testing.T) (store, func() store) {
			s := openTestLog(t, filepath.Join(t.TempDir(), "raft.db"))
			return s, func() store { return s }
		},
		"on disk, reopened after each step": func(t *testing.T) (store, func() store) {
			s := openTestLog(t, filepath.Join(t.TempDir(), "raft.db"))
			return s, func() store { s = reopenLog(t, s); return s }
		},
	}

	for name, open := range kinds {
		t.Run(name, func(t *testing.T) {
			s, reopen := open(t)
			checkEntries(t, s, 0, 0)

			storeEntries(t, s, 1, 3)
			s = reopen()
			checkEntries(t, s, 1, 3)

			if err := s.StoreLog(makeEntries(4, 4)[0]); err != nil {
				t.Fatalf("StoreLog: %v", err)
			}
			for i := uint64(5); i <= 40; i += 4 {
				storeEntries(t, s, i, i+3)
				s = reopen()
				checkEntries(t, s, 1, i+3)
			}

			deleteEntries(t, s, 1, 10) // compaction after a snapshot
			s = reopen()
			checkEntries(t, s, 11, 40)

			deleteEntries(t, s, 39, 40) // truncation by a new leader
			s = reopen()
			checkEntries(t, s, 11, 38)

			storeEntries(t, s, 39, 200)
			s = reopen()
			checkEntries(t, s, 11, 200)

			deleteEntries(t, s, 11, 200) // a snapshot from the leader replaces the log
			s = reopen()
			checkEntries(t, s, 0, 0)

			storeEntries(t, s, 1000, 1001)
			s = reopen()
			checkEntries(t, s, 1000, 1001)
		})

		t.Run("stable store "+name, func(t *testing.T) {
			s, reopen := open(t)
			if n, err := s.GetUint64([]byte("term")); n != 0 || err != nil && err.Error() != "not found" {
				t.Errorf("GetUint64(missing key) = %d, %v; want 0", n, err)
			}
			if v, err := s.Get([]byte("vote")); len(v) != 0 || err != nil && err.Error() != "not found" {
				t.Errorf("Get(missing key) = %q, %v; want an empty value", v, err)
			}

			for term := range uint64(3) {
				setErr := errors.Join(s.SetUint64([]byte("term"), term), s.Set([]byte("vote"), []byte{byte(term), 7}))
				if setErr != nil {
					t.Fatal(setErr)
				}

				s = reopen()
				n, numberErr := s.GetUint64([]byte("term"))
				v, err := s.Get([]byte("vote"))
				if n != term || !bytes.Equal(v, []byte{byte(term), 7}) || numberErr != nil || err != nil {
					t.Errorf("stored term = %d, vote = %v (errors: %v, %v); want %d and [%d 7]",
						n, v, numberErr, err, term, term)
				}
			}
		})
	}
}

func TestLogStoreDiscardsEntriesBeforeGap(t *testing.T) {
	s := openTestLog(t, filepath.Join(t.TempDir(), "raft.db"))
	if _, monotonic := any(s).(raft.MonotonicLogStore); monotonic {
		t.Error("logStore implements raft.MonotonicLogStore, so installing a snapshot would drop acknowledged entries")
	}

	storeEntries(t, s, 1, 3)
	storeEntries(t, s, 10, 11)
	checkEntries(t, reopenLog(t, s), 10, 11)
}

// Each transaction deletes at most maxDeletes entries, from either end of the log. The remaining entries must be
// contiguous after every transaction, because the process may crash at any point.
func TestLogStoreLimitsDeletesPerTransaction(t *testing.T) {
	const last = 5 * maxDeletes
	for name, r := range map[string]struct{ low, high uint64 }{
		"old entries":    {1, last - 100},
		"latest entries": {101, last},
		"all entries":    {1, last + 5},
	} {
		t.Run(name, func(t *testing.T) {
			s := openTestLog(t, filepath.Join(t.TempDir(), "raft.db"))
			storeEntries(t, s, 1, last)

			first, end := uint64(1), uint64(last)
			for more, left := true, min(r.high, last)-r.low+1; more; {
				var err error
				if more, err = s.deleteSome(r.low, r.high); err != nil {
					t.Fatal(err)
				}

				deleted := min(left, maxDeletes)
				left -= deleted
				if more != (left > 0) {
					t.Fatalf("deleting entries %d to %d: more = %t with %d entries left to delete; want %t",
						r.low, r.high, more, left, !more)
				}

				if r.high < last {
					first += deleted
				} else {
					end -= deleted
				}
				if first > end {
					first = 0
					end = 0
				}
				checkEntries(t, s, first, end)
			}
		})
	}
}

func TestLogStoreDeletesRangeInBatches(t *testing.T) {
	s := openTestLog(t, filepath.Join(t.TempDir(), "raft.db"))
	const last = 10 * maxDeletes
	storeEntries(t, s, 1, last)

	before := lastTransaction(t, s)
	deleteEntries(t, s, 1, last-100)
	if n := lastTransaction(t, s) - before; n != 10 {
		t.Errorf("DeleteRange of %d entries used %d transactions; want 10", last-100, n)
	}
	checkEntries(t, s, last-99, last)
}

// lastTransaction returns the number of write transactions that the store has committed.
func lastTransaction(t *testing.T, s *logStore) (id int) {
	t.Helper()
	if err := s.db.View(func(tx *bolt.Tx) error { id = tx.ID(); return nil }); err != nil {
		t.Fatal(err)
	}
	return id
}

func TestLogStoreSurvivesFullDisk(t *testing.T) {
	s := openTestLog(t, filepath.Join(t.TempDir(), "raft.db"))
	for i := uint64(1); i <= 4; i++ {
		storeEntries(t, s, i, i)
	}

	s.db.MaxSize = 1 // prevent the database file from growing
	failed := false
	last := uint64(4) // the last index that was stored successfully
	for i := last + 1; i < 2000 && !failed; i++ {
		failed = s.StoreLogs([]*raft.Log{{Index: i, Data: make([]byte, 100_000)}}) != nil
		if !failed {
			last = i
		}
	}
	if !failed {
		t.Fatal("all StoreLogs calls succeeded despite the size limit; want an error")
	}

	s = reopenLog(t, s)
	if got, _ := s.LastIndex(); got != last {
		t.Errorf("LastIndex() after reopening a full store = %d; want %d", got, last)
	}

	if err := s.StoreLogs([]*raft.Log{{Index: last + 1, Data: make([]byte, 100_000)}}); err != nil {
		t.Errorf("StoreLogs() after removing the size limit = %v; want nil", err)
	}
}

// Raft acknowledges a write as soon as the store returns, so the store must sync it to disk (P5). This test checks the
// option directly, because simulated power failures do not affect bbolt's file.
func TestLogStoreSyncsByDefault(t *testing.T) {
	s, err := openLogStore(filepath.Join(t.TempDir(), "raft.db"), Default())
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()

	if s.db.NoSync {
		t.Error("NoSync = true with the default configuration; want false")
	}
}
