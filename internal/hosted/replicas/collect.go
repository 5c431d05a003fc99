package replicas

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

const (
	// linkedBatch is the number of digests in one question to the catalog.
	linkedBatch = 1000
	// maxAssumed bounds the digests that a dry run sends along, so that they fit into a message. Beyond it a dry run
	// counts too few blobs.
	maxAssumed = 20_000
	// collectTimeout bounds a collection on another node. A node that never answers must not end all collections.
	collectTimeout = 30 * time.Minute
)

// ErrCatalogReplaced ends a collection that has begun with an earlier catalog. An operator may want the blobs that the new one lacks.
var ErrCatalogReplaced = errors.New("the catalog was replaced during the collection")

// Collected says what a collection removed, or with a dry run would remove.
type Collected struct {
	Blobs int64
	Bytes int64
	Young int64 // unlinked blobs that stay on disk because they were used a short while ago
	Kept  int64 // linked blobs
}

// Collect deletes the hosted blobs on this node that no repository links. Blobs that were pushed within Config.Grace
// stay, and so do all blobs in the first Config.Grace after the start, because earlier pushes are not known. Blobs that
// were only read within Config.Grace become cached ones. With dryRun it changes nothing, returns the figures of a real
// run, and counts the digests in unlinked as not linked.
//
// Only one collection runs at a time: Collect waits for the one before. It fails when ctx ends, the catalog cannot be
// asked or was replaced, or a blob cannot be deleted. It then returns the figures so far; what was deleted stays deleted.
func (r *Replicator) Collect(ctx context.Context, dryRun bool, unlinked ...oci.Digest) (Collected, error) {
	id := r.catalog.ID()
	select {
	case r.collecting <- struct{}{}:
		defer func() { <-r.collecting }()
	case <-ctx.Done():
		return Collected{}, fmt.Errorf("collect: %w", ctx.Err())
	}
	var all []blob
	r.local.store.EachHosted(func(d oci.Digest, size int64) bool {
		all = append(all, blob{d, size})
		return true
	})
	began := time.Now()
	assumed := make(map[oci.Digest]bool, len(unlinked))
	for _, d := range unlinked {
		assumed[d] = dryRun
	}
	var c Collected
	for some := range slices.Chunk(all, linkedBatch) {
		if r.catalog.ID() != id {
			return c, ErrCatalogReplaced
		}
		if err := r.collectSome(ctx, some, began, dryRun, assumed, &c); err != nil {
			return c, fmt.Errorf("collect: %w", err)
		}
	}
	return c, nil
}

// collectSome deletes the blobs in some that no repository links and that were not used within Config.Grace before began, or since.
// An unlinked blob that was only read becomes a cached one. With dryRun it changes nothing, and the digests in unlinked count as not
// linked. It adds the results to c. It stops at the first error: when the catalog cannot be asked or a blob cannot be deleted.
func (r *Replicator) collectSome(ctx context.Context, some []blob, began time.Time, dryRun bool, unlinked map[oci.Digest]bool, c *Collected) error {
	digests := make([]oci.Digest, len(some))
	for i, b := range some {
		digests[i] = b.digest
	}
	linked, err := linkedBlobs(ctx, r.catalog, digests)
	if err != nil {
		return err
	}
	for i, b := range some {
		if linked[i] && !unlinked[b.digest] {
			c.Kept++
			continue
		}
		removed, err := r.local.remove(b.digest, began, r.cfg.Grace, dryRun)
		switch {
		case err != nil:
			return err
		case !removed:
			c.Young++
			continue
		case !dryRun:
			r.removed(b.digest)
		}
		c.Blobs++
		c.Bytes += b.size
	}
	return nil
}

// linkedBlobs asks the catalog which of the digests a repository links. The result has one entry for each digest, in
// the same order. It fails when the catalog does not answer, or answers with the wrong number of entries.
func linkedBlobs(ctx context.Context, catalog Catalog, digests []oci.Digest) ([]bool, error) {
	out := make([]bool, 0, len(digests))
	for some := range slices.Chunk(digests, linkedBatch) {
		linked, err := catalog.Linked(ctx, some)
		if err == nil && len(linked) != len(some) {
			err = fmt.Errorf("%d answers to %d questions", len(linked), len(some))
		}
		if err != nil {
			return nil, fmt.Errorf("ask the catalog which blobs are linked: %w", err)
		}
		out = append(out, linked...)
	}
	return out, nil
}

// CollectFarm calls Collect on this node and on all others that are up. It returns the figures by node ID, without
// those of nodes that failed. The error joins a *NodeError for each node that failed; see NodeErrors.
func (r *Replicator) CollectFarm(ctx context.Context, dryRun bool, unlinked ...oci.Digest) (map[string]Collected, error) {
	var mu sync.Mutex
	all, id := make(map[string]Collected), r.catalog.ID()
	err := r.onAllNodes(ctx, func(ctx context.Context, node member.Member) error {
		if r.catalog.ID() != id { // slow members can delay this call
			return ErrCatalogReplaced
		}
		collected, err := r.collectOn(ctx, node, dryRun, unlinked)
		if err == nil {
			mu.Lock()
			defer mu.Unlock()
			all[node.ID] = collected
		}
		return err
	})
	return all, err
}

// collectOn runs a garbage collection on a node, which may be this one, and returns its figures. It fails when the catalog
// cannot be asked or a blob cannot be deleted, when ctx ends, and when another node does not answer within collectTimeout.
// With dryRun it deletes nothing, and counts the digests in unlinked as not linked. Another node gets only the first maxAssumed.
func (r *Replicator) collectOn(ctx context.Context, node member.Member, dryRun bool, unlinked []oci.Digest) (Collected, error) {
	if node.ID == r.cfg.Node {
		return r.Collect(ctx, dryRun, unlinked...)
	}
	ctx, cancel := context.WithTimeout(ctx, collectTimeout)
	defer cancel()
	client, err := r.peers.client(node)
	if err != nil {
		return Collected{}, err
	}
	q := &copiespb.CollectRequest{DryRun: dryRun, Unlinked: texts(unlinked[:min(len(unlinked), maxAssumed)])}
	reply, err := client.Collect(ctx, q)
	return Collected{Blobs: reply.GetBlobs(), Bytes: reply.GetBytes(), Young: reply.GetYoung(), Kept: reply.GetKept()}, err
}

// Collect runs a garbage collection on this node for a trusted node and returns its figures. It fails with
// codes.PermissionDenied for an ordinary member, with codes.InvalidArgument when a digest is invalid or there are too
// many, and with codes.Unavailable when Replicator.Collect fails.
func (s *server) Collect(ctx context.Context, q *copiespb.CollectRequest) (*copiespb.CollectReply, error) {
	if err := s.r.trusted.check(ctx); err != nil {
		return nil, err
	}
	unlinked, err := parseDigests(q.GetUnlinked(), maxAssumed)
	if err != nil {
		return nil, err
	}
	c, err := s.r.Collect(ctx, q.GetDryRun(), unlinked...)
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return &copiespb.CollectReply{Blobs: c.Blobs, Bytes: c.Bytes, Young: c.Young, Kept: c.Kept}, nil
}
