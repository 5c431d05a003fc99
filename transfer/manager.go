package transfer

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/semaphore"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/pulls"
	"github.com/pullonce/pullonce/internal/support/chans"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/ingest"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A Manager downloads blobs for a node and serves them to its peers. It is safe for concurrent use.
type Manager struct {
	transferpb.UnimplementedTransferServer
	*resources

	setImpaired       func(bool)
	registrations     atomic.Int64        // number of active Register calls
	passThroughBudget *semaphore.Weighted // limits the bytes buffered for pass-through
	started           chan struct{}       // signalled when a swarm starts
	running           chan struct{}       // closed when Run has begun

	mu     sync.Mutex
	ctx    context.Context           //nolint:containedctx // of Run: swarms outlive the requests that started them
	latest map[oci.Digest]*blobSwarm // newest swarm per blob, kept until its files are closed
}

// New returns a Manager, which does nothing until Run is called.
func New(cfg Config, deps Deps, log *slog.Logger) (*Manager, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}

	r := newResources(cfg, deps, log)
	return &Manager{
		resources:         r,
		setImpaired:       deps.SetImpaired,
		passThroughBudget: semaphore.NewWeighted(cfg.Budget),
		started:           make(chan struct{}, 1),
		running:           make(chan struct{}),
		latest:            make(map[oci.Digest]*blobSwarm),
	}, nil
}

// ErrStopped means that the node is not running. A client should use another source.
var ErrStopped = oci.FarmError("this node is stopping")

// Run serves Get and peer RPCs until ctx is done. It waits for background work to finish and returns ctx.Err().
func (mgr *Manager) Run(ctx context.Context) error {
	mgr.mu.Lock()
	mgr.ctx = ctx
	mgr.mu.Unlock()
	close(mgr.running)

	mgr.supervise(ctx)

	mgr.mu.Lock()
	mgr.ctx = nil
	mgr.mu.Unlock()
	mgr.group.Wait()
	return ctx.Err()
}

// Started returns a channel that is closed when Run has begun. Do not call Get before that.
func (mgr *Manager) Started() <-chan struct{} { return mgr.running }

// closeUnused closes connections to nodes that are not farm members. Connections in use by a swarm stay open, because a
// new node may register before it appears in gossip.
func (mgr *Manager) closeUnused() {
	used := make(map[string]bool)
	for _, m := range mgr.members.Others() {
		used[m.PeerAddr] = true
	}
	for _, m := range mgr.members.View().Members() {
		if m, ok := mgr.members.Lookup(m.ID); ok {
			used[m.PeerAddr] = true
		}
	}

	for _, s := range mgr.swarms() {
		if x := s.local.current(); x != nil {
			x.AddAddresses(used)
		}
	}

	mgr.peers.CloseUnused(func(address string) bool { return used[address] })
}

// A BlobRequest describes a request for a blob.
type BlobRequest struct {
	Repository oci.Repository
	Digest     oci.Digest
	Size       int64 // size in bytes from the manifest; 0 if unknown
	Prefetch   bool  // prefetch; yields to blobs that clients are waiting for
	// Anonymous indicates that the client has no credentials. The download is then limited to content that any client
	// may access.
	Anonymous bool
	// LikelyPrivate indicates that the requesting node has seen the blob only in private manifests. It changes the
	// order in which credentials are tried, and grants no access.
	LikelyPrivate bool
	// ListedIn is a public manifest that lists the blob, or zero if the requesting node knows none. A server that can
	// verify this claim downloads the blob with an old anonymous token.
	ListedIn oci.Digest

	serveOnly bool   // serve existing pieces to peers without fetching
	node      string // requesting peer; "" for a local client
	token     string // pull token sent by the peer
}

func (w BlobRequest) access() ingest.Access {
	return ingest.Access{
		Repository:    w.Repository,
		Node:          w.node,
		Token:         w.token,
		Anonymous:     w.Anonymous,
		LikelyPrivate: w.LikelyPrivate,
		ListedIn:      w.ListedIn,
	}
}

// passesThrough reports whether a blob that the disk rejects may be streamed without being stored. Prefetches and
// requests from peers do not qualify.
func (w BlobRequest) passesThrough() bool { return !w.Prefetch && w.node == "" }

// Get starts or joins the fetch of a blob and returns a Handle for reading it. It does not block. The caller must close
// the Handle; the fetch continues for timing.Linger after the last Handle is closed.
//
// Get returns ErrStopped if the Manager is not running, and blobstore.ErrNotStored for a prefetch
// (BlobRequest.Prefetch) if the disk is persistently hung or has recently rejected the blob.
func (mgr *Manager) Get(w BlobRequest) (*Handle, error) {
	s, err := mgr.swarm(w)
	if errors.Is(err, blobstore.ErrNotStored) && w.passesThrough() {
		return &Handle{manager: mgr, want: w, through: newPassThrough(mgr, w)}, nil
	}
	if err != nil {
		return nil, err
	}
	return &Handle{manager: mgr, want: w, swarm: s, wasWhole: s.local.isWhole()}, nil
}

// swarm adds the caller as a user of the blob's swarm and returns the swarm. It starts a new swarm if necessary. The
// caller must call demand.release when done.
func (mgr *Manager) swarm(w BlobRequest) (s *blobSwarm, err error) {
	mgr.mu.Lock()
	defer mgr.mu.Unlock()
	s = mgr.latest[w.Digest]
	if s == nil || s.life.isStopped() || !s.demand.add(w) {
		if s, err = mgr.startSwarm(w); err != nil {
			return nil, err
		}
	}

	if !w.Prefetch && !w.serveOnly {
		s.demand.markWanted()
	}
	return s, nil
}

