package replicas

import (
	"hash/maphash"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// usage remembers when blobs were last used: pushed, offered by a peer, received or linked. It also orders the use of a
// blob against its removal: both run under the same lock, so a peer that was told that a blob is here will find it here.
type usage struct {
	seed    maphash.Seed
	keep    time.Duration // how long a use is remembered
	started time.Time
	stripes [64]usageStripe
}

// A usageStripe holds a part of all digests.
type usageStripe struct {
	mu      sync.Mutex // held while the disk is changed, on purpose
	last    map[oci.Digest]uses
	pruneAt int // length of last at which old entries are removed
}

// uses are the times at which a blob was last used. The zero time means that no use is known.
type uses struct {
	byAnybody time.Time
	byTrusted time.Time // by this node or by a trusted one
}

// minPrune is the number of entries below which a stripe is never pruned.
const minPrune = 256

// newUsage returns an empty usage. A collection that began within grace of a use still needs that use, so uses are
// remembered for twice as long.
func newUsage(grace time.Duration) *usage {
	u := &usage{seed: maphash.MakeSeed(), keep: max(2*grace, time.Hour), started: time.Now()}
	for i := range u.stripes {
		u.stripes[i] = usageStripe{last: make(map[oci.Digest]uses), pruneAt: minPrune}
	}
	return u
}

// stripe returns the part of u that holds d and guards its files.
func (u *usage) stripe(d oci.Digest) *usageStripe {
	return &u.stripes[maphash.String(u.seed, d.String())%uint64(len(u.stripes))]
}

// use calls do and then stores the current time as the last use of d. from is the ordinary member that uses it, or "".
// Nobody can remove d while do runs. When do fails, use returns its error and stores nothing, so that peers cannot fill
// the memory with digests that are not on this node.
func (u *usage) use(d oci.Digest, from string, do func() error) error {
	s := u.stripe(d)
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := do(); err != nil {
		return err
	}
	now, last := time.Now(), s.last[d]
	if !now.After(last.byAnybody) {
		now = last.byAnybody.Add(1) // two uses never have the same time
	}
	last.byAnybody = now
	if from == "" {
		last.byTrusted = now
	}
	s.last[d] = last
	if len(s.last) > s.pruneAt {
		u.prune(s)
	}
	return nil
}

// last returns when d was last used by anybody. It returns the start of the node when no use is known.
func (u *usage) last(d oci.Digest) time.Time {
	s := u.stripe(d)
	s.mu.Lock()
	defer s.mu.Unlock()
	return u.orStart(s.last[d].byAnybody)
}

// orStart returns t, or the start of the node when t is zero: earlier uses are not known.
func (u *usage) orStart(t time.Time) time.Time {
	if t.IsZero() {
		return u.started
	}
	return t
}

// ifUnused calls do and returns its error, unless somebody has used d after t or the node was started after t. Nobody
// can use d while do runs.
func (u *usage) ifUnused(d oci.Digest, t time.Time, do func() error) error {
	return u.locked(d, func(last uses) error {
		if u.orStart(last.byAnybody).After(t) {
			return nil
		}
		return do()
	})
}

// locked calls do with the last uses of d and returns its error. Nobody can use or remove d while do runs. It records
// no use.
func (u *usage) locked(d oci.Digest, do func(last uses) error) error {
	s := u.stripe(d)
	s.mu.Lock()
	defer s.mu.Unlock()
	return do(s.last[d])
}

// prune removes the entries that are older than u.keep. The caller must have locked s.
func (u *usage) prune(s *usageStripe) {
	for d, last := range s.last {
		if time.Since(last.byAnybody) > u.keep {
			delete(s.last, d)
		}
	}
	s.pruneAt = max(minPrune, 2*len(s.last))
}
