package replicas

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	replicaspb "github.com/pullonce/pullonce/proto/replicas"
)

const (
	// maxAssumed limits the number of digests in a dry-run request, so that the request fits in one message. Any
	// further digests are omitted, so the dry run may report too few blobs.
	maxAssumed = 20_000
	// collectTimeout is the timeout for garbage collection on a remote server. It prevents an unresponsive server from
	// blocking all later runs.
	collectTimeout = 30 * time.Minute
)

// ErrCatalogReplaced means that garbage collection was aborted because the catalog was replaced during the run. An
// operator may still need the blobs that the new catalog does not reference.
var ErrCatalogReplaced = errors.New("the catalog was replaced during garbage collection")

// Collected reports what a collection removed on one server, or would remove in a dry run.
type Collected struct {
	Node          string
	Blobs         int64
	Bytes         int64
	InGracePeriod int64 // unlinked blobs retained because of recent use
	Kept          int64 // blobs with a repository link
	Err           error // why the collection ended early, or nil
}

// Collect asks every live server to delete the hosted blobs that have no repository link. It returns one result per
// server, sorted by node ID.
//
// Recent activity, within the last Config.Grace, protects a blob from deletion. A recently pushed blob is kept, and a
// recently read blob is demoted to a cached blob. A recently started server keeps all of its blobs, because it has no
// record of earlier pushes.
//
// If dryRun is true, nothing is changed, and the given digests are treated as unlinked.
func (r *Replicator) Collect(ctx context.Context, dryRun bool, unlinked []oci.Digest) []Collected {
	servers := filter(r.roster.servers(), func(s *server) bool { return s.isSelf || s.Alive() })
	return onEach(servers, func(s *server) Collected { return r.collectOn(ctx, s, dryRun, unlinked) })
}

func onEach(servers []*server, collect func(*server) Collected) []Collected {
	all := make([]Collected, len(servers))
	var calls sync.WaitGroup
	for i, s := range servers {
		calls.Go(func() {
			all[i] = collect(s)
			all[i].Node = s.ID
		})
	}
	calls.Wait()

	return all
}

func (r *Replicator) collectOn(ctx context.Context, s *server, dryRun bool, unlinked []oci.Digest) Collected {
	if s.isSelf {
		return r.collect(ctx, dryRun, unlinked)
	}

	q := &replicaspb.CollectRequest{DryRun: dryRun, Unlinked: oci.Strings(unlinked[:min(len(unlinked), maxAssumed)])}
	collect := func(ctx context.Context, c call) (*replicaspb.CollectReply, error) { return c.Collect(ctx, q) }
	return r.collectRemotely(ctx, s, collectTimeout, collect)
}

func (r *Replicator) collectRemotely(
	ctx context.Context, s *server, timeout time.Duration,
	rpc func(context.Context, call) (*replicaspb.CollectReply, error),
) Collected {
	var reply *replicaspb.CollectReply
	err := r.peers.do(ctx, s.Member, func(ctx context.Context, c call) error {
		return c.within(timeout, func() (err error) {
			reply, err = rpc(ctx, c)
			return err
		})
	})

	return Collected{
		Blobs:         reply.GetBlobs(),
		Bytes:         reply.GetBytes(),
		InGracePeriod: reply.GetYoung(),
		Kept:          reply.GetKept(),
		Err:           err,
	}
}

// collect runs a collection on this server. It first waits for any collection in progress.
func (r *Replicator) collect(ctx context.Context, dryRun bool, unlinked []oci.Digest) Collected {
	c := &collection{
		r:       r,
		catalog: r.catalog.ID(),
		dryRun:  dryRun,
		assumed: make(map[oci.Digest]bool),
		sizes:   make(map[oci.Digest]int64),
	}

	select {
	case r.collecting <- struct{}{}:
		defer func() { <-r.collecting }()
	case <-ctx.Done():
		return Collected{Err: context.Cause(ctx)}
	}

	for _, d := range unlinked {
		c.assumed[d] = dryRun
	}

	var all []oci.Digest
	add := func(d oci.Digest, size int64) bool {
		all = append(all, d)
		c.sizes[d] = size
		return true
	}
	r.local.store.EachHosted(add)
	r.local.store.EachQuarantined(add)

	for digests := range slices.Chunk(all, maxDigests) {
		if err := c.removeUnlinked(ctx, digests, time.Now().Add(-r.cfg.Grace)); err != nil {
			c.result.Err = fmt.Errorf("collect garbage: %w", err)
			break
		}
	}

	return c.result
}