// startSwarm starts a swarm with w as its first user. The caller holds mu.
func (mgr *Manager) startSwarm(w BlobRequest) (*blobSwarm, error) {
	if mgr.ctx == nil || mgr.ctx.Err() != nil {
		return nil, fmt.Errorf("get %s: %w", w.Digest, ErrStopped)
	}
	if err := mgr.checkStorable(w.Digest); err != nil {
		return nil, err
	}

	var previous <-chan struct{}
	if last := mgr.latest[w.Digest]; last != nil {
		previous = last.closed
	}

	s := newBlobSwarm(mgr.ctx, mgr.resources, w.Digest)
	s.demand.add(w)
	mgr.latest[w.Digest] = s

	mgr.group.Go(func() {
		s.run(previous)

		mgr.mu.Lock()
		defer mgr.mu.Unlock()
		if mgr.latest[w.Digest] == s {
			delete(mgr.latest, w.Digest)
		}
	})

	chans.Notify(mgr.started)
	return s, nil
}

// checkStorable returns blobstore.ErrNotStored if the disk is persistently hung or has recently rejected the blob.
func (mgr *Manager) checkStorable(d oci.Digest) error {
	if mgr.store.IsPersistentlyHung() {
		return errDiskHung
	}
	if _, err := mgr.store.Stat(d); err != nil && mgr.unstorable.Has(d) {
		return fmt.Errorf("blob %s: %w", d, blobstore.ErrNotStored)
	}
	return nil
}

func (mgr *Manager) find(d oci.Digest) *blobSwarm {
	mgr.mu.Lock()
	defer mgr.mu.Unlock()
	if s := mgr.latest[d]; s != nil && !s.life.isStopped() {
		return s
	}
	return nil
}

func (mgr *Manager) swarms() []*blobSwarm {
	mgr.mu.Lock()
	defer mgr.mu.Unlock()
	return slices.Collect(maps.Values(mgr.latest))
}

// enter registers work that Run must wait for before returning. The caller must call done when the work finishes. enter
// returns ErrStopped if the manager is not running.
func (mgr *Manager) enter() (done func(), err error) {
	mgr.mu.Lock()
	defer mgr.mu.Unlock()
	if mgr.ctx == nil || mgr.ctx.Err() != nil {
		return nil, ErrStopped
	}
	mgr.group.Add(1)
	return mgr.group.Done, nil
}

// inBackground runs work in a goroutine so that a hung disk cannot block the caller. If the manager has stopped, work
// runs synchronously.
func (mgr *Manager) inBackground(work func()) {
	done, err := mgr.enter()
	if err != nil {
		work()
		return
	}
	go func() {
		defer done()
		work()
	}()
}

// Corrupted notifies the manager that the store deleted corrupt piece i, or the entire blob if i is -1. If the blob is
// still downloading, the piece is fetched again. If the blob was complete or has been deleted, its swarm stops. The
// blob's owner is always notified.
func (mgr *Manager) Corrupted(d oci.Digest, i int) {
	mgr.tracker.BlobChanged(d)

	s := mgr.find(d)
	if s == nil {
		return
	}

	// The next swarm will reload the blob's state from the store.
	if s.local.content.IsWhole() || i < 0 {
		s.life.stop(errAborted)
		return
	}
	if s.local.isWhole() {
		s.life.stop(errPieceLost)
		return
	}

	if x := s.local.current(); x != nil {
		x.Drop(i)
	}
}

// Deleted notifies the manager that an operator deleted a blob. It stops any swarm that is still seeding the blob, and
// notifies the blob's owner.
func (mgr *Manager) Deleted(d oci.Digest) {
	if s := mgr.find(d); s != nil && s.local.isWhole() {
		s.life.stop(errAborted)
	}
	mgr.tracker.BlobChanged(d)
}

// Holding returns the piece list and available pieces of a blob that this node is fetching or serving. ok is false if
// the blob has no swarm or no piece list yet.
func (mgr *Manager) Holding(d oci.Digest) (_ tracker.Holding, ok bool) {
	s := mgr.find(d)
	if s == nil {
		return tracker.Holding{}, false
	}
	x := s.local.current()
	if x == nil {
		return tracker.Holding{}, false
	}
	return tracker.Holding{List: x.List, Have: x.Pieces(), Restored: s.local.isUnconfirmed()}, true
}

// IsReceiving reports whether this node is downloading the blob.
func (mgr *Manager) IsReceiving(d oci.Digest) bool {
	s := mgr.find(d)
	return s != nil && !s.local.isWhole() && s.demand.isStarted()
}

// Unfinished returns the digests of the incomplete blobs that have a swarm on this node.
func (mgr *Manager) Unfinished() []oci.Digest {
	var out []oci.Digest
	for _, s := range mgr.swarms() {
		if !s.local.isWhole() {
			out = append(out, s.digest)
		}
	}
	return out
}

// Origin returns the source of this node's last fetch of d, or the zero Origin if no fetch is recorded.
func (mgr *Manager) Origin(d oci.Digest) pulls.Origin { return mgr.traffic.Origins.Of(d) }

// BytesBySender returns the bytes received from each sender in the last fetch of d. See traffic.Origins.BytesBySender.
func (mgr *Manager) BytesBySender(d oci.Digest) map[string]int64 {
	return mgr.traffic.Origins.BytesBySender(d)
}

// Idle reports whether this node has no download or upload in flight.
func (mgr *Manager) Idle() bool {
	return !mgr.exchanges.IsSending() && len(mgr.Unfinished()) == 0
}
