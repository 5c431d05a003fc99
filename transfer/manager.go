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
	"github.com/pullonce/pullonce/internal/chans"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/lru"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/recent"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/piece"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A Manager moves blobs to and from one node. It is safe for concurrent use.
type Manager struct {
	transferpb.UnimplementedTransferServer
	*resources

	tracker     *tracker.Tracker
	upstream    Upstream
	connections func(oci.Repository) int
	hosted      func(oci.Repository) bool
	credentials tracker.Credentials
	setImpaired func(bool)

	health     *health
	blocklist  *blocklist
	unstorable *recent.Set[oci.Digest]       // blobs that the disk has recently rejected
	passing    *semaphore.Weighted           // limits the bytes of pieces that are passed through
	measured   *lru.Cache[oci.Digest, int64] // sizes that the digest has proven, of blobs whose size was in doubt
	queue      *readQueue
	feeds      atomic.Int64 // blobs that are being read from the upstream
	blobLimit  *tracker.FallbackLimit
	passLimit  *tracker.FallbackLimit
	started    chan struct{} // has a value when a swarm has started
	running    chan struct{} // closed when Run has begun

	mu     sync.Mutex
	ctx    context.Context //nolint:containedctx // of Run: swarms outlive the requests that started them
	active map[oci.Digest]*blobSwarm
	// Ended swarms whose files are still open; the next swarm of the blob waits for them.
	closing map[oci.Digest]*blobSwarm
}

// New returns a Manager, which does nothing until Run is called.
func New(cfg Config, parts Parts, log *slog.Logger) (*Manager, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	return &Manager{
		resources: newResources(cfg, parts, log), tracker: parts.Tracker, upstream: parts.Upstream,
		connections: parts.Connections, hosted: parts.Hosted, credentials: parts.Credentials,
		setImpaired: parts.SetImpaired,
		health:      &health{store: parts.Store, log: log, changed: make(chan struct{}, 1)},
		started:     make(chan struct{}, 1),
		unstorable:  recent.NewSet[oci.Digest](timing.Remember), passing: semaphore.NewWeighted(cfg.Budget),
		blocklist: newBlocklist(), measured: lru.New[oci.Digest, int64](maxMeasured, timing.Distrust),
		queue:     newReadQueue(cfg.Budget),
		blobLimit: tracker.NewFallbackLimit(), passLimit: tracker.NewFallbackLimit(),
		running: make(chan struct{}), active: make(map[oci.Digest]*blobSwarm), closing: make(map[oci.Digest]*blobSwarm),
	}, nil
}

// ErrStopped means that the node is not running. A client should use another source.
var ErrStopped = oci.FarmError("this node is stopping")

// Run serves Get and the calls of other nodes until ctx is done. It returns ctx's error after all background work has
// ended.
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

// closeUnused closes the connections to nodes that are neither members nor part of a swarm. A node may register before
// gossip has announced it.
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
		if x := s.current(); x != nil {
			x.addAddresses(used)
		}
	}
	mgr.peers.CloseUnused(func(address string) bool { return used[address] })
}

// A Want says which blob a client wants.
type Want struct {
	Repository oci.Repository
	Digest     oci.Digest
	Size       int64 // bytes, as a manifest says; 0 when not known
	Ahead      bool  // no client waits for the blob yet: blobs that clients wait for are read first

	serveOnly bool   // the blob is not fetched, only served to other nodes
	node      string // the other node that wants the blob; "" for a client of this node
	token     string // that it has sent
}

// access returns the repository and token with which the blob is read from the upstream.
func (w Want) access() UpstreamAccess {
	return UpstreamAccess{Repository: w.Repository, Node: w.node, Token: w.token}
}

// passesThrough reports whether the blob is passed through when the disk cannot store it. Other nodes fail over to the
// successor instead.
func (w Want) passesThrough() bool { return !w.Ahead && w.node == "" }

// Get starts to fetch a blob, or joins the fetch that is running, and returns a Handle to read it. It does not block.
// The caller closes the Handle; the fetch continues for a while after the last one was closed. The error is ErrStopped
// outside of Run, and blobstore.ErrNotStored for a prefetch (Want.Ahead) of a blob that the disk has just rejected.
func (mgr *Manager) Get(w Want) (*Handle, error) {
	s, err := mgr.swarm(w)
	if errors.Is(err, blobstore.ErrNotStored) && w.passesThrough() {
		return &Handle{manager: mgr, want: w, through: newPassThrough(mgr, w)}, nil
	}
	if err != nil {
		return nil, err
	}
	return &Handle{manager: mgr, want: w, swarm: s}, nil
}

// swarm returns the swarm of a blob, and starts it if there is none. It also starts a new one when the upstream has
// refused all clients of the old one. The caller counts as a user until it calls addUser(-1).
func (mgr *Manager) swarm(w Want) (*blobSwarm, error) {
	mgr.mu.Lock()
	defer mgr.mu.Unlock()
	s := mgr.active[w.Digest]
	if s != nil && !s.want(w) {
		delete(mgr.active, w.Digest)
		mgr.closing[w.Digest] = s
		s = nil
	}
	if s == nil {
		if mgr.ctx == nil || mgr.ctx.Err() != nil {
			return nil, fmt.Errorf("get %s: %w", w.Digest, ErrStopped)
		}
		if err := mgr.checkStorable(w.Digest); err != nil {
			return nil, err
		}
		s = newBlobSwarm(mgr.ctx, mgr, w.Digest)
		s.want(w)
		s.previous = mgr.closing[w.Digest]
		mgr.active[w.Digest] = s
		mgr.group.Go(s.run)
		chans.Notify(mgr.started)
	}
	s.addUser(+1)
	if !w.Ahead && !w.serveOnly {
		s.markWanted()
	}
	return s, nil
}

