package rollout

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/dustin/go-humanize"

	"github.com/pullonce/pullonce/internal/oci"
)

// This file divides the cache's space between tasks. Other builds come last: they may reserve only the first half, and
// they lose their protection when another task needs the space.

// reserve records c as t's content and protects it from eviction. It returns errNoSpace if the layers do not fit in the
// cache.
func (wr *Warmer) reserve(t *task, c content) (err error) {
	wr.updating.Lock()
	defer wr.updating.Unlock()

	automatic := !t.target.pinned && wr.follower.latest().plan.isAutomatic(t.target.image) // includes running images
	automatic = automatic || t.target.otherBuilds
	capacity := wr.deps.Store.Capacity()
	if automatic {
		capacity /= 2
	}

	if t.target.layers {
		err = wr.checkSpace(t.target, c.sizes, capacity)
	}
	if err == nil && t.target.isKept() {
		err = wr.checkKeptSpace(t.target, c.sizes)
	}
	if err != nil && automatic {
		c = content{} // don't protect the layers, even if clients pull them later
	}

	t.update(func(s *taskState) {
		s.content = c
		s.reserved = t.target.layers && err == nil
	})
	wr.protect()
	return err
}

// protect tells the store which blobs it must not evict. The caller must hold wr.updating.
func (wr *Warmer) protect() {
	states := wr.competitors(target{})
	kept := wr.buildsThatFit(states)
	for _, s := range states {
		maps.Copy(kept, s.content.sizes)
		maps.Copy(kept, s.pulledBuilds)
	}
	wr.deps.Store.Keep(kept)
}

// competitors returns the states of the tasks whose space is not available to g. If g.otherBuilds is false, the result
// excludes the other builds that this node fetches in advance, because g may use their space. The zero target stands
// for any main build.
func (wr *Warmer) competitors(g target) map[target]taskState {
	tasks := wr.currentTasks()
	states := map[target]taskState{}
	for other, t := range tasks {
		s := t.state()
		if !g.otherBuilds && tasks[other.keptBuilds()] != nil {
			s.pulledBuilds = nil
		}
		if g.otherBuilds || !other.otherBuilds {
			states[other] = s
		}
	}
	return states
}

// buildsThatFit returns the blobs of the other builds that fit into the space that the given tasks leave. The builds of
// running images are the first to be omitted.
func (wr *Warmer) buildsThatFit(states map[target]taskState) map[oci.Digest]int64 {
	fitting := map[oci.Digest]int64{}
	tasks := wr.currentTasks()
	builds := slices.DeleteFunc(slices.Collect(maps.Keys(tasks)), func(g target) bool { return !g.otherBuilds })
	if len(builds) == 0 {
		return fitting
	}
	slices.SortFunc(builds, func(a, b target) int {
		return cmp.Compare(fmt.Sprint(a.running, a), fmt.Sprint(b.running, b))
	})

	cached := newBudget(wr.deps.Store.Capacity(), wr.usedSpace(states))
	kept := newBudget(wr.maxKeptImages(), keptSpace(states))
	for _, g := range builds {
		blobs := map[oci.Digest]int64{}
		maps.Copy(blobs, tasks[g].state().content.sizes)
		if main := tasks[g.main()]; g.part == buildsPart && main != nil {
			maps.Copy(blobs, main.state().pulledBuilds)
		}

		countsAsKept := g.isKept() && wr.cfg.MaxKept > 0
		exceedsKept := countsAsKept && !kept.fits(blobs)
		if exceedsKept || !cached.fits(blobs) {
			continue
		}
		if countsAsKept {
			kept.add(blobs)
		}
		cached.add(blobs)
		maps.Copy(fitting, blobs)
	}
	return fitting
}

// A budget tracks the space that is left for blobs. It counts each blob once.
type budget struct {
	freeBytes int64
	counted   map[oci.Digest]int64
}

func newBudget(maxBytes int64, used map[oci.Digest]int64) *budget {
	b := &budget{freeBytes: maxBytes, counted: map[oci.Digest]int64{}}
	b.add(used)
	return b
}

