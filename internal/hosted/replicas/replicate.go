package replicas

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// checkFirstBytes is the minimum blob size for which the sender first asks whether the receiver already has the
	// blob. For smaller blobs, sending is cheaper than asking.
	checkFirstBytes = 256 << 10
	// minStragglerGrace is the minimum time that a push waits for slow servers after it has enough replicas.
	minStragglerGrace = 3 * time.Second
)

// ErrTooFew means that too few servers have confirmed a replica.
var ErrTooFew = errors.New("too few servers have a replica of the content")

// ErrNoRoom accompanies ErrTooFew if a retry is futile, because too many servers lack the space for the blob.
var ErrNoRoom = errors.New("too few servers have space for the content")

// Discard deletes this server's copy of a new blob that Replicate has rejected with ErrNoRoom. It keeps a blob that the
// catalog lists, or that anything else has used since the upload's Claim, because another push may rely on the replica.
func (r *Replicator) Discard(d oci.Digest, upload string) error {
	if r.catalog.Local().Retains(d) {
		return nil
	}
	return r.local.discard(d, upload)
}

// Claim is like MarkUsed, but also allows the upload to call Discard.
func (r *Replicator) Claim(d oci.Digest, upload string) { r.local.claim(d, upload) }

// MarkUsed records that blob d is being pushed to this server. This protects any existing replica of d from garbage
// collection during the push.
func (r *Replicator) MarkUsed(d oci.Digest) { r.local.markUsed(d) }

// A delivery is a blob that other servers must store.
type delivery struct {
	digest oci.Digest
	// isFresh means that this server has just received the blob. Its copy is then trusted, and replaces any replica
	// that turns out to be damaged.
	isFresh bool
	upload  string // the ID passed to Forward, or ""
	// waitsForAll means that slow servers are not cancelled once enough others have the blob.
	waitsForAll bool
}

// Replicate copies blob d, which this server has just received, to its assigned servers, substituting other servers for
// any that fail. It returns ErrTooFew unless Config.MinCopies servers (or all servers, in a smaller farm) have the blob
// on disk. On success, the caller must add a repository link within Config.Grace, or the replicas may be garbage
// collected.
//
// Servers that already have the blob verify it. The upload argument is the ID passed to Forward, or "".
func (r *Replicator) Replicate(ctx context.Context, d oci.Digest, upload string) error {
	return r.replicate(ctx, delivery{digest: d, isFresh: true, upload: upload})
}

// Restore is like Replicate, but waits for slow servers. A server that has not finished verifying a damaged replica
// would not know that it must fetch the blob later.
func (r *Replicator) Restore(ctx context.Context, d oci.Digest) error {
	return r.replicate(ctx, delivery{digest: d, isFresh: true, waitsForAll: true})
}

// Confirm is like Replicate, but for a blob that was pushed earlier. It does not verify existing replicas. If this
// server does not have the blob, Confirm creates no new ones.
func (r *Replicator) Confirm(ctx context.Context, d oci.Digest) error {
	return r.replicate(ctx, delivery{digest: d})
}

func (r *Replicator) replicate(ctx context.Context, blob delivery) error {
	d := blob.digest
	if r.local.keepFor(d, blob.upload) == nil {
		r.local.changed(d)
	}

	servers := r.roster.servers()
	required := min(r.cfg.MinCopies, len(servers))
	if !slices.ContainsFunc(servers, func(s *server) bool { return s.isSelf }) {
		// This server is still joining, so its server list may be out of date. Require MinCopies replicas even if the
		// list is shorter than that.
		servers = append(servers, &server{ID: r.cfg.Node, isSelf: true})
		required = r.cfg.MinCopies
	}

	// A server that appears unavailable may have recovered, so try it as a last resort.
	spare := filter(servers, func(s *server) bool { return !s.takesPushes() })
	candidates := append(rank(keyOf(d), filter(servers, (*server).takesPushes)), spare...)
	if err := r.replicateTo(ctx, blob, candidates, required); err != nil {
		return fmt.Errorf("replicate %s: %w", d, err)
	}
	return nil
}

// replicateTo delivers a blob to the first Config.Copies candidates that accept it. It returns ErrTooFew if fewer than
// the required number store the blob.
//
// Once enough servers have the blob, slower servers get a grace period to finish. This period equals the time elapsed
// so far, but is at least minStragglerGrace. Servers that miss the deadline fetch the blob later.
func (r *Replicator) replicateTo(ctx context.Context, blob delivery, candidates []*server, required int) error {
	var deliveries sync.WaitGroup
	defer deliveries.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	began := time.Now()
	results := make(chan error, len(candidates))
	spare := max(0, len(candidates)-required) // how many candidates may fail
	var stored, running, full int
	var errs []error
	var grace <-chan time.Time

	for {
		for len(candidates) > 0 && r.isNeeded(candidates[0], stored+running, required) {
			to := candidates[0]
			candidates = candidates[1:]
			running++
			deliveries.Go(func() { results <- r.deliver(ctx, to, blob) })
		}
		if running == 0 {
			break
		}

		if stored >= required && grace == nil && !blob.waitsForAll {
			grace = time.After(max(minStragglerGrace, time.Since(began)))
		}

		select {
		case <-grace:
			return nil
		case <-ctx.Done():
			return context.Cause(ctx)
		case err := <-results:
			running--
			if isFull(err) {
				full++
			}
			if err != nil {
				errs = append(errs, err)
			} else {
				stored++
			}
		}
	}

	if stored >= required {
		return nil
	}

	tooFew := errors.Join(fmt.Errorf("%w: %d of %d", ErrTooFew, stored, required), errors.Join(errs...))
	if full > spare {
		return errors.Join(ErrNoRoom, tooFew)
	}
	return tooFew
}

// isFull reports whether err comes from a server that has no space for a blob.
func isFull(err error) bool { return status.Code(err) == codes.ResourceExhausted }

// isNeeded reports whether to send a blob to s, given how many other servers have it or are receiving it.
func (r *Replicator) isNeeded(s *server, others, required int) bool {
	if s.takesPushes() {
		return others < r.cfg.Copies
	}
	return others < required
}

// deliver makes sure that a server has a blob on disk, sending the blob if necessary.
func (r *Replicator) deliver(ctx context.Context, to *server, blob delivery) error {
	d := blob.digest
	if to.isSelf {
		return r.local.keepFor(d, blob.upload)
	}

	info, err := r.local.store.Stat(d)
	if err != nil { // nothing to send, but the server may have the blob
		return r.peers.keepOne(ctx, to.Member, d)
	}

	forwarded, wasForwarded := r.uploads.wait(ctx, blob.upload, to.ID)
	switch {
	case info.MediaType != "": // always send manifests, to update the media type
		err = oci.ErrNotFound
	case forwarded.confirms(d):
	case wasForwarded || info.Size >= checkFirstBytes:
		err = r.peers.keepOne(ctx, to.Member, d)
	default:
		err = oci.ErrNotFound
	}
	if err == nil && blob.isFresh && !wasForwarded {
		err = r.peers.verifyReplica(ctx, to.Member, d, info.Size)
	}
	if errors.Is(err, oci.ErrNotFound) {
		err = r.peers.send(ctx, to.Member, d, blob.isFresh, r.local)
	}

	if err == nil {
		r.sent.Add(1)
		r.sentBytes.Add(info.Size)
	} else if ctx.Err() == nil {
		r.failed.Add(1)
		r.log.Warn("cannot store a replica", slog.String("digest", d.String()), slog.String("peer", to.ID),
			slog.Any("error", err))
	}

	return err
}
