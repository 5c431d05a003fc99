package transfer

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/progress"
	"github.com/pullonce/pullonce/transfer/piece"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A blobSwarm is this node's part in the swarm of one blob: it fetches the blob, serves it to other nodes, or both.
type blobSwarm struct {
	e        *Engine
	digest   oci.Digest
	log      *slog.Logger
	ctx      context.Context //nolint:containedctx // of the exchange, which outlives the calls that start it
	cancel   context.CancelFunc
	content  *content
	route    route
	children children
	reading  readState

	listed   chan struct{} // closed when there is a piece list
	whole    chan struct{} // closed when every piece is here and checked
	stored   chan struct{} // closed when the whole blob is in the store, or the store has refused it
	ended    chan struct{} // closed when the swarm is over; failure says why
	closed   chan struct{} // closed when the blob's files are closed
	previous *blobSwarm    // an earlier swarm of the blob, whose files may still be open; nil as a rule
	wanted   atomic.Bool   // a client, here or on another node, waits for the blob: it is not only fetched ahead

	mu        sync.Mutex              // innermost: no method of an exchange is called with it
	readers   []Reader                // for whom the blob is fetched
	refused   int                     // how many of readers the upstream has refused; the next one is in use
	confirmed map[oci.Repository]bool // repositories that have the blob, as the upstream or the catalog has told this node itself
	size      int64                   // bytes, as a manifest says; 0 when not known
	exchange  *exchange
	listFrom  string // the node that has sent the piece list; "" when it is this node's own, or comes from its disk
	role      role
	users     int       // handles and registered nodes
	lastUsed  time.Time // when the last user left
	err       error     // why the swarm ended
	done      bool
}

var (
	// errAbandoned ends a fetch that nobody waits for any more.
	errAbandoned = errors.New("nobody waits for the blob any more")
	// errEnded is what a client gets when its fetch was ended by this node.
	errEnded = oci.FarmError("this node has ended the download")
)

// newBlobSwarm returns the swarm of a blob, which only serves other nodes until want is called. It does nothing before run is
// called, and ends with ctx.
func newBlobSwarm(ctx context.Context, e *Engine, d oci.Digest) *blobSwarm {
	s := &blobSwarm{
		e: e, digest: d, role: role{passive: true}, lastUsed: time.Now(), confirmed: make(map[oci.Repository]bool),
		log:     e.log.With(slog.String("digest", d.String())),
		content: &content{r: e.resources, digest: d}, route: route{self: e.cfg.Self.ID, leave: make(chan string, 1)},
		listed: make(chan struct{}), whole: make(chan struct{}), stored: make(chan struct{}),
		ended: make(chan struct{}), closed: make(chan struct{}),
	}
	meter, release := e.meters.acquire(d.String())
	s.ctx, s.cancel = context.WithCancel(progress.With(ctx, meter))
	context.AfterFunc(s.ctx, release)
	return s
}

// run fetches the blob, stores it, and serves it for as long as clients or other nodes need it. It returns when the swarm
// has ended and its files are closed.
func (s *blobSwarm) run() {
	ctx, cancel := context.WithCancel(s.ctx)
	var group sync.WaitGroup
	err := s.open(ctx)
	if err == nil {
		group.Go(func() { s.endUnused(ctx, cancel) })
		err = s.fetchAndServe(ctx)
	}
	s.end(err)
	cancel()
	s.cancel()
	group.Wait()
	s.content.close()
	if s.previous != nil {
		<-s.previous.closed
	}
	s.e.release(s)
}

func (s *blobSwarm) fetchAndServe(ctx context.Context) error {
	if !s.isWhole() && s.isServeOnly() {
		if err := s.servePart(ctx); err != nil {
			return err
		}
	}
	if !s.isWhole() {
		if err := s.fetch(ctx); err != nil {
			return err
		}
	}
	s.store()
	close(s.stored)
	s.serve(ctx)
	return nil
}

// open opens what the disk has of the blob, after the blob's earlier swarm has closed its files.
func (s *blobSwarm) open(ctx context.Context) error {
	if s.previous != nil {
		select {
		case <-s.previous.closed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return s.openStored()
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
func (s *blobSwarm) isWhole() bool {
	select {
	case <-s.whole:
		return true
	default:
		return false
	}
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
}

// confirm records that the upstream has sent the blob through repo, which proves that repo contains it.
func (s *blobSwarm) confirm(repo oci.Repository) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.confirmed[repo] = true
}

// origin returns what the store records about the blob's source. Another node can name any repository, so only a confirmed one
// is in it.
func (s *blobSwarm) origin() blobstore.Origin {
	repo := s.repository()
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.confirmed[repo] {
		return blobstore.Origin{}
	}
	return blobstore.Origin{Repository: repo}
}

// repository returns the repository through which the blob is fetched. It is empty while this node only serves the blob.
func (s *blobSwarm) repository() oci.Repository { return s.reader().Repository }

// reader returns the repository and token with which the blob is fetched now. It is empty while this node only serves the blob.
func (s *blobSwarm) reader() Reader {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.readers) == 0 {
		return Reader{}
	}
	return s.readers[min(s.refused, len(s.readers)-1)]
}

// nextReader makes the fetch continue for the next reader, after the upstream has refused the present one or does not have
// the blob in that repository. It returns false when none is left.
func (s *blobSwarm) nextReader() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refused++
	return s.refused < len(s.readers)
}

