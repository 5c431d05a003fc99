package hosted

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// parallelWrites is the number of independent catalog writes that are sent together, so that Raft can batch them.
	parallelWrites = 64
	// makeRoomTimeout limits how long a push waits for deleted data to be freed.
	makeRoomTimeout = time.Minute
)

// RemoveFreed makes all live servers remove the blobs of erased and freed images now, regardless of Config.Grace. It
// returns one result per server, and must be called on a server.
func (r *Registry) RemoveFreed(ctx context.Context) ([]replicas.Collected, error) {
	v, err := r.catalog.Latest(ctx)
	if err != nil {
		return nil, err
	}

	freed := slices.DeleteFunc(readDeletions(v, state.DeletedKeys), func(d *deletion) bool { return !d.Freed })
	blobs := slices.Collect(maps.Keys(sizes(freed...)))
	return r.replicas.RemoveEverywhere(ctx, slices.DeleteFunc(blobs, v.Retains)), nil
}

// KeptBytes returns the size of one copy of the data that is stored only so that deletions can be undone, according to
// this server's catalog replica.
func (r *Registry) KeptBytes() (bytes int64) {
	v := r.catalog.Local()
	kept := slices.DeleteFunc(readDeletions(v, state.DeletedKeys), func(d *deletion) bool {
		return !r.cfg.canUndo(v, d)
	})
	for d, size := range sizes(kept...) {
		if !v.Holds(d) && !r.replicas.IsLost(d) {
			bytes += size
		}
	}
	return bytes
}

// FreeableBytes returns how much disk space MakeRoom could free on this server.
func (r *Registry) FreeableBytes() (bytes int64) {
	v := r.catalog.Local()
	for d := range sizes(readDeletions(v, state.DeletedKeys)...) {
		bytes += r.freeableSize(v, d)
	}
	return bytes
}

// freeableSize returns the size of this server's replica of d, or 0 if it has none or an image needs d.
func (r *Registry) freeableSize(v catalog.View, d oci.Digest) int64 {
	if info, err := r.store.Stat(d); err == nil && info.Hosted && !v.Holds(d) {
		return info.Size
	}
	return 0
}

// A roomRequest is a call to MakeRoom.
type roomRequest struct {
	missing func() int64
	done    chan struct{}
}

// MakeRoom gives up the oldest deletions and removes their blobs from this server, until missing returns 0. missing
// returns the number of bytes that the disk lacks. If all deletions together are too small, they are kept. MakeRoom
// requires Run to be running, and blocks for a limited time.
func (r *Registry) MakeRoom(missing func() int64) {
	q := roomRequest{missing, make(chan struct{})}
	select {
	case r.roomRequests <- q:
		<-q.done
	case <-r.stopped:
	case <-time.After(makeRoomTimeout):
	}
}

// serveRoomRequests handles the calls to MakeRoom one at a time, until ctx is done.
func (r *Registry) serveRoomRequests(ctx context.Context) {
	defer close(r.stopped)
	for {
		select {
		case <-ctx.Done():
			return
		case q := <-r.roomRequests:
			if err := r.makeRoom(ctx, q.missing); err != nil {
				r.log.Warn("cannot free the space of deleted images", slog.Any("error", err))
			}
			close(q.done)
		}
	}
}

func (r *Registry) makeRoom(ctx context.Context, missing func() int64) error {
	ctx, cancel := context.WithTimeout(ctx, makeRoomTimeout)
	defer cancel()

	tried := map[oci.Digest]bool{} // a blob stays if a push needs it, or if its deletion has changed meanwhile
	for missing() > 0 {
		v, err := r.catalog.Latest(ctx)
		if err != nil {
			return err
		}
		deletions, blobs := r.chooseOldest(v, missing(), tried)
		if len(blobs) == 0 {
			return nil
		}

		var actions []catalog.Action
		for _, d := range deletions {
			marks := d.free()
			if r.cfg.canUndo(v, d) {
				name := oci.Image{Repository: nameOf(r.repository(d.repository)), Digest: d.digest}
				marks = withEvent(marks, r.newEvent(ctx, audit.Displace, name).Because("the server needed the space"))
			}
			actions = append(actions, marks...)
		}
		if err := r.applyAll(ctx, actions); err != nil {
			return err
		}

		removed := r.replicas.Remove(ctx, blobs)
		if removed.Err != nil {
			return removed.Err
		}
		r.log.Info("freed the oldest deleted images to make room", slog.Int64("blobs", removed.Blobs),
			slog.Int64("bytes", removed.Bytes))
		for _, d := range blobs {
			tried[d] = true
		}
	}
	return nil
}

