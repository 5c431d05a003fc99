package replicas

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	replicaspb "github.com/pullonce/pullonce/proto/replicas"
)

// maxOffers limits how many results of Offer a server remembers.
const maxOffers = 65_536

// pushes tracks the blobs on which this server's pushes depend, although no manifest references them yet.
type pushes struct {
	offers *lru.Cache[offer, int] // the number of offers that no manifest has accepted

	mu       sync.Mutex
	unlinked map[oci.Digest]int // the number of writers between BeginWrite and its end
}

type offer struct {
	repository string
	digest     oci.Digest
}

func newPushes(grace time.Duration) *pushes {
	return &pushes{offers: lru.New[offer, int](maxOffers, max(grace, time.Second)), unlinked: map[oci.Digest]int{}}
}

// BeginWrite protects d from Remove on all servers. Call end once the catalog lists d, or the write has failed.
func (r *Replicator) BeginWrite(d oci.Digest) (end func()) {
	r.pushes.countWriter(d, 1)
	return func() { r.pushes.countWriter(d, -1) }
}

func (p *pushes) countWriter(d oci.Digest, by int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.unlinked[d] += by; p.unlinked[d] == 0 {
		delete(p.unlinked, d)
	}
}

// Offer records that a client has been told that the repository has blob d, so that its manifest may rely on the blob.
// The offer lasts for Config.Grace, or until Accept is called.
func (r *Replicator) Offer(repository string, d oci.Digest) {
	r.pushes.offers.Update(offer{repository, d}, func(open int, _ bool) int { return open + 1 })
}

// Accept ends one offer for each of the blobs, because a manifest now references them.
func (r *Replicator) Accept(repository string, blobs []oci.Digest) {
	for _, d := range blobs {
		r.pushes.offers.Update(offer{repository, d}, func(open int, _ bool) int { return max(0, open-1) })
	}
}

// Offered returns the blobs for which a live server has an open offer in the repository.
func (r *Replicator) Offered(ctx context.Context, repository string, blobs []oci.Digest) map[oci.Digest]bool {
	offered, _ := r.pending(ctx, repository, blobs) // if a server has failed, its clients must push again anyway
	return offered
}

// pending returns the combined results of pushes.pending on all live servers. If some of them fail, it also returns an
// error.
func (r *Replicator) pending(
	ctx context.Context, repository string, digests []oci.Digest,
) (map[oci.Digest]bool, error) {
	q := &replicaspb.PendingRequest{Repository: repository, Digests: oci.Strings(digests)}
	others := filter(r.roster.servers(), (*server).isLiveOther)
	replies := make([]*replicaspb.PendingReply, len(others))
	errs := make([]error, len(others))
	var calls sync.WaitGroup
	for i, s := range others {
		calls.Go(func() {
			errs[i] = r.peers.do(ctx, s.Member, func(ctx context.Context, c call) error {
				return c.within(listTimeout, func() (err error) {
					replies[i], err = c.Pending(ctx, q)
					return err
				})
			})
		})
	}
	calls.Wait()

	found := map[oci.Digest]bool{}
	for _, reply := range append(replies, r.pushes.pending(repository, digests)) {
		for i, isPending := range reply.GetPending() {
			if isPending && i < len(digests) {
				found[digests[i]] = true
			}
		}
	}
	return found, errors.Join(errs...)
}

// pending reports which of the blobs have an open offer in the repository or, if that is "", are being written.
func (p *pushes) pending(repository string, digests []oci.Digest) *replicaspb.PendingReply {
	p.mu.Lock()
	defer p.mu.Unlock()

	reply := &replicaspb.PendingReply{}
	for _, d := range digests {
		open := p.unlinked[d]
		if repository != "" {
			open, _ = p.offers.Get(offer{repository, d})
		}
		reply.Pending = append(reply.Pending, open > 0)
	}
	return reply
}

// Pending reports on which of the given blobs this server's pushes depend.
func (s *service) Pending(_ context.Context, q *replicaspb.PendingRequest) (*replicaspb.PendingReply, error) {
	digests, err := parseDigests(q.GetDigests())
	if err != nil {
		return nil, err
	}
	return s.r.pushes.pending(q.GetRepository(), digests), nil
}
