package ring

import (
	"cmp"

	"github.com/cespare/xxhash/v2"
)

// A Key is the hash of a digest or other name, used to rank members by rendezvous hashing. All nodes compute the same
// ranking for a Key, and removing a member does not reorder the others.
type Key uint64

// KeyOf returns the Key of a name.
func KeyOf(name string) Key { return Key(xxhash.Sum64String(name)) }

// Compare orders two member IDs by descending rendezvous weight for k, so that the preferred member sorts first.
func (k Key) Compare(a, b string) int { return cmp.Compare(k.weight(b), k.weight(a)) }

// weight mixes k with a member's ID using the SplitMix64 finalizer.
func (k Key) weight(id string) uint64 {
	x := uint64(k) ^ xxhash.Sum64String(id)
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
