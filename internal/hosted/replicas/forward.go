package replicas

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

// keepForwarded is how long the result of a forwarded upload waits for the Replicate that uses it.
const keepForwarded = time.Minute

// errCancelled ends the forwarding of an upload that was cancelled.
var errCancelled = errors.New("upload was cancelled")

// uploadStreams are the uploads that are forwarded to other nodes while their clients send them.
type uploadStreams struct {
	limit   int
	running sync.WaitGroup

	mu       sync.Mutex
	closed   bool
	byUpload map[string]*uploadStream
	byDigest map[oci.Digest]*uploadStream // after the upload was committed
}

// An uploadStream is one upload that is forwarded to some nodes.
type uploadStream struct {
	id       string
	cancel   context.CancelCauseFunc
	nodes    map[string]*forwarding // by node ID; never changed
	released chan struct{}          // closed when nobody needs the results any more
	release  func()                 // closes released; may be called more than once
}

// A forwarding is an upload on its way to one node.
type forwarding struct {
	done   chan struct{}
	status copiespb.StoreReply_Status // valid after done
	err    error                      // valid after done
}

func newUploadStreams(limit int) *uploadStreams {
	return &uploadStreams{limit: limit, byUpload: make(map[string]*uploadStream), byDigest: make(map[oci.Digest]*uploadStream)}
}

// add registers an upload that will be forwarded to the given nodes. cancel is called when the forwarding must stop.
// add returns nil when the upload is registered already, when u.limit uploads are, or after close. The caller must call
// remove and then u.running.Done.
func (u *uploadStreams) add(id string, to []member.Member, cancel context.CancelCauseFunc) *uploadStream {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.closed || u.byUpload[id] != nil || len(u.byUpload) >= u.limit {
		return nil
	}
	released := make(chan struct{})
	s := &uploadStream{
		id: id, cancel: cancel, nodes: make(map[string]*forwarding),
		released: released, release: sync.OnceFunc(func() { close(released) }),
	}
	for _, node := range to {
		s.nodes[node.ID] = &forwarding{done: make(chan struct{})}
	}
	u.byUpload[id] = s
	u.running.Add(1)
	return s
}

// remove deletes an upload from both maps, so that wait no longer finds it. It does not stop the forwarding.
func (u *uploadStreams) remove(s *uploadStream) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.byUpload[s.id] == s {
		delete(u.byUpload, s.id)
	}
	for d, other := range u.byDigest {
		if other == s {
			delete(u.byDigest, d)
		}
	}
}

// committed files a forwarded upload under the digest d of its blob, where wait looks for it. It replaces an older
// upload of the same blob. It does nothing when the upload is not being forwarded.
func (u *uploadStreams) committed(id string, d oci.Digest) {
	u.mu.Lock()
	defer u.mu.Unlock()
	s := u.byUpload[id]
	if s == nil {
		return
	}
	delete(u.byUpload, id)
	if old := u.byDigest[d]; old != nil {
		old.release()
	}
	u.byDigest[d] = s
}

// wait reports whether a node already has blob d because the upload was forwarded to it. It blocks until the forwarding
// to that node has ended. It returns false and no error when d was not forwarded to the node or the forwarding failed.
// The error is only the cause of ctx.
func (u *uploadStreams) wait(ctx context.Context, d oci.Digest, node string) (bool, error) {
	u.mu.Lock()
	s := u.byDigest[d]
	u.mu.Unlock()
	if s == nil || s.nodes[node] == nil {
		return false, nil
	}
	f := s.nodes[node]
	select {
	case <-f.done:
		has := f.status == copiespb.StoreReply_STATUS_STORED || f.status == copiespb.StoreReply_STATUS_PRESENT
		return f.err == nil && has, nil
	case <-ctx.Done():
		return false, fmt.Errorf("wait for %s on %s: %w", d, node, context.Cause(ctx))
	}
}

// release says that nobody needs the results for blob d any more. It does nothing when d was not forwarded.
func (u *uploadStreams) release(d oci.Digest) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if s := u.byDigest[d]; s != nil {
		s.release()
	}
}

// cancel ends the forwarding of an upload. It does nothing when the upload is not being forwarded, or was committed.
func (u *uploadStreams) cancel(id string) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if s := u.byUpload[id]; s != nil {
		s.cancel(errCancelled)
	}
}

// total returns the number of uploads that are forwarded now or whose results are still needed.
func (u *uploadStreams) total() int {
	u.mu.Lock()
	defer u.mu.Unlock()
	return len(u.byUpload) + len(u.byDigest)
}

// close cancels the forwarding of all uploads and blocks until it has ended. Afterwards add returns nil.
func (u *uploadStreams) close() {
	u.mu.Lock()
	u.closed = true
	for _, s := range u.byUpload {
		s.cancel(errCancelled)
	}
	for _, s := range u.byDigest {
		s.cancel(errCancelled)
	}
	u.mu.Unlock()
	u.running.Wait()
}

// StreamUpload starts to forward an upload to all other nodes that are not slow, while its client is still sending.
// Replicate then has little left to do. StreamUpload returns at once, and the forwarding goes on after ctx ends.
//
// It does nothing when the farm has more nodes than Config.Copies: the replica nodes then depend on the digest, which is
// not known yet. It also does nothing when there is no such other node, or when too many uploads are forwarded already.
func (r *Replicator) StreamUpload(ctx context.Context, id string) {
	others := r.farm.Others()
	if len(others)+1 > r.cfg.Copies {
		return
	}
	if others, _ = r.peers.slow.split(others); len(others) == 0 {
		return
	}
	ctx, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	s := r.uploads.add(id, others, cancel)
	if s == nil {
		cancel(nil)
		return
	}
	go func() {
		defer r.uploads.running.Done()
		defer cancel(nil)
		defer r.uploads.remove(s)
		r.forwardTo(ctx, s, others)
		select {
		case <-s.released:
		case <-ctx.Done():
		case <-time.After(keepForwarded):
		}
	}()
}

// forwardTo sends an upload to the given nodes at the same time and blocks until every transfer has ended. The result
// for each node is stored in s.nodes. Failures are only logged.
func (r *Replicator) forwardTo(ctx context.Context, s *uploadStream, nodes []member.Member) {
	var sendings sync.WaitGroup
	for _, node := range nodes {
		sendings.Go(func() {
			f := s.nodes[node.ID]
			defer close(f.done)
			f.status, f.err = r.peers.forward(ctx, node, s.id)
			r.log.LogAttrs(ctx, slog.LevelDebug, "upload forwarded", slog.String("upload", s.id), slog.String("peer", node.ID),
				slog.String("status", f.status.String()), slog.Any("error", f.err))
		})
	}
	sendings.Wait()
}

// UploadCommitted records that an upload has turned into blob d. Replicate then uses what StreamUpload has sent.
func (r *Replicator) UploadCommitted(id string, d oci.Digest) {
	r.local.markUsed(d)
	r.uploads.committed(id, d)
}

// UploadCancelled ends the forwarding of an upload, because the client has cancelled it.
func (r *Replicator) UploadCancelled(id string) { r.uploads.cancel(id) }
