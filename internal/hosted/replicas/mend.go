package replicas

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
	replicaspb "github.com/pullonce/pullonce/proto/replicas"
)

// mendReplicas repairs this server's damaged replicas piece by piece whenever makePlans signals it, until ctx is done.
// Unlike a fetch, this works even if every replica is damaged, provided that each piece is intact on some server.
func (r *Replicator) mendReplicas(ctx context.Context) {
	retryBackoff := r.newBackoff()
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.damaged:
		}

		if err := r.mendAll(ctx); err != nil && ctx.Err() == nil {
			r.log.Warn("cannot repair damaged replicas", slog.Any("error", err))
			_ = sleep.For(ctx, retryBackoff.NextBackOff())
			continue
		}
		retryBackoff.Reset()
	}
}

// mendAll tries to mend each quarantined blob that the catalog lists, updates r.unmendable, and returns the first
// error.
func (r *Replicator) mendAll(ctx context.Context) (first error) {
	content := r.catalog.Local()
	unmendable := make(map[oci.Digest]time.Time)
	r.local.store.EachQuarantined(func(d oci.Digest, _ int64) bool {
		if !content.Retains(d) {
			return true
		}

		since, _ := r.local.store.HiddenSince(d)
		allResponded := true
		err := r.local.store.Mend(ctx, d, r.copiesOf(ctx, d, func() { allResponded = false }))
		if err != nil && allResponded && ctx.Err() == nil {
			unmendable[d] = since
		}

		first = cmp.Or(first, err)
		return ctx.Err() == nil
	})

	r.unmendable.Store(&unmendable)
	return first
}

// copiesOf returns a reader of blob d on each other live server. Inventories omit damaged replicas, so any server may
// have one. onNoResponse is called if a server is unavailable, or later fails to respond to its reader.
func (r *Replicator) copiesOf(ctx context.Context, d oci.Digest, onNoResponse func()) (copies []blobstore.Copy) {
	servers := r.roster.servers()
	if slices.ContainsFunc(servers, func(s *server) bool { return !s.isLive() && s.State != member.Left }) {
		onNoResponse()
	}

	for _, s := range rank(keyOf(d), filter(servers, (*server).isLiveOther)) {
		copies = append(copies, func(buf []byte, off int64) error {
			for part := range slices.Chunk(buf, partBytes) {
				if err := r.peers.readRange(ctx, s.Member, d, part, off); err != nil {
					if status.Code(err) != codes.NotFound && !isFromPreviousRelease(err) {
						onNoResponse()
					}
					return err
				}
				if err := r.limiter.WaitN(ctx, len(part)); err != nil {
					return err
				}
				off += int64(len(part))
			}
			return nil
		})
	}
	return copies
}

// readRange fills buf with the unverified bytes at off in a server's copy of d. buf must not exceed partBytes.
func (p *peers) readRange(ctx context.Context, from member.Member, d oci.Digest, buf []byte, off int64) error {
	q := &replicaspb.ReadRangeRequest{Digest: d.String(), Offset: off, Size: int64(len(buf))}
	return p.do(ctx, from, func(ctx context.Context, c call) error {
		return c.within(stallTimeout, func() error {
			reply, err := c.ReadRange(ctx, q)
			if err == nil && copy(buf, reply.GetContent()) != len(buf) {
				return errors.New("the range is truncated")
			}
			return err
		})
	})
}

// ReadRange sends part of this server's copy of a blob, even if the copy is damaged.
func (s *service) ReadRange(_ context.Context, q *replicaspb.ReadRangeRequest) (*replicaspb.ReadRangeReply, error) {
	d, err := oci.ParseDigest(q.GetDigest())
	if err != nil || q.GetOffset() < 0 || q.GetSize() < 0 || q.GetSize() > partBytes {
		return nil, status.Error(codes.InvalidArgument, "invalid digest or range")
	}

	content := make([]byte, q.GetSize())
	if err := s.r.local.store.ReadUnverified(d, content, q.GetOffset()); err != nil {
		return nil, status.Error(codes.NotFound, err.Error())
	}
	return &replicaspb.ReadRangeReply{Content: content}, nil
}