// neededBytes returns the total size of the blobs that b has not counted yet.
func (b *budget) neededBytes(blobs map[oci.Digest]int64) (total int64) {
	for d, size := range blobs {
		if _, isCounted := b.counted[d]; !isCounted {
			total += size
		}
	}
	return total
}

func (b *budget) fits(blobs map[oci.Digest]int64) bool {
	return b.neededBytes(blobs) <= max(0, b.freeBytes)
}

func (b *budget) add(blobs map[oci.Digest]int64) {
	b.freeBytes -= b.neededBytes(blobs)
	maps.Copy(b.counted, blobs)
}

// maxKeptImages returns the part of Config.MaxKept, in bytes, that hosted blobs leave.
func (wr *Warmer) maxKeptImages() int64 { return wr.cfg.MaxKept - wr.deps.Store.Usage().HostedBytes }

// checkKeptSpace returns errNoSpace if keeping the wanted blobs would exceed Config.MaxKept. Hosted blobs and other
// kept images count toward the limit. Running images and other builds may use only half of the space, to leave room
// for pins.
func (wr *Warmer) checkKeptSpace(g target, wanted map[oci.Digest]int64) error {
	if wr.cfg.MaxKept == 0 {
		return nil
	}

	limit := wr.maxKeptImages()
	if g.running || g.otherBuilds {
		limit /= 2
	}

	kept := newBudget(limit, keptSpace(wr.competitors(g)))
	return checkFits(kept.neededBytes(wanted), kept.freeBytes,
		"the hosted.max_size limit leaves only %s for images that are pinned or in use")
}

// keptSpace returns the sizes of the blobs for which tasks have reserved a part of Config.MaxKept.
func keptSpace(states map[target]taskState) map[oci.Digest]int64 {
	kept := map[oci.Digest]int64{}
	for g, s := range states {
		if g.isKept() && s.reserved {
			maps.Copy(kept, s.content.sizes)
		}
	}
	return kept
}

// checkSpace returns errNoSpace if the blobs that g wants do not fit in capacity, after subtracting the space that its
// competitors use or have reserved. All sizes are in bytes.
func (wr *Warmer) checkSpace(g target, wanted map[oci.Digest]int64, capacity int64) error {
	used := wr.usedSpace(wr.competitors(g))
	missing := int64(0)
	for d, size := range wanted {
		info, err := wr.deps.Store.Stat(d)
		if err != nil {
			missing += size
			delete(used, d)
		} else if !info.Hosted {
			used[d] = info.Size
		}
	}

	return checkFits(missing, newBudget(capacity, used).freeBytes,
		"the cache has only %s left after counting pinned and warm images (see cache.max_size and cache.min_free)")
}

// usedSpace returns the cache space of each blob that the given tasks have stored or reserved.
func (wr *Warmer) usedSpace(states map[target]taskState) map[oci.Digest]int64 {
	used := map[oci.Digest]int64{}
	add := func(sizes map[oci.Digest]int64, isReserved bool) {
		for d, size := range sizes {
			info, err := wr.deps.Store.Stat(d)
			switch {
			case err == nil && info.Hosted:
				used[d] = 0
			case err == nil:
				used[d] = info.Size // use the actual size; the manifest is untrusted
			case isReserved:
				used[d] = size
			}
		}
	}

	for _, s := range states {
		add(s.content.sizes, s.reserved)
		add(s.pulledBuilds, false)
	}
	return used
}

var errNoSpace = errors.New("not enough space")

// checkFits returns errNoSpace if the missing bytes exceed the free bytes. limit is a format string that describes the
// free space.
func checkFits(missing, free int64, limit string) error {
	if free = max(0, free); missing > free {
		return fmt.Errorf("%w: the image needs another %s, but "+limit, errNoSpace, humanize.IBytes(uint64(missing)),
			humanize.IBytes(uint64(free)))
	}
	return nil
}