// chooseOldest returns the oldest deletions that must be given up to free the given number of bytes on this server, and
// the blobs that it can then remove. It ignores the skipped blobs, and returns nothing if the rest is too small.
func (r *Registry) chooseOldest(
	v catalog.View, bytes int64, skipped map[oci.Digest]bool,
) (chosen []*deletion, blobs []oci.Digest) {
	groups := r.oldestFirst(v)
	last := map[oci.Digest]int{} // the newest group that needs each blob
	for i, group := range groups {
		for d := range sizes(group...) {
			last[d] = i
		}
	}

	var freed int64
	isRemoved := map[oci.Digest]bool{}
	for i := 0; freed < bytes; i++ {
		if i == len(groups) {
			return nil, nil
		}
		for d := range sizes(groups[i]...) {
			if size := r.freeableSize(v, d); size > 0 && last[d] == i && !skipped[d] {
				freed += size
				isRemoved[d] = true
			}
		}
	}

	// A deletion whose blobs are on other servers, or belong to other images, would free nothing.
	for _, group := range groups {
		stored := slices.Collect(maps.Keys(sizes(group...)))
		if slices.ContainsFunc(stored, func(d oci.Digest) bool { return isRemoved[d] }) {
			chosen = append(chosen, group...)
		}
	}
	return chosen, slices.Collect(maps.Keys(isRemoved))
}

// oldestFirst returns all deletions in the order in which they are given up. Each group is an image with the parts that
// no later image needs. The first groups cannot be restored anyway.
func (r *Registry) oldestFirst(v catalog.View) (groups [][]*deletion) {
	byAge := func(a, b *deletion) int {
		return cmp.Or(a.Time.Compare(b.Time), cmp.Compare(a.manifest().Index, b.manifest().Index))
	}

	for _, t := range r.trashes(v) {
		g := t.graph()
		rank := func(d *deletion) int { return map[bool]int{true: 0, false: 1}[g.isPart[d.digest]] }
		newestFirst := slices.SortedFunc(maps.Values(t.deletions), func(a, b *deletion) int {
			return -cmp.Or(a.Time.Compare(b.Time), cmp.Compare(rank(a), rank(b)), byAge(a, b))
		})

		seen := map[oci.Digest]bool{}
		for _, d := range newestFirst {
			if group := t.reach(g, d.digest, seen); len(group) > 0 {
				groups = append(groups, group)
			}
		}
	}
	slices.SortStableFunc(groups, func(a, b []*deletion) int { return byAge(a[0], b[0]) })

	var useless [][]*deletion
	for _, d := range readDeletions(v, state.DeletedKeys) {
		if !r.cfg.canUndo(v, d) {
			useless = append(useless, []*deletion{d})
		}
	}
	return append(useless, groups...)
}

// expiredDeletions returns the actions that end the deletions that are older than Config.UndoPeriod, and the blobs that
// no other deletion keeps. A deletion is freed first, and forgotten by the next collection, so that MakeRoom can still
// find its blobs on a server that has missed this one.
func (r *Registry) expiredDeletions(v catalog.View) (actions []catalog.Action, blobs map[oci.Digest]int64) {
	var expired, kept []*deletion
	for _, d := range readDeletions(v, state.DeletedKeys) {
		switch isExpired := r.cfg.hasExpired(d.Time); {
		case isExpired && d.Freed:
			expired = append(expired, d)
			actions = append(actions, forget(d.stored...)...)
		case isExpired:
			expired = append(expired, d)
			actions = append(actions, d.free()...)
		case !d.Freed:
			kept = append(kept, d)
		}
	}
	for _, tag := range readDeletedTags(v, deletedTagKeys) {
		if r.cfg.hasExpired(tag.Time) {
			actions = append(actions, forget(tag.stored)...)
		}
	}

	unneeded := sizes(expired...)
	for d := range sizes(kept...) {
		delete(unneeded, d)
	}
	return actions, unneeded
}

// applyAll applies independent actions from any server. It skips those whose setting has changed.
func (r *Registry) applyAll(ctx context.Context, actions []catalog.Action) error {
	writes, ctx := errgroup.WithContext(ctx)
	writes.SetLimit(parallelWrites)
	for _, action := range actions {
		writes.Go(func() error {
			_, err := r.applyWithRetry(ctx, action, func() bool { return true })
			if errors.Is(err, catalog.ErrChanged) {
				return nil
			}
			return err
		})
	}
	return writes.Wait()
}
