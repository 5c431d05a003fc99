package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/chans"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/progress"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A blobSwarm is this node's part in the swarm of one blob: it fetches the blob, serves it to other nodes, or both.
type blobSwarm struct {
	manager  *Manager
	digest   oci.Digest
	log      *slog.Logger
	ctx      context.Context //nolint:containedctx // ends with the swarm; failure says why
	cancel   context.CancelFunc
	content  *content
	route    route
	children children
	reading  readState
	crawl    crawlWatch         // only the supervisor uses it
	delays   chan tracker.Delay // from the supervisor to the search

	demanded    chan struct{} // closed when the blob must be fetched, and not only served
	firstWanted chan struct{} // closed when wanted is set
	listed      chan struct{} // closed when there is a piece list
	whole       chan struct{} // closed when every piece is here and checked
	stored      chan struct{} // closed when the whole blob is in the store, or the store has refused it
	closed      chan struct{} // closed when the blob's files are closed
	previous    *blobSwarm    // an earlier swarm of the blob, whose files may still be open; usually nil
	wanted      atomic.Bool   // a client, here or on another node, waits for the blob: it is not only fetched ahead

	mu       sync.Mutex       // innermost: no method of an exchange is called with it
	accesses []UpstreamAccess // repositories and tokens to try, in order
	refused  int              // how many of accesses the upstream has rejected; the next one is in use
	// Repositories that the upstream or the catalog has confirmed to this node as containing the blob.
	confirmed map[oci.Repository]bool
	size      int64 // bytes, as a manifest says; 0 when not known
	exchange  *exchange
	listFrom  string // the node that has sent the piece list; "" when it is this node's own, or comes from its disk
	role      role
	users     int       // handles and registered nodes
	lastUsed  time.Time // when the last user left
	err       error     // why the swarm ended
	done      bool
}

var (
	// errAbandoned ends a fetch that has no waiting clients left.
	errAbandoned = errors.New("nobody waits for the blob any more")
	// errEnded is returned to clients when this node ends their fetch.
	errEnded     = oci.FarmError("this node has ended the download")
	errNoEgress  = oci.FarmError("no node with access to the upstream can be reached")
	errDiskHangs = fmt.Errorf("%w: %w", blobstore.ErrNotStored, blobstore.ErrHangs)
)

// newBlobSwarm returns the swarm of a blob, which only serves other nodes until want is called. It does nothing before
// run is called, and ends with ctx.
func newBlobSwarm(ctx context.Context, mgr *Manager, d oci.Digest) *blobSwarm {
	s := &blobSwarm{
		manager: mgr, digest: d, role: role{passive: true}, lastUsed: time.Now(),
		confirmed: make(map[oci.Repository]bool),
		log:       mgr.log.With(slog.String("digest", d.String())),
		route:     route{self: mgr.cfg.Self.ID}, reading: readState{gaps: make(chan struct{}, 1)},
		delays:   make(chan tracker.Delay),
		demanded: make(chan struct{}), firstWanted: make(chan struct{}), listed: make(chan struct{}),
		whole: make(chan struct{}), stored: make(chan struct{}), closed: make(chan struct{}),
	}
	s.content = &content{r: mgr.resources, digest: d, checkDisk: s.checkDisk}
	meter, release := mgr.meters.acquire(d.String())
	s.ctx, s.cancel = context.WithCancel(progress.With(ctx, meter))
	context.AfterFunc(s.ctx, release)
	return s
}

// meter returns the meter of the blob's progress on this node.
func (s *blobSwarm) meter() *progress.Meter { return progress.From(s.ctx) }

// current returns the exchange of the current piece list, or nil before there is a list.
func (s *blobSwarm) current() *exchange {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.exchange
}

// blobComplete implements observer.
func (s *blobSwarm) blobComplete() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.role.source = true
	closeOnce(s.whole)
}

// isWhole reports whether this node has every piece, checked.
func (s *blobSwarm) isWhole() bool { return chans.IsClosed(s.whole) }

// isSource reports whether this node is the root of the swarm: it reads the upstream, or has the whole blob.
func (s *blobSwarm) isSource() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.role.source
}

// needsNeighbours implements observer.
func (s *blobSwarm) needsNeighbours() { s.route.requestNeighbours() }

// keepFor keeps the swarm open for a node that uses it without a registration.
func (s *blobSwarm) keepFor(d time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lastUsed = time.Now().Add(d)
}

// pieceCount returns how many pieces are here.
func (s *blobSwarm) pieceCount() int {
	if x := s.current(); x != nil {
		return x.pieces().Count()
	}
	return 0
}

// changeRole lets change modify this node's role in the swarm, which decides where it gets pieces from.
func (s *blobSwarm) changeRole(change func(*role)) {
	s.mu.Lock()
	change(&s.role)
	r, x := s.role, s.exchange
	s.mu.Unlock()
	if x != nil {
		x.setRole(r)
	}
	s.route.sendHeartbeats()
}

// confirm records that the upstream has sent the blob through repo, which proves that repo contains it.
func (s *blobSwarm) confirm(repo oci.Repository) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.confirmed[repo] = true
}

