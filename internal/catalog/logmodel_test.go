package catalog

import (
	"math/rand/v2"
	"path/filepath"
	"testing"

	"github.com/pullonce/pullonce/test/testsize"
)

// The log store holds the expected entries after any sequence of appends, compactions, truncations and restarts.
func TestLogStoreRandomOperations(t *testing.T) {
	for seed := range testsize.Pick[uint64](6, 30) {
		rng := rand.New(rand.NewPCG(seed, 2))
		s := openTestLog(t, filepath.Join(testDir(t), "raft.db"))

		var first, last uint64 // both are 0 while the log is empty
		for range 60 {
			switch op := rng.IntN(10); {
			case op < 6:
				low := last + 1
				if last == 0 {
					low = 1 + rng.Uint64N(1000)
					first = low
				}
				last = low + rng.Uint64N(40)
				storeEntries(t, s, low, last)
			case op < 7 && last > 0: // compaction
				high := first + rng.Uint64N(last-first+1)
				deleteEntries(t, s, first-rng.Uint64N(first), high)
				first = high + 1
			case op < 8 && last > 0: // truncation by a new leader
				low := first + rng.Uint64N(last-first+1)
				deleteEntries(t, s, low, last+rng.Uint64N(3))
				last = low - 1
			default:
				s = reopenLog(t, s)
			}

			if first > last || last == 0 {
				first = 0
				last = 0
			}
			checkEntries(t, s, first, last)
		}

		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
	}
}