// checkStorable returns blobstore.ErrNotStored when the disk hangs or has just refused the blob.
func (mgr *Manager) checkStorable(d oci.Digest) error {
	if mgr.store.Hangs() {
		return errDiskHangs
	}
	if _, err := mgr.store.Stat(d); err != nil && mgr.unstorable.Has(d) {
		return fmt.Errorf("blob %s: %w", d, blobstore.ErrNotStored)
	}
	return nil
}

// find returns the swarm of a blob, or nil.
func (mgr *Manager) find(d oci.Digest) *blobSwarm {
	mgr.mu.Lock()
	defer mgr.mu.Unlock()
	if s := mgr.active[d]; s != nil && s.ctx.Err() == nil {
		return s
	}
	return nil
}

// swarms returns all swarms.
func (mgr *Manager) swarms() []*blobSwarm {
	mgr.mu.Lock()
	defer mgr.mu.Unlock()
	return slices.Collect(maps.Values(mgr.active))
}

// retire removes a swarm from the table, so that the next client gets a new one, and reports whether it did. If
// condition is not nil, it must return true; it runs under the lock, so no client can join meanwhile.
func (mgr *Manager) retire(s *blobSwarm, condition func() bool) bool {
	mgr.mu.Lock()
	defer mgr.mu.Unlock()
	if condition != nil && !condition() {
		return false
	}
	if mgr.active[s.digest] == s {
		delete(mgr.active, s.digest)
		mgr.closing[s.digest] = s
	}
	return true
}

// release lets the next swarm of a blob open its files, now that s has closed them.
func (mgr *Manager) release(s *blobSwarm) {
	mgr.mu.Lock()
	defer mgr.mu.Unlock()
	if mgr.closing[s.digest] == s {
		delete(mgr.closing, s.digest)
	}
	close(s.closed)
}

// enter registers background work that outlives its request. The work must use the context life, which ends with Run,
// and call done when it finishes, because Run waits for it.
func (mgr *Manager) enter() (life context.Context, done func(), err error) {
	mgr.mu.Lock()
	defer mgr.mu.Unlock()
	if mgr.ctx == nil || mgr.ctx.Err() != nil {
		return nil, nil, ErrStopped
	}
	mgr.group.Add(1)
	return mgr.ctx, mgr.group.Done, nil
}

// isHosted reports whether a repository belongs to the farm and has no upstream.
func (mgr *Manager) isHosted(repo oci.Repository) bool {
	return mgr.hosted != nil && repo != (oci.Repository{}) && mgr.hosted(repo)
}

// connectionsTo returns how many ranges of one blob of a repository may be read at once. 0 means that its upstream does
// not support ranges, and a negative result that its upstream is not configured.
func (mgr *Manager) connectionsTo(repo oci.Repository) int {
	if mgr.connections == nil {
		return mgr.cfg.UpstreamConnections
	}
	return mgr.connections(repo)
}

// pullToken returns the token with which another node can read a blob from the upstream for r, or "" when none is
// needed. An error means that only this node can read the repository. It may call the upstream's token service. On
// behalf of another node, it returns that node's token.
func (mgr *Manager) pullToken(ctx context.Context, r UpstreamAccess) (string, error) {
	if mgr.credentials == nil || r.Node != "" || mgr.isHosted(r.Repository) {
		return r.Token, nil
	}
	return mgr.credentials.PullToken(ctx, r.Repository)
}

// Corrupted tells the manager that the store has found a wrong piece on disk and deleted it, or the whole blob if i is
// -1. A swarm that serves the blob as a whole ends, and the next client gets a new one. Otherwise the swarm fetches
// piece i again. In every case the change is announced to the blob's owner.
func (mgr *Manager) Corrupted(d oci.Digest, i int) {
	mgr.tracker.BlobChanged(d)
	s := mgr.find(d)
	if s == nil {
		return
	}
	if _, data := s.content.get(); data.blob != nil || i < 0 {
		s.abort(errEnded) // the next swarm sees the store as it is now
		return
	}
	if x := s.current(); x != nil {
		x.drop(i)
	}
}

// Deleted tells the manager that an operator has deleted a blob. A swarm that still serves it from its open file ends.
// The change is announced to the blob's owner.
func (mgr *Manager) Deleted(d oci.Digest) {
	if s := mgr.find(d); s != nil && s.isWhole() {
		s.abort(errEnded)
	}
	mgr.tracker.BlobChanged(d)
}

// Pieces returns the piece list of a blob that this node fetches or serves now, and the pieces that it has. ok is false
// when it does neither, or has no piece list yet.
func (mgr *Manager) Pieces(d oci.Digest) (list *piece.List, have *piece.Bitmap, ok bool) {
	s := mgr.find(d)
	if s == nil {
		return nil, nil, false
	}
	x := s.current()
	if x == nil {
		return nil, nil, false
	}
	return x.list, x.pieces(), true
}

// IsReceiving reports whether this node downloads the blob now.
func (mgr *Manager) IsReceiving(d oci.Digest) bool {
	s := mgr.find(d)
	return s != nil && !s.isWhole() && !s.isServeOnly()
}

// Unfinished returns the blobs that have a swarm on this node and are not whole here.
func (mgr *Manager) Unfinished() []oci.Digest {
	var out []oci.Digest
	for _, s := range mgr.swarms() {
		if !s.isWhole() {
			out = append(out, s.digest)
		}
	}
	return out
}

// Slowness returns a warning for operators while this node counts as slow, and "" otherwise.
func (mgr *Manager) Slowness() string { return mgr.health.slowness() }

// Idle reports whether this node has no download or upload in flight.
func (mgr *Manager) Idle() bool {
	return mgr.sending.isIdle() && len(mgr.Unfinished()) == 0
}