// RemoveEverywhere calls Remove on every server that has not left the farm. It returns one result per server.
func (r *Replicator) RemoveEverywhere(ctx context.Context, digests []oci.Digest) []Collected {
	servers := filter(r.roster.servers(), func(s *server) bool { return s.State != member.Left })
	return onEach(servers, func(s *server) (sum Collected) {
		if s.isSelf {
			return r.Remove(ctx, digests)
		}

		for batch := range slices.Chunk(digests, maxDigests) {
			q := &replicaspb.RemoveRequest{Digests: oci.Strings(batch)}
			remove := func(ctx context.Context, c call) (*replicaspb.CollectReply, error) { return c.Remove(ctx, q) }
			one := r.collectRemotely(ctx, s, commitTimeout, remove)
			sum.Blobs += one.Blobs
			sum.Bytes += one.Bytes
			if sum.Err = one.Err; sum.Err != nil {
				break
			}
		}
		return sum
	})
}

// Remove deletes this server's replicas of the given blobs, unless the catalog retains them. Unlike Collect, it has no
// grace period, and spares only the blobs that a server is writing; see BeginWrite.
func (r *Replicator) Remove(ctx context.Context, digests []oci.Digest) Collected {
	c := &collection{r: r, catalog: r.catalog.ID(), sizes: make(map[oci.Digest]int64)}
	for _, d := range digests {
		if info, _ := r.local.store.Stat(d); info.Hosted || r.local.store.IsQuarantined(d) {
			c.sizes[d] = info.Size
		}
	}

	for batch := range slices.Chunk(slices.Collect(maps.Keys(c.sizes)), maxDigests) {
		// A write that ends before the servers reply is in the catalog, and one that begins later counts as a use.
		unusedSince := time.Now()
		isPending, err := r.pending(ctx, "", batch)
		if err != nil { // a server has just failed, or runs an earlier release
			unusedSince = unusedSince.Add(-commitTimeout)
		}

		batch = slices.DeleteFunc(batch, func(d oci.Digest) bool { return isPending[d] })
		if err := c.removeUnlinked(ctx, batch, unusedSince); err != nil {
			c.result.Err = fmt.Errorf("remove blobs: %w", err)
			break
		}
	}
	return c.result
}

// A collection is one garbage collection run on this server.
type collection struct {
	r       *Replicator
	catalog string // catalog ID at the start of the run
	dryRun  bool
	assumed map[oci.Digest]bool // blobs treated as having no repository link
	sizes   map[oci.Digest]int64
	result  Collected
}

// removeUnlinked deletes each blob in digests that the catalog does not retain and that was not used after
// unusedSince, and updates c.result. unusedSince must precede the call, to protect concurrent pushes.
func (c *collection) removeUnlinked(ctx context.Context, digests []oci.Digest, unusedSince time.Time) error {
	hasRepoLink, err := c.r.catalog.HaveRepoLinks(ctx, digests)
	if err != nil {
		return err
	}

	if c.r.catalog.ID() != c.catalog {
		return ErrCatalogReplaced
	}
	if err := c.r.catalog.CheckOwner(); err != nil {
		return err
	}

	for i, d := range digests {
		if hasRepoLink[i] && !c.assumed[d] {
			c.result.Kept++
			continue
		}

		removed, err := c.r.local.remove(d, unusedSince, c.dryRun)
		if err != nil {
			return err
		}
		if !removed {
			c.result.InGracePeriod++
			continue
		}

		c.result.Blobs++
		c.result.Bytes += c.sizes[d]
	}

	return nil
}
