package replicas

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/cenkalti/backoff/v5"
	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// maxConcurrentCopies is the number of blobs copied concurrently during a repair or drain.
	maxConcurrentCopies = 4
	// planTTL is how long a repair runs before switching to a newer plan, which may have more urgent work.
	planTTL = 5 * time.Second
	// maxRepairBackoff is the maximum backoff after a failed repair, for example on a full disk.
	maxRepairBackoff = time.Minute
	// handOverVerifyTimeout limits how long a drain verifies other servers' replicas. It trusts the remaining ones.
	handOverVerifyTimeout = 30 * time.Second
)

// Ready returns nil once this server has fetched all the replicas that it needs and that a live server can supply.
// Until then, the error describes what this server is waiting for. Once ready, a server remains ready.
//
// When replacing servers, wait for each new server to become ready before replacing the next.
func (r *Replicator) Ready() error {
	if r.ready.Load() {
		return nil
	}

	p := r.plan.Load()
	if p.notReady != nil {
		return p.notReady
	}
	if err := r.RepairError(); err != nil {
		return err
	}
	return fmt.Errorf("this server is still fetching %d hosted blobs", len(p.fetch))
}

// RepairError returns the error from the last repair attempt, or nil if it succeeded or nothing remains to fetch.
func (r *Replicator) RepairError() error {
	if err := r.repairErr.Load(); err != nil && len(r.plan.Load().fetch) > 0 {
		return *err
	}
	return nil
}

// executePlans executes the latest plan whenever makePlans signals it, until ctx is done. It backs off after failed
// repairs.
func (r *Replicator) executePlans(ctx context.Context) {
	retryBackoff := r.newBackoff()
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.planned:
		}

		p := r.plan.Load()
		fetched, fetchErr := r.fetchAll(ctx, p)
		if ctx.Err() != nil {
			return
		}

		r.repairErr.Store(&fetchErr)
		isComplete := fetched == len(p.fetch) && p.notReady == nil
		if isComplete && !r.ready.Swap(true) {
			r.log.Info("this server has all of its assigned blob replicas")
		}

		err := errors.Join(fetchErr, r.releaseAll(ctx, p))
		if err != nil {
			r.log.Warn("cannot repair replicas", slog.Any("error", err))
		}

		if err == nil || fetched > 0 {
			retryBackoff.Reset()
			continue
		}
		_ = sleep.For(ctx, retryBackoff.NextBackOff())
	}
}

func (r *Replicator) newBackoff() *backoff.ExponentialBackOff {
	return &backoff.ExponentialBackOff{
		InitialInterval: min(r.cfg.CheckInterval, maxRepairBackoff),
		MaxInterval:     maxRepairBackoff,
		Multiplier:      2,
	}
}

// fetchAll fetches the blobs in p.fetch. It returns the number of successful fetches and the first error.
func (r *Replicator) fetchAll(ctx context.Context, p *plan) (int, error) {
	began := time.Now()
	var fetched atomic.Int64
	var g errgroup.Group
	g.SetLimit(maxConcurrentCopies)

	for _, t := range p.fetch {
		if r.isOutdated(p, began) || ctx.Err() != nil {
			break
		}

		g.Go(func() error {
			if err := r.fetch(ctx, t); err != nil {
				return fmt.Errorf("fetch the replica of %s: %w", t.digest, err)
			}
			fetched.Add(1)
			return nil
		})
	}

	err := g.Wait()
	return int(fetched.Load()), err
}

// isOutdated reports whether work on p that started at began must give way to a newer plan.
func (r *Replicator) isOutdated(p *plan, began time.Time) bool {
	return r.plan.Load() != p && time.Since(began) > planTTL
}

// fetch downloads a blob from one of t.servers. If an intact copy is cached locally, fetch marks it as hosted
// instead.
func (r *Replicator) fetch(ctx context.Context, t task) error {
	err := r.local.store.Verify(ctx, t.digest)
	if err == nil {
		err = r.local.keep(t.digest)
	}
	if err == nil {
		return nil
	}

	for _, i := range rand.Perm(len(t.servers)) {
		var size int64
		size, err = r.peers.fetch(ctx, t.servers[i].Member, t.digest, r.local, r.limiter)
		if err == nil {
			r.repaired.Add(1)
			r.repairedBytes.Add(size)
			return nil
		}
	}

	return err
}

// releaseAll demotes the surplus replicas in p.release to cached blobs. It does nothing while this server's blobs
// belong to an earlier catalog. The current catalog may not reference those blobs, so the other servers could garbage
// collect the remaining replicas.
func (r *Replicator) releaseAll(ctx context.Context, p *plan) error {
	if r.catalog.CheckOwner() != nil {
		return nil
	}

	began := time.Now()
	for tasks := range slices.Chunk(p.release, maxDigests) {
		if r.isOutdated(p, began) {
			break
		}
		if err := r.release(ctx, tasks); err != nil {
			return fmt.Errorf("release surplus replicas: %w", err)
		}
	}
	return nil
}

