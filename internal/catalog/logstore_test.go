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

// smallLog opens a store that is closed when the test ends.
func smallLog(t testing.TB, path string) *logStore {
	t.Helper()
	s, err := openLogStore(path, Config{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	return s
}

func reopened(t testing.TB, s *logStore) *logStore {
	t.Helper()
	path := s.db.Path()
	if err := errors.Join(s.Close(), s.Close()); err != nil {
		t.Fatalf("Close: %v", err)
	}
	return smallLog(t, path)
}

// entries are those from low to high.
func entries(low, high uint64) []*raft.Log {
	var list []*raft.Log
	for i := low; i <= high; i++ {
		list = append(list, &raft.Log{Index: i, Term: i / 10, Data: fmt.Append(nil, "entry ", i)})
	}
	return list
}

func put(t testing.TB, s raft.LogStore, low, high uint64) {
	t.Helper()
	if err := s.StoreLogs(entries(low, high)); err != nil {
		t.Fatalf("StoreLogs(%d to %d): %v", low, high, err)
	}
}

func drop(t testing.TB, s raft.LogStore, low, high uint64) {
	t.Helper()
	if err := s.DeleteRange(low, high); err != nil {
		t.Fatalf("DeleteRange(%d, %d): %v", low, high, err)
	}
}

// has checks that exactly the entries from low to high are there.
func has(t testing.TB, s raft.LogStore, low, high uint64) {
	t.Helper()
	first, firstErr := s.FirstIndex()
	last, lastErr := s.LastIndex()
	if err := errors.Join(firstErr, lastErr); err != nil || first != low || last != high {
		t.Fatalf("the log goes from %d to %d, %v; want %d to %d", first, last, err, low, high)
	}
	for _, want := range entries(max(low, 1), high) {
		var got raft.Log
		err := s.GetLog(want.Index, &got)
		if err != nil || !reflect.DeepEqual(got, *want) {
			t.Fatalf("GetLog(%d) = %+v, %v; want %+v", want.Index, got, err, *want)
		}
	}
	for _, none := range []uint64{0, low - 1, high + 1, high + 1000} {
		if none >= low && none <= high && none > 0 {
			continue
		}
		if err := s.GetLog(none, &raft.Log{}); !errors.Is(err, raft.ErrLogNotFound) {
			t.Fatalf("GetLog(%d) = %v; want ErrLogNotFound", none, err)
		}
	}
}

// TestLogStores is what raft asks of a store; its own store in memory and ours must both keep to it.
func TestLogStores(t *testing.T) {
	type store interface {
		raft.LogStore
		raft.StableStore
	}
	kinds := map[string]func(t *testing.T) (store, func() store){
		"raft's in memory": func(*testing.T) (store, func() store) {
			s := raft.NewInmemStore()
			return s, func() store { return s }
		},
		"on disk": func(t *testing.T) (store, func() store) {
			s := smallLog(t, filepath.Join(t.TempDir(), "raft.db"))
			return s, func() store { return s }
		},
		"on disk, opened anew at each step": func(t *testing.T) (store, func() store) {
			s := smallLog(t, filepath.Join(t.TempDir(), "raft.db"))
			return s, func() store { s = reopened(t, s); return s }
		},
	}
	for name, open := range kinds {
		t.Run(name, func(t *testing.T) {
			s, again := open(t)
			has(t, s, 0, 0)
			put(t, s, 1, 3)
			s = again()
			has(t, s, 1, 3)
			if err := s.StoreLog(entries(4, 4)[0]); err != nil {
				t.Fatalf("StoreLog: %v", err)
			}
			for i := uint64(5); i <= 40; i += 4 {
				put(t, s, i, i+3)
				s = again()
				has(t, s, 1, i+3)
			}
			drop(t, s, 1, 10) // a snapshot was made
			s = again()
			has(t, s, 11, 40)
			drop(t, s, 39, 40) // another leader knows better
			s = again()
			has(t, s, 11, 38)
			put(t, s, 39, 200)
			s = again()
			has(t, s, 11, 200)
			drop(t, s, 11, 200) // a snapshot came from the leader
			s = again()
			has(t, s, 0, 0)
			put(t, s, 1000, 1001)
			s = again()
			has(t, s, 1000, 1001)
		})
		t.Run("stable "+name, func(t *testing.T) {
			s, again := open(t)
			if n, err := s.GetUint64([]byte("term")); n != 0 || err != nil && err.Error() != "not found" {
				t.Errorf("GetUint64 of nothing = %d, %v; want 0", n, err)
			}
			if v, err := s.Get([]byte("vote")); len(v) != 0 || err != nil && err.Error() != "not found" {
				t.Errorf("Get of nothing = %q, %v; want nothing", v, err)
			}
			for term := range uint64(3) {
				if err := errors.Join(s.SetUint64([]byte("term"), term),
					s.Set([]byte("vote"), []byte{byte(term), 7})); err != nil {
					t.Fatal(err)
				}
				s = again()
				n, numberErr := s.GetUint64([]byte("term"))
				v, err := s.Get([]byte("vote"))
				if n != term || !bytes.Equal(v, []byte{byte(term), 7}) || numberErr != nil || err != nil {
					t.Errorf("term %d and vote %v, %v, %v; want %d", n, v, numberErr, err, term)
				}
			}
		})
	}
}

func TestEntriesAfterAGapReplaceTheLog(t *testing.T) {
	s := smallLog(t, filepath.Join(t.TempDir(), "raft.db"))
	if _, monotonic := any(s).(raft.MonotonicLogStore); monotonic {
		t.Error(
			"the store is a raft.MonotonicLogStore: raft would drop acknowledged entries when it installs a snapshot")
	}
	put(t, s, 1, 3)
	put(t, s, 10, 11)
	has(t, reopened(t, s), 10, 11)
}

// TestOneTransactionDeletesFewEntries checks both ends of the log: old entries after a snapshot, and the latest ones
// after a conflict with another leader. A crash may follow each transaction.
func TestOneTransactionDeletesFewEntries(t *testing.T) {
	const last = 5 * maxDeletes
	for name, r := range map[string]struct{ low, high uint64 }{
		"old entries":    {1, last - 100},
		"latest entries": {101, last},
		"all entries":    {1, last + 5},
	} {
		t.Run(name, func(t *testing.T) {
			s := smallLog(t, filepath.Join(t.TempDir(), "raft.db"))
			put(t, s, 1, last)
			first, end := uint64(1), uint64(last)
			for more, left := true, min(r.high, last)-r.low+1; more; {
				var err error
				if more, err = s.deleteSome(r.low, r.high); err != nil {
					t.Fatal(err)
				}
				deleted := min(left, maxDeletes)
				left -= deleted
				if more != (left > 0) {
					t.Fatalf("deleteSome(%d, %d) = %t with %d entries left", r.low, r.high, more, left)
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
				has(t, s, first, end)
			}
		})
	}
}

func TestDeletingALongLogTakesManyTransactions(t *testing.T) {
	s := smallLog(t, filepath.Join(t.TempDir(), "raft.db"))
	const last = 10 * maxDeletes
	put(t, s, 1, last)
	before := lastTransaction(t, s)
	drop(t, s, 1, last-100)
	if n := lastTransaction(t, s) - before; n != 10 {
		t.Errorf("DeleteRange of %d entries used %d transactions; want 10", last-100, n)
	}
	has(t, s, last-99, last)
}

// lastTransaction returns the number of write transactions that the store has committed.
func lastTransaction(t *testing.T, s *logStore) (id int) {
	t.Helper()
	if err := s.db.View(func(tx *bolt.Tx) error { id = tx.ID(); return nil }); err != nil {
		t.Fatal(err)
	}
	return id
}

func TestAFullDiskLosesNothing(t *testing.T) {
	s := smallLog(t, filepath.Join(t.TempDir(), "raft.db"))
	for i := uint64(1); i <= 4; i++ {
		put(t, s, i, i)
	}
	s.db.MaxSize = 1 // bbolt may not grow
	failed := false
	for i := uint64(5); i < 2000 && !failed; i++ {
		failed = s.StoreLogs([]*raft.Log{{Index: i, Data: make([]byte, 100_000)}}) != nil
	}
	if !failed {
		t.Fatal("bbolt took everything; the test wants it to be full")
	}
	last, _ := s.LastIndex()
	s = reopened(t, s)
	if again, _ := s.LastIndex(); again != last {
		t.Errorf("after the disk was full the log goes to %d; want %d", again, last)
	}
	if err := s.StoreLogs([]*raft.Log{{Index: last + 1, Data: make([]byte, 100_000)}}); err != nil {
		t.Errorf("with room again: %v", err)
	}
}

// Raft acknowledges a write when the store returns. No simulated power cut reaches bbolt's file (P5).
func TestTheLogIsSyncedByDefault(t *testing.T) {
	s, err := openLogStore(filepath.Join(t.TempDir(), "raft.db"), Default())
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	if s.db.NoSync {
		t.Error("bbolt does not sync the log of the default configuration")
	}
}