func (s *blobSwarm) isHosted() bool { return s.e.isHosted(s.repository()) }

// addUser adds n to the number of handles and registered nodes that use the blob; -1 removes one. The swarm lives as long as
// it has users, and some time longer.
func (s *blobSwarm) addUser(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.users += n
	s.lastUsed = time.Now()
}

// want makes the swarm fetch the blob for w, unless w is only for serving. It adds w's repository and token to those that the
// fetch tries in turn. It records w.Size if no size is known, or if a local client names one. want returns false, and changes
// nothing, when the upstream has refused all: the caller needs a new swarm.
func (s *blobSwarm) want(w Want) bool {
	if w.serveOnly {
		return true
	}
	r, hosted := w.reader(), s.e.isHosted(w.Repository)
	s.mu.Lock()
	if len(s.readers) > 0 && s.refused >= len(s.readers) {
		s.mu.Unlock()
		return false
	}
	if !slices.Contains(s.readers, r) {
		s.readers = append(s.readers, r)
	}
	ownClient := w.node == ""
	knowsManifest := ownClient && w.Size > 0
	if s.size == 0 || knowsManifest {
		s.size = w.Size
	}
	if hosted && ownClient {
		s.confirmed[w.Repository] = true // the caller has asked the catalog
	}
	started := s.role.passive
	s.role.passive = false
	s.mu.Unlock()
	if started {
		s.changeRole(func(*role) {}) // tell the exchange
	}
	return true
}

// markWanted notes that a client waits for the blob. It then goes before blobs that are only fetched ahead.
func (s *blobSwarm) markWanted() {
	if s.wanted.CompareAndSwap(false, true) {
		s.e.queue.admit()
	}
}

// isServeOnly reports whether nobody on this node wants the blob: its pieces are only sent to other nodes.
func (s *blobSwarm) isServeOnly() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.role.passive
}

// registeredWith returns the node that this one has registered with. serves reports that other nodes may register here
// instead: this node reads the upstream, or has the whole blob.
func (s *blobSwarm) registeredWith() (at string, serves bool) {
	s.mu.Lock()
	serves = s.role.source || s.done
	s.mu.Unlock()
	if serves || s.reading.isActive() {
		return "", true
	}
	return s.route.owner(), false
}

// waitsFor returns the chain of nodes that this one waits for: its owner first, then the node that the owner waits for. It
// returns none when this node reads the upstream or has the whole blob.
func (s *blobSwarm) waitsFor() []string {
	if s.isWhole() {
		return nil
	}
	return s.route.waitsFor()
}

// needed reports whether the swarm has users, or exchanges pieces with other nodes.
func (s *blobSwarm) needed() bool {
	s.mu.Lock()
	x, users := s.exchange, s.users
	s.mu.Unlock()
	if users > 0 {
		return true
	}
	return x != nil && x.isUsed()
}

// nearlyDone is the share of pieces from which on a fetch is finished although nobody waits for it.
const nearlyDone = 0.9

// endUnused cancels a fetch with errAbandoned once it has had no user for Config.Linger, unless it is nearly done. It
// blocks until then, until the blob is whole, or until ctx is done.
func (s *blobSwarm) endUnused(ctx context.Context, cancel context.CancelFunc) {
	tick := time.NewTicker(s.e.cfg.Linger / 4)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.whole:
			return
		case <-tick.C:
		}
		if s.unusedFor() > s.e.cfg.Linger && s.e.retire(s, false) {
			s.fail(errAbandoned)
			cancel()
			return
		}
	}
}

// unusedFor returns how long no client and no other node has used the fetch. It is 0 when the fetch is nearly done, and for a
// swarm that only serves. While the fetch is in use, each call resets that time.
func (s *blobSwarm) unusedFor() time.Duration {
	used := false
	if x := s.current(); x != nil {
		used = x.isUsed() || float64(x.pieces().Count()) >= nearlyDone*float64(x.list.Count())
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.users > 0 || used || s.role.passive { // servePart ends a swarm that only serves
		s.lastUsed = time.Now()
	}
	return time.Since(s.lastUsed)
}

// serveFor is how long a node stays in a swarm after the last other node has left.
const serveFor = 2 * time.Second

// store moves a complete partial blob to its final place on disk and announces it. It does nothing without a partial blob.
// When the move fails, it logs that, and the blob is served from memory, as far as it is there.
func (s *blobSwarm) store() {
	_, data := s.content.get()
	if data.partial == nil {
		return
	}
	if err := data.partial.Commit(s.origin()); err != nil {
		s.log.Warn("blob not stored", slog.Any("error", err))
		return
	}
	s.e.tracker.BlobChanged(s.digest)
}

// serve blocks while clients or other nodes use the blob, and then removes the swarm from the engine. It looks every
// serveFor. It also returns when ctx is done.
func (s *blobSwarm) serve(ctx context.Context) {
	tick := time.NewTicker(serveFor)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		if s.e.retire(s, false) {
			s.cancel()
			return
		}
	}
}