// release demotes hosted blobs to cached blobs once the assigned servers have confirmed their replicas, and one of
// them has verified its replica. Verification takes time, so release stops early when a newer plan is due.
//
// If two servers disagree about placement, each could release a blob because the other has it. To prevent this, a
// server marks a blob as used when it confirms its replica, and release skips blobs that were used during the call.
func (r *Replicator) release(ctx context.Context, tasks []task) error {
	began := time.Now()
	p := r.plan.Load()
	byServer := make(map[*server][]oci.Digest)
	for _, t := range tasks {
		for _, s := range t.servers {
			byServer[s] = append(byServer[s], t.digest)
		}
	}

	confirmed := make(map[oci.Digest]int)
	for s, digests := range byServer {
		kept, err := r.peers.keep(ctx, s.Member, digests)
		if err != nil {
			return err
		}

		for i, d := range digests {
			if kept[i] {
				confirmed[d]++
			}
		}
	}

	for _, t := range tasks {
		if r.isOutdated(p, began) {
			break
		}
		if confirmed[t.digest] < len(t.servers) {
			continue
		}

		err := r.verifyAny(ctx, t.digest, t.servers)
		if err == nil {
			err = r.local.release(t.digest, began)
		}
		if err != nil && !errors.Is(err, oci.ErrNotFound) {
			return err
		}
	}

	return nil
}

// HandOver copies this server's hosted blobs to the servers that will be responsible for them after it leaves. It
// succeeds once each blob has Config.MinCopies replicas on other live servers that are not draining.
//
// HandOver is not rate limited and does not wait for unavailable servers. If it fails, it can be called again and will
// skip the blobs already transferred.
func (r *Replicator) HandOver(ctx context.Context) error {
	needed := r.neededBlobs()
	if len(needed) == 0 {
		return nil
	}

	isRecipient := func(s *server) bool { return s.isUsable() && !s.isSelf }
	others := filter(r.roster.poll(ctx), isRecipient)
	if !r.verifyBeforeHandOver(ctx, needed, others) { // damaged replicas have left the inventories
		others = filter(r.roster.poll(ctx), isRecipient)
	}
	if len(others) < r.cfg.MinCopies {
		return fmt.Errorf("%w: hosted.min_copies is %d, but only %d other servers can store the %d hosted blobs: "+
			"start another server first",
			ErrTooFew, r.cfg.MinCopies, len(others), len(needed))
	}

	var left atomic.Int64
	var g errgroup.Group
	g.SetLimit(maxConcurrentCopies)
	for _, d := range needed {
		blob := keyOf(d)
		isMissing := slices.ContainsFunc(place(blob, others, r.cfg.Copies), func(s *server) bool {
			return !s.has(blob)
		})
		if !isMissing {
			continue
		}

		g.Go(func() error {
			err := r.replicateTo(ctx, delivery{digest: d}, rank(blob, others), r.cfg.MinCopies)
			if err == nil {
				return nil
			}

			left.Add(1)
			if r.local.store.IsQuarantined(d) {
				return fmt.Errorf("blob %s is damaged or unreadable on this server: restore or remove its images: %w",
					d, err)
			}
			return err
		})
	}

	if err := g.Wait(); err != nil {
		return fmt.Errorf("cannot transfer %d hosted blobs to other servers: %w", left.Load(), err)
	}
	return nil
}

// verifyBeforeHandOver calls verifyAny for as many of the blobs as handOverVerifyTimeout allows. It reports whether
// the servers' inventories are still valid, which is not the case once damage has been found.
func (r *Replicator) verifyBeforeHandOver(ctx context.Context, blobs []oci.Digest, servers []*server) bool {
	ctx, cancel := context.WithTimeout(ctx, handOverVerifyTimeout)
	defer cancel()

	var foundDamage atomic.Bool
	var g errgroup.Group
	g.SetLimit(maxConcurrentCopies)
	for _, d := range blobs {
		if ctx.Err() != nil {
			break
		}

		blob := keyOf(d)
		holders := rank(blob, filter(servers, func(s *server) bool { return s.has(blob) }))
		g.Go(func() error {
			if errors.Is(r.verifyAny(ctx, d, holders), oci.ErrNotFound) {
				foundDamage.Store(true)
			}
			return nil
		})
	}

	_ = g.Wait()
	return !foundDamage.Load()
}

// neededBlobs returns the hosted blobs on this server that are not eligible for garbage collection. It includes
// quarantined blobs, unless they are beyond repair. They cannot be sent, but may be the last copy, so other servers
// must confirm their replicas.
func (r *Replicator) neededBlobs() []oci.Digest {
	content := r.catalog.Local()
	since := time.Now().Add(-r.cfg.Grace)
	isForeign := r.catalog.CheckOwner() != nil
	isUnknown := content.Index() <= 1 // the local catalog replica has failed or is still empty
	mayBeListed := func(d oci.Digest) bool { return isForeign || isUnknown || content.Holds(d) }

	var needed []oci.Digest
	r.local.store.EachHosted(func(d oci.Digest, _ int64) bool {
		if mayBeListed(d) || content.Retains(d) || r.local.usedAfter(d, since) {
			needed = append(needed, d)
		}
		return true
	})
	r.local.store.EachQuarantined(func(d oci.Digest, _ int64) bool {
		if mayBeListed(d) && !r.isUnmendable(d) {
			needed = append(needed, d)
		}
		return true
	})

	return needed
}
