package replicas

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// TestRandomChangesLoseNoBlob lets nodes join, restart, disappear and use other rings for a while. Blobs are pushed, and
// evicted where they are only cached. No blob with a surviving copy may be lost, and in the end each one is on its replica
// nodes.
func TestRandomChangesLoseNoBlob(t *testing.T) {
	seeds := uint64(50)
	if testing.Short() {
		seeds = 3
	}
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) { newRandomFarm(t, seed).run() })
		})
	}
}

type randomFarm struct {
	*farm
	t          *testing.T
	r          *rand.Rand
	all        map[string]*node // that run
	down       map[string]*node // that will be back
	blobs      map[oci.Digest]bool
	copiesDown map[oci.Digest]int // copies on nodes of down
	next       int
	lost       int // blobs of which a node had the only copy
}

func newRandomFarm(t *testing.T, seed uint64) *randomFarm {
	m := &randomFarm{
		farm: newFarm(t, 0, nil, nil), t: t, r: rand.New(rand.NewPCG(seed, 7)),
		down: make(map[string]*node), blobs: make(map[oci.Digest]bool), copiesDown: make(map[oci.Digest]int), next: 6,
	}
	m.all = m.build("n0", "n1", "n2", "n3", "n4", "n5")
	for range 15 {
		m.push()
	}
	return m
}

func (m *randomFarm) run() {
	for range 18 {
		m.step()
		m.evict()
		time.Sleep(time.Duration(m.r.Int64N(int64(2 * time.Minute))))
		m.evict()
	}
	for id, c := range m.down {
		m.all[id] = c.restart()
	}
	for _, c := range m.all {
		c.see()
	}
	m.setRing(slices.Collect(maps.Keys(m.all))...)
	misplaced := m.misplaced()
	for end := time.Now().Add(20 * time.Minute); time.Now().Before(end) && (len(misplaced) > 0 || belowCopies(m.all) > 0); misplaced = m.misplaced() {
		time.Sleep(time.Minute)
		m.evict()
	}
	for _, d := range misplaced {
		m.t.Errorf("%s is on %v; want %v", d, holders(values(m.all), d), sortedIDs(m.replicaNodes(d)))
	}
	if len(m.blobs) < 10 || m.lost > 2 {
		m.t.Errorf("%d blobs are left, and %d were on one node alone when that was lost", len(m.blobs), m.lost)
	}
	if n := belowCopies(m.all); n != 0 {
		m.t.Errorf("%d blobs are below their copies; want 0", n)
	}
}

// misplaced returns the blobs that are not exactly on their replica nodes.
func (m *randomFarm) misplaced() (digests []oci.Digest) {
	for d := range m.blobs {
		if !slices.Equal(holders(values(m.all), d), sortedIDs(m.replicaNodes(d))) {
			digests = append(digests, d)
		}
	}
	return digests
}

func (m *randomFarm) any(of map[string]*node) *node {
	names := slices.Sorted(maps.Keys(of))
	return of[names[m.r.IntN(len(names))]]
}

func (m *randomFarm) step() {
	switch m.r.IntN(8) {
	case 0, 1: // goes down
		if len(m.all) > 4 && len(m.down) < 2 {
			c := m.any(m.all)
			for d := range m.blobs {
				m.copiesDown[d] += btoi(c.local.hosted(d))
			}
			m.halt(c)
			m.down[c.id] = c
		}
	case 2: // comes back
		if len(m.down) > 0 {
			c := m.any(m.down)
			delete(m.down, c.id)
			m.all[c.id] = c.restart()
			for d := range m.blobs {
				m.copiesDown[d] -= btoi(m.all[c.id].local.hosted(d))
			}
		}
	case 3: // is lost, with all it had
		if len(m.all) > 4 {
			c := m.any(m.all)
			last := m.onlyOn(c)
			m.halt(c)
			m.lost += len(last)
			for _, d := range last {
				delete(m.blobs, d)
			}
			m.setRing(append(slices.Collect(maps.Keys(m.all)), slices.Collect(maps.Keys(m.down))...)...)
		}
	case 4: // a new one
		id := fmt.Sprint("n", m.next)
		m.next++
		m.all[id] = m.open(id, tempDir(m.t))
		m.all[id].repair()
		m.setRing(append(slices.Collect(maps.Keys(m.all)), slices.Collect(maps.Keys(m.down))...)...)
	case 5: // the ring lets those go that are down
		m.setRing(slices.Collect(maps.Keys(m.all))...)
	case 6: // one sees another ring
		c := m.any(m.all)
		if m.r.IntN(2) == 0 {
			c.see(slices.Sorted(maps.Keys(m.all))[1:]...)
		} else {
			c.see()
		}
	case 7:
		m.push()
	}
}

// push has a node push a new blob.
func (m *randomFarm) push() {
	raw := data(m.r.Uint64(), 1+m.r.IntN(20_000))
	c := m.any(m.all)
	d := m.put(raw, c)
	if err := c.Replicate(m.t.Context(), d, nil); err == nil {
		m.blobs[d] = true
	}
}

// halt stops a node.
func (m *randomFarm) halt(c *node) {
	c.stop()
	delete(m.all, c.id)
}

func btoi(b bool) int {
	if b {
		return 1
	}
	return 0
}

// onlyOn are the blobs that no other node has, be it one that is down and will be back.
func (m *randomFarm) onlyOn(c *node) (last []oci.Digest) {
	for d := range m.blobs {
		if got := holders(values(m.all), d); len(got) == 1 && got[0] == c.id && m.copiesDown[d] == 0 {
			last = append(last, d)
		}
	}
	return last
}

// evict removes everything that is only cached.
func (m *randomFarm) evict() {
	for _, c := range m.all {
		c.store.Each(func(d oci.Digest, _ int64) bool {
			_ = c.local.usage.locked(d, func(uses) error {
				if c.local.hosted(d) {
					return nil
				}
				return c.store.Delete(d)
			})
			return true
		})
	}
}
