package replicas

import (
	"cmp"
	"context"
	"errors"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	replicaspb "github.com/pullonce/pullonce/proto/replicas"
)

const (
	// minVerifyRate is the slowest expected rate at which a server reads a replica, in bytes per second.
	minVerifyRate = 20 << 20

	// A spot check verifies a replica because a client is about to skip its upload. Clients ask about every layer on
	// every push, so the time and the disk traffic are limited, and a replica counts as intact beyond these limits.
	spotCheckTimeout = 2 * time.Second
	spotCheckBurst   = 1<<31 - 1 // bytes
	spotCheckRate    = 2 << 20   // bytes per second
	// spotCheckInterval is how long a replica needs no spot check after it was received or checked.
	spotCheckInterval = 5 * time.Minute
)

func newSpotCheckLimiter() *rate.Limiter { return rate.NewLimiter(spotCheckRate, spotCheckBurst) }

// HasCopy reports whether a live server may have an intact copy of d. It verifies one copy with a spot check, and
// returns true if in doubt. A damaged replica that it finds stops counting, and is repaired if possible.
func (r *Replicator) HasCopy(ctx context.Context, d oci.Digest) bool {
	ctx, cancel := context.WithTimeout(ctx, spotCheckTimeout)
	defer cancel()

	if r.local.spotCheck(ctx, d) {
		return true
	}
	for _, s := range rank(keyOf(d), filter(r.roster.servers(), (*server).isLiveOther)) {
		reply, err := r.peers.verify(ctx, s.Member, &replicaspb.VerifyRequest{Digest: d.String(), Spot: true}, 0)
		if err != nil || reply.GetIntact() {
			return true
		}
	}
	return false
}

// spotCheck reports whether this server has blob d and finds no damage within the limits for spot checks.
func (l *localBlobs) spotCheck(ctx context.Context, d oci.Digest) bool {
	if _, err := l.store.Stat(d); err != nil {
		return false
	}
	isRecent := l.spotChecked.Has(d) || l.store.VerifiedWithin(d, spotCheckInterval)
	if isRecent || l.spotChecks.Tokens() <= 0 {
		return l.mayHaveFile(d)
	}

	ctx, cancel := context.WithTimeout(ctx, spotCheckTimeout)
	defer cancel()
	charge := func(bytes int64) { l.spotChecks.ReserveN(time.Now(), int(bytes)) } // may leave a debt
	err := l.store.UnlessDiskHangs(func() error { return l.store.VerifyMetered(ctx, d, charge) })
	if errors.Is(err, oci.ErrNotFound) {
		return false
	}

	l.spotChecked.Add(d) // even after a timeout, because the next check would read the same pieces
	return true
}

// mayHaveFile reports whether the file of blob d can be opened, without reading it. It returns true if in doubt.
func (l *localBlobs) mayHaveFile(d oci.Digest) bool {
	err := l.store.UnlessDiskHangs(func() error {
		blob, err := l.store.Open(d)
		if err != nil {
			return err
		}
		return blob.Close()
	})
	return !errors.Is(err, oci.ErrNotFound)
}

// Verify checks this server's copy of a blob.
func (s *service) Verify(ctx context.Context, q *replicaspb.VerifyRequest) (*replicaspb.VerifyReply, error) {
	d, err := oci.ParseDigest(q.GetDigest())
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}

	reply := &replicaspb.VerifyReply{}
	if q.GetSpot() {
		reply.Intact = s.r.local.spotCheck(ctx, d)
	} else {
		reply.Intact = s.r.local.store.Verify(ctx, d) == nil
	}
	reply.Unreadable = s.r.mayRecover(d)
	return reply, nil
}

// verify asks a server to check its copy of a blob, and allows it the time to read size bytes.
func (p *peers) verify(
	ctx context.Context, on member.Member, q *replicaspb.VerifyRequest, size int64,
) (reply *replicaspb.VerifyReply, _ error) {
	err := p.do(ctx, on, func(ctx context.Context, c call) error {
		return c.within(stallTimeout+time.Duration(size/minVerifyRate)*time.Second, func() (err error) {
			reply, err = c.Verify(ctx, q)
			return err
		})
	})
	return reply, err
}

// verifyReplica returns oci.ErrNotFound unless a server's replica of d, which has the given size, is intact.
func (p *peers) verifyReplica(ctx context.Context, on member.Member, d oci.Digest, size int64) error {
	reply, err := p.verify(ctx, on, &replicaspb.VerifyRequest{Digest: d.String()}, size)
	if isFromPreviousRelease(err) {
		return nil
	}
	if err == nil && !reply.GetIntact() {
		return oci.ErrNotFound
	}
	return err
}

// verifyAny asks the servers in turn to verify their replicas of d, until one is intact. It returns the errors that
// occurred until then, with oci.ErrNotFound for a damaged replica. It skips servers that cannot verify on request.
func (r *Replicator) verifyAny(ctx context.Context, d oci.Digest, servers []*server) error {
	info, _ := r.local.store.Stat(d) // the size only extends the timeout

	var errs []error
	for _, s := range servers {
		reply, err := r.peers.verify(ctx, s.Member, &replicaspb.VerifyRequest{Digest: d.String()}, info.Size)
		if reply.GetIntact() {
			break
		}
		if !isFromPreviousRelease(err) {
			errs = append(errs, cmp.Or(err, oci.ErrNotFound))
		}
	}
	return errors.Join(errs...)
}

// isFromPreviousRelease reports whether err comes from a server that cannot verify its replicas on request.
func isFromPreviousRelease(err error) bool { return status.Code(err) == codes.Unimplemented }