// servePart serves the pieces of a partial blob that nobody on this node wants. It returns nil when a client comes: the blob
// must be fetched then. It gives up when no piece is left, or no other node has been connected for serveFor.
func (s *blobSwarm) servePart(ctx context.Context) error {
	look := time.NewTicker(ownerCheck)
	defer look.Stop()
	for last := time.Now(); s.isServeOnly(); {
		pieces, neighbours := 0, 0
		if x := s.current(); x != nil {
			pieces = x.pieces().Count()
			neighbours = x.neighbourCount()
		}
		if neighbours > 0 {
			last = time.Now()
		}
		none := pieces == 0
		if none || time.Since(last) > serveFor {
			if s.e.retire(s, false) {
				if none {
					return fmt.Errorf("%s is not whole on this node any more: %w", s.digest, oci.ErrUnavailable)
				}
				return errAbandoned
			}
			last = time.Now()
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-look.C:
		}
	}
	return nil
}

// fail sets the reason why the swarm ends, unless there is one.
func (s *blobSwarm) fail(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err == nil {
		s.err = err
	}
}

// failure returns why the swarm ended. It is nil while the swarm lives, and when it ended without an error.
func (s *blobSwarm) failure() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

// end ends the swarm and its streams; it must be called only once. It removes the swarm from the engine. Everybody who waits
// for the blob gets the swarm's first error: an earlier one, else err. context.Canceled becomes errEnded. After an error the
// checked pieces stay on disk for a later fetch, unless they do not lead to the digest.
func (s *blobSwarm) end(err error) {
	s.e.retire(s, true)
	if errors.Is(err, context.Canceled) {
		err = errEnded // it was cancelled by this node, not by the client that gets the error
	}
	s.fail(err)
	s.mu.Lock()
	cause, x := s.err, s.exchange
	s.done = true
	s.mu.Unlock()
	if x != nil {
		x.close()
	}
	if falseList, ok := errors.AsType[*tracker.FalseError](cause); ok {
		s.log.Error("piece list does not lead to the digest; its pieces are dropped", slog.String("peer", falseList.Node))
	}
	if _, data := s.content.get(); data.partial != nil && cause != nil && !s.isWhole() {
		discard(data.partial, cause)
	}
	close(s.ended)
}

// receivedWrongPiece implements observer. A wrong piece from a neighbour is that neighbour's fault, with two exceptions in which
// the piece list is false. If this node has registered with the sender, it goes on to the next owner.
func (s *blobSwarm) receivedWrongPiece(list *piece.List, i int, node string) {
	chainIsOpen := i == list.Count()-1 && node == s.listSender() // the list's own sender cannot close it
	ownerDisagrees := s.content.isRestored(list) && node == s.route.owner()
	if chainIsOpen || ownerDisagrees {
		s.piecesDoNotLeadToDigest(list)
		return
	}
	if s.route.leaveOwner(node) {
		s.e.blocklist.addOwner(s.digest, node)
	}
}

// piecesDoNotLeadToDigest ends the swarm and avoids the node that has sent the list. Clients start again and get the blob by
// another list. Nobody is avoided for a restored list. It does nothing when the blob has another list by now, is whole, or has failed.
func (s *blobSwarm) piecesDoNotLeadToDigest(list *piece.List) {
	if current, _ := s.content.get(); current != list || s.isWhole() || s.failure() != nil {
		return
	}
	sender := s.listSender()
	if s.content.isRestored(list) {
		sender = "" // it has sent the same header, but maybe not the false midstates
	}
	s.fail(s.e.blameSender(s.digest, sender))
	s.cancel()
}

// listSender returns the node that has sent the piece list, or "" when the list is this node's own or comes from its disk.
// The issuer that a list names proves nothing: every node can write any name there.
func (s *blobSwarm) listSender() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.listFrom
}

// manifestSize returns the size of the blob in bytes as a manifest says it, or 0.
func (s *blobSwarm) manifestSize() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.size
}

// isOpening reports whether the upstream is being asked for the first bytes of the blob.
func (s *blobSwarm) isOpening() bool {
	s.reading.mu.Lock()
	defer s.reading.mu.Unlock()
	return s.reading.active && !s.reading.queued && s.current() == nil
}

// comesFromPeers reports whether the blob comes from a swarm that another node leads.
func (s *blobSwarm) comesFromPeers() bool {
	at, serves := s.registeredWith()
	return at != "" && !serves
}