// origin returns what the store records about the blob's source. Another node can name any repository, so only a
// confirmed one is in it.
func (s *blobSwarm) origin() blobstore.Origin {
	repo := s.repository()
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.confirmed[repo] {
		return blobstore.Origin{}
	}
	return blobstore.Origin{Repository: repo}
}

// repository returns the repository through which the blob is fetched. It is empty while this node only serves the
// blob.
func (s *blobSwarm) repository() oci.Repository { return s.access().Repository }

// access returns the repository and token with which the blob is fetched now. It is empty while this node only serves
// the blob.
func (s *blobSwarm) access() UpstreamAccess {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.accesses) == 0 {
		return UpstreamAccess{}
	}
	return s.accesses[min(s.refused, len(s.accesses)-1)]
}

// nextAccess switches the fetch to the next repository and token that err may not apply to, and returns false when none
// is left. After a rejection any other entry qualifies, but after an upstream failure only one with a different
// repository does.
func (s *blobSwarm) nextAccess(err error) bool {
	_, isLimited := errors.AsType[*oci.TooManyRequestsError](err)
	hasFailed := isLimited || errors.Is(err, oci.ErrUpstreamFailed)
	if !hasFailed && !isRepositoryError(err) {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for s.refused++; s.refused < len(s.accesses); s.refused++ {
		isSameRepository := func(r UpstreamAccess) bool { return r.Repository == s.accesses[s.refused].Repository }
		if !hasFailed || !slices.ContainsFunc(s.accesses[:s.refused], isSameRepository) {
			return true
		}
	}
	return false
}

func (s *blobSwarm) isHosted() bool { return s.manager.isHosted(s.repository()) }

// addUser adds n to the number of handles and registered nodes that use the blob; -1 removes one. The swarm lives as
// long as it has users, and some time longer.
func (s *blobSwarm) addUser(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.users += n
	s.lastUsed = later(s.lastUsed, time.Now())
}

// want makes the swarm fetch the blob for w, unless w is only for serving. It adds w's repository and token to those
// that the fetch tries in order. It records w.Size if no size is known, or if a local client names one. want returns
// false, and changes nothing, when the swarm has ended or the upstream has refused all: the caller needs a new swarm.
func (s *blobSwarm) want(w Want) bool {
	if s.ctx.Err() != nil {
		return false
	}
	if w.serveOnly {
		return true
	}
	r, hosted := w.access(), s.manager.isHosted(w.Repository)
	s.mu.Lock()
	if len(s.accesses) > 0 && s.refused >= len(s.accesses) {
		s.mu.Unlock()
		return false
	}
	if !slices.Contains(s.accesses, r) {
		s.accesses = append(s.accesses, r)
	}
	ownClient := w.node == ""
	knowsManifest := ownClient && w.Size > 0
	if s.size == 0 || knowsManifest {
		s.size = w.Size
	}
	if hosted && ownClient {
		s.confirmed[w.Repository] = true // the caller has checked the catalog
	}
	started := s.role.passive
	s.role.passive = false
	s.mu.Unlock()
	if started {
		close(s.demanded)
		s.changeRole(func(*role) {}) // tell the exchange
	}
	return true
}

// markWanted records that a client is waiting for the blob, which gives it priority over prefetched blobs.
func (s *blobSwarm) markWanted() {
	if s.wanted.CompareAndSwap(false, true) {
		close(s.firstWanted)
		s.manager.queue.admit()
	}
}

// isServeOnly reports whether this node only serves its pieces to other nodes and does not fetch the blob.
func (s *blobSwarm) isServeOnly() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.role.passive
}

// abort ends the swarm without blocking. All waiters get the error of the first call.
func (s *blobSwarm) abort(err error) {
	if errors.Is(err, context.Canceled) {
		err = errEnded // it was cancelled by this node, not by the client that gets the error
	}
	s.mu.Lock()
	s.err = cmp.Or(s.err, err)
	s.mu.Unlock()
	s.cancel()
}

// checkDisk returns err, and ends the swarm if err means that the disk cannot store the blob. Clients then fall back to
// a pass-through, and other nodes fail over to the successor.
func (s *blobSwarm) checkDisk(err error) error {
	if errors.Is(err, blobstore.ErrNotStored) {
		s.manager.unstorable.Add(s.digest)
		s.abort(err)
		chans.Notify(s.manager.health.changed)
	}
	return err
}

// await blocks until step is closed. If ctx or the swarm ends first, it returns the cause.
func (s *blobSwarm) await(ctx context.Context, step <-chan struct{}) error {
	select {
	case <-step:
	case <-ctx.Done():
	case <-s.ctx.Done():
	}
	switch {
	case chans.IsClosed(step):
		return nil
	case ctx.Err() != nil:
		return context.Cause(ctx)
	}
	return s.failure()
}

// failure returns why the swarm has ended, and nil while it lives.
func (s *blobSwarm) failure() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err == nil && s.ctx.Err() != nil {
		return errEnded
	}
	return s.err
}

// manifestSize returns the blob's size in bytes according to a manifest, or 0 if it is unknown.
func (s *blobSwarm) manifestSize() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.size
}

// closeOnce closes c if it is still open. It must not be called concurrently for one channel.
func closeOnce(c chan struct{}) {
	if !chans.IsClosed(c) {
		close(c)
	}
}
