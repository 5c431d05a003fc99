package replicas

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	replicaspb "github.com/pullonce/pullonce/proto/replicas"
)

const (
	// maxForwarded limits the number of uploads forwarded concurrently. Additional uploads are replicated once they are
	// complete.
	maxForwarded = 8
	// clientIdleTimeout is how long to wait for more client data while forwarding an upload.
	clientIdleTimeout = time.Minute
	// maxReceiptAge is how long a server's confirmation of a forwarded blob counts as a confirmed replica.
	maxReceiptAge = time.Second
)

// Forward starts streaming an incoming upload to the other servers, so that Replicate completes sooner. It returns
// immediately, and canceling ctx does not stop the transfer.
//
// Forward does nothing if more than Config.Copies servers accept pushes. In that case, the choice of servers depends on
// the digest, which is not yet known.
func (r *Replicator) Forward(ctx context.Context, upload string) {
	usable := filter(r.roster.servers(), (*server).takesPushes)
	if len(usable) > r.cfg.Copies {
		return
	}

	others := filter(usable, func(s *server) bool { return !s.isSelf })
	r.uploads.start(ctx, upload, others, func(ctx context.Context, to *server) {
		if err := r.forwardTo(ctx, to, upload); err != nil {
			r.log.Debug("cannot forward an upload", slog.String("peer", to.ID), slog.Any("error", err))
		}
	})
}

// forwardTo streams an in-progress upload to a server and waits until the server has stored it. It records the
// server's confirmation as a receipt.
func (r *Replicator) forwardTo(ctx context.Context, to *server, upload string) error {
	f, err := r.local.store.FollowUpload(upload)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()

	source := &uploadSource{Follower: f}
	head := &replicaspb.Part_Head{Size: -1, Algorithm: f.Algorithm()}
	if err := r.peers.store(ctx, to.Member, head, source); err != nil {
		return err
	}

	r.uploads.stored.Set(forwardedTo{upload, to.ID}, receipt{digest: source.digest, at: time.Now()})
	return nil
}

// A receipt records that a server has a forwarded blob on disk, and has marked it as hosted and recently used.
type receipt struct {
	digest oci.Digest
	at     time.Time
}

// confirms reports whether the server need not be asked for blob d. If a commit has failed, the client may retry it
// much later, or append more data first.
func (c receipt) confirms(d oci.Digest) bool {
	return c.digest == d && time.Since(c.at) < maxReceiptAge
}

// An uploadSource reads an upload while its client is sending it.
type uploadSource struct {
	*blobstore.Follower
	digest oci.Digest // the digest that was sent, which the upload may no longer have
}

// Digest implements source.
func (s *uploadSource) Digest() oci.Digest {
	s.digest = s.Follower.Digest()
	return s.digest
}

// Read implements source.
func (s *uploadSource) Read(ctx context.Context, buf []byte) (int, error) {
	ctx, cancel := context.WithTimeout(ctx, clientIdleTimeout)
	defer cancel()
	return s.Follower.Read(ctx, buf)
}

// forwardedUploads tracks the uploads being streamed to other servers.
type forwardedUploads struct {
	running sync.WaitGroup
	stored  *lru.Cache[forwardedTo, receipt] // recent transfers that succeeded

	mu     sync.Mutex
	closed bool
	byID   map[string]*forwardedUpload
}

type forwardedTo struct{ upload, server string }

func newForwardedUploads() *forwardedUploads {
	return &forwardedUploads{
		stored: lru.New[forwardedTo, receipt](1024, time.Minute),
		byID:   make(map[string]*forwardedUpload),
	}
}

type forwardedUpload struct {
	cancel context.CancelFunc
	done   map[string]chan struct{} // by server ID; closed when the transfer succeeds or fails
}

// start calls send in a new goroutine for each server. It does nothing if maxForwarded uploads are already being
// forwarded.
func (u *forwardedUploads) start(
	ctx context.Context, id string, servers []*server, send func(context.Context, *server),
) {
	u.mu.Lock()
	defer u.mu.Unlock()

	if u.closed || len(u.byID) >= maxForwarded {
		return
	}

	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	upload := &forwardedUpload{cancel: cancel, done: make(map[string]chan struct{})}
	u.byID[id] = upload

	var transfers sync.WaitGroup
	for _, s := range servers {
		done := make(chan struct{})
		upload.done[s.ID] = done
		transfers.Go(func() {
			defer close(done)
			send(ctx, s)
		})
	}

	u.running.Go(func() {
		transfers.Wait()
		cancel()

		u.mu.Lock()
		defer u.mu.Unlock()
		delete(u.byID, id)
	})
}

// wait blocks until the given upload is no longer being forwarded to the given server, or ctx is done. It reports
// whether the server has just stored the upload, and if so returns its receipt.
func (u *forwardedUploads) wait(ctx context.Context, id, server string) (_ receipt, isStored bool) {
	u.mu.Lock()
	upload := u.byID[id]
	u.mu.Unlock()
	if upload != nil && upload.done[server] != nil {
		select {
		case <-upload.done[server]:
		case <-ctx.Done():
		}
	}

	return u.stored.Get(forwardedTo{id, server})
}

// close cancels all transfers and waits for them to exit. Subsequent calls to start do nothing.
func (u *forwardedUploads) close() {
	u.mu.Lock()
	u.closed = true
	for _, upload := range u.byID {
		upload.cancel()
	}
	u.mu.Unlock()
	u.running.Wait()
}
