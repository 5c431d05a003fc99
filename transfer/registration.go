package transfer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/progress"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/piece"
	"github.com/pullonce/pullonce/transfer/swarm"
	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	maxNeighbours = 24 // that a node gets when it registers
	minNeighbours = 4  // that a node gets although it has enough
	pushSlots     = 4  // pieces that a source pushes at once
	pushesPerNode = 2  // of these, to one node
	// heartbeat is how often a registered node gets a message at least.
	heartbeat = time.Second / 2
)

// Register lets another node join the swarm of a blob. It starts the fetch if necessary, with the node's token. It sends the
// piece list, midstates and neighbours until the node ends the call, or a redirect to the node that leads the swarm, or to
// a child of this node. Errors of the fetch travel in the reply.
func (e *Engine) Register(stream transferpb.Transfer_RegisterServer) error {
	q, err := stream.Recv()
	if err != nil {
		return err
	}
	if err := peerid.Check(stream.Context(), q.GetNode().GetId()); err != nil {
		return err
	}
	d, repo, err := e.parseTarget(q.GetDigest(), q.GetUpstream(), q.GetRepository())
	if err != nil || q.GetNode().GetId() == "" {
		return status.Error(codes.InvalidArgument, "no digest, repository or node")
	}
	_, done, err := e.enter()
	if err != nil {
		return status.Error(codes.Unavailable, "not running")
	}
	defer done()
	e.tracker.Heard(q.GetNode().GetId(), q.GetRingHash())
	e.tracker.Forget(d, append(q.GetTried(), q.GetNode().GetId())...) // the sender does not have the blob either
	if q.GetList() != nil && e.find(d) == nil {
		e.tracker.AddPart(d, q.GetNode().GetId())
	}
	// A heartbeat at once: what follows may have to wait for the upstream.
	if err := stream.Send(&transferpb.RegisterReply{}); err != nil {
		return err
	}
	if e.refuses(d, q) {
		return stream.Send(errorReply(errStandsAside))
	}
	s, moved, err := e.swarmFor(d, repo, q)
	if err != nil {
		return stream.Send(errorReply(err))
	}
	if moved != "" {
		return stream.Send(e.redirect(moved, repo, d, q))
	}
	defer s.addUser(-1)
	delegation, leave := s.children.admit(e.resources, q)
	if delegation != nil {
		return stream.Send(delegation)
	}
	defer leave()
	r := &registration{
		e: e, swarm: s, first: q, stream: stream, out: newOutbox[*transferpb.RegisterReply](),
		joined: make(chan struct{}), ended: make(chan error, 1),
	}
	r.receiveRate.Store(q.GetReceiveRate())
	e.group.Go(func() { r.ended <- r.readReports() })
	return r.serve(stream.Context(), q)
}

// swarmFor returns this node's swarm for a registering node, which counts as a user until the caller calls addUser(-1). It
// starts the swarm if necessary. When another node leads the swarm, holds the blob or owns it, it returns that node as moved.
func (e *Engine) swarmFor(d oci.Digest, repo oci.Repository, q *transferpb.RegisterRequest) (s *blobSwarm, moved string, err error) {
	moved = e.leaderFor(d, repo, q)
	// A node of this zone is not sent into another: this node imports the blob for it (P11).
	imports := q.GetNode().GetZone() == e.cfg.Self.Zone && e.isInOtherZone(moved)
	if moved != "" && !imports {
		return nil, moved, nil
	}
	s, err = e.swarm(Want{
		Repository: repo, Digest: d, Size: max(0, q.GetSize()), Ahead: q.GetAhead(), node: q.GetNode().GetId(), token: q.GetToken(),
	})
	return s, "", err
}

// leaderFor returns the node that the sender of q should register with, or "" for this one.
func (e *Engine) leaderFor(d oci.Digest, repo oci.Repository, q *transferpb.RegisterRequest) string {
	asker := q.GetNode()
	without := slices.Concat(q.GetLost(), q.GetTried(), e.peers.Lost(), []string{asker.GetId()})
	if s := e.find(d); s != nil {
		at, serves := s.registeredWith()
		if serves || q.GetDelegated() {
			return ""
		}
		// When the root is lost, this node can be its successor. Its parent then comes here, and the two must not wait for each other.
		s.route.leaveOwner(asker.GetId())
		if at == "" {
			return e.tracker.Holder(d, asker.GetZone(), without) // this node is about to go there as well
		}
		if slices.Contains(without, at) || e.tracker.IsLost(at) {
			return ""
		}
		return at // one swarm, and not a chain of them
	}
	if _, err := e.store.Stat(d); err == nil || e.tracker.IsReading(d) {
		return ""
	}
	if holder := e.tracker.Holder(d, asker.GetZone(), without); holder != "" {
		return holder
	}
	return e.readerFor(d, repo, q)
}

// readerFor returns the node that should read a cold blob from the upstream, or "" for this one. It may be the sender of q.
func (e *Engine) readerFor(d oci.Digest, repo oci.Repository, q *transferpb.RegisterRequest) string {
	asker, self := q.GetNode().GetId(), e.cfg.Self.ID
	view := e.members.View()
	owner := tracker.Owner(view, d.String(), slices.Concat(q.GetLost(), e.tracker.Lost()))
	cameBack := slices.Contains(q.GetTried(), self)
	if owner != self {
		// While rings differ, a node may be sent in a circle. This node then finds out itself who has the blob.
		if cameBack && owner != asker && slices.Contains(q.GetTried(), owner) {
			return ""
		}
		return owner
	}
	// Nobody in this zone wants the blob, so the zone that does reads it. Its importer comes back if it cannot.
	if m, _ := view.Member(asker); m.Egress && e.isInOtherZone(asker) && !e.isHosted(repo) && !cameBack {
		e.tracker.AddPart(d, asker)
		return asker
	}
	return ""
}

// isInOtherZone reports whether a node is a member of another zone than this node's.
func (r *resources) isInOtherZone(node string) bool {
	m, ok := r.members.Lookup(node)
	return ok && m.Zone != r.cfg.Self.Zone
}

// redirect returns the reply that sends the sender of q to another node.
func (e *Engine) redirect(to string, repo oci.Repository, d oci.Digest, q *transferpb.RegisterRequest) *transferpb.RegisterReply {
	reply := &transferpb.RegisterReply{Redirect: to, Neighbours: e.otherHolders(repo, d, to, q)}
	if q.GetRingHash() != e.members.View().Hash() {
		reply.Members = e.members.Snapshot()
	}
	return reply
}

// A registration is one node that has registered with this node for a blob.
type registration struct {
	e           *Engine
	swarm       *blobSwarm
	first       *transferpb.RegisterRequest
	receiveRate atomic.Int64 // the latest that the node has reported
	stream      transferpb.Transfer_RegisterServer
	out         *outbox[*transferpb.RegisterReply]
	joined      chan struct{} // closed when the node is in the swarm and the fields below are set
	ended       chan error    // gets the error with which the node has ended the stream

	x         *exchange
	neighbour *neighbour
	midstates int // how many of the list have been sent
}

// serve sends a registering node the piece list, midstates and neighbours until it ends the call, or a small blob as a whole.
func (r *registration) serve(ctx context.Context, q *transferpb.RegisterRequest) error {
	if err := r.await(ctx, r.swarm.listed); err != nil {
		return r.sendError(err)
	}
	list, _ := r.swarm.content.get()
	if list.Size() <= r.e.cfg.InlineMax && list.Count() == 1 { // the list of another node may have smaller pieces
		return r.sendInline(ctx)
	}
	if err := r.join(q); err != nil {
		return err
	}
	defer r.x.removeRegistration(r.neighbour, r.out)
	close(r.joined)
	return r.talk(ctx)
}

// await blocks until step is closed, and sends heartbeats meanwhile. When the fetch ends before, it returns the reason.
func (r *registration) await(ctx context.Context, step <-chan struct{}) error {
	beat := time.NewTicker(heartbeat)
	defer beat.Stop()
	for {
		select {
		case <-step:
			return nil
		case <-r.swarm.ended:
			select {
			case <-step:
				return nil
			default:
			}
			if err := r.swarm.failure(); err != nil {
				return err
			}
			return fmt.Errorf("swarm ended: %w", oci.ErrUnavailable)
		case <-ctx.Done():
			return ctx.Err()
		case <-beat.C:
			if err := r.checkHealth(); err != nil {
				return err
			}
			if err := r.stream.Send(r.newHeartbeat()); err != nil {
				return err
			}
		}
	}
}

func (r *registration) newHeartbeat() *transferpb.RegisterReply {
	return &transferpb.RegisterReply{WaitsFor: r.swarm.waitsFor(), Progress: encodeProgress(r.swarm.meter().Report())}
}

// sendError tells the node why the fetch has failed. When this node is only leaving the swarm, the call ends with
// Unavailable, and the node registers again.
func (r *registration) sendError(err error) error {
	if errors.Is(err, context.Canceled) || errors.Is(err, ErrStopped) || errors.Is(err, errAbandoned) {
		return status.Error(codes.Unavailable, "leaving")
	}
	return r.stream.Send(errorReply(err))
}

func errorReply(err error) *transferpb.RegisterReply {
	return &transferpb.RegisterReply{Error: peers.EncodeError(err), StandsAside: errors.Is(err, errStandsAside)}
}

// sendInline waits until a small blob is whole here and the upload limit allows it, and sends it in one message.
func (r *registration) sendInline(ctx context.Context) error {
	if err := r.await(ctx, r.swarm.whole); err != nil {
		return r.sendError(err)
	}
	x := r.swarm.current()
	buf, err := x.readPiece(ctx, 0)
	if err != nil {
		return r.sendError(err)
	}
	defer r.e.recycle(buf)
	n := int64(len(*buf))
	if wait := r.e.peers.Upload.Spend(n); wait > 0 {
		r.swarm.meter().Add(progress.Report{Moved: time.Now().Add(wait)})
		ready := make(chan struct{})
		timer := time.AfterFunc(wait, func() { close(ready) })
		defer timer.Stop()
		if err := r.await(ctx, ready); err != nil {
			return r.sendError(err)
		}
	}
	r.e.counters.sentBytes.Add(n)
	return r.stream.Send(&transferpb.RegisterReply{IsInline: true, Inline: slices.Clone(*buf)})
}

// join adds the node to the swarm and queues the first replies: the piece list, midstates and neighbours.
func (r *registration) join(q *transferpb.RegisterRequest) error {
	x := r.swarm.current()
	n, neighbours, err := x.addRegistration(q, r.out)
	if err != nil {
		return err
	}
	r.x, r.neighbour, r.midstates = x, n, 1
	r.out.put(&transferpb.RegisterReply{List: encodeHeader(x.list.Header())})
	r.queueMidstates()
	repo := oci.Repository{Upstream: q.GetUpstream(), Path: q.GetRepository()}
	r.out.put(&transferpb.RegisterReply{Neighbours: append(neighbours, r.e.otherHolders(repo, r.swarm.digest, "", q)...)})
	x.notify()
	return nil
}

// queueMidstates queues the midstates that the node does not have yet.
func (r *registration) queueMidstates() {
	states := r.x.list.Midstates(r.midstates)
	if len(states) == 0 {
		return
	}
	from := r.midstates
	r.midstates += len(states) / (len(r.swarm.digest.Hex()) / 2) // a midstate is as long as the digest
	r.out.put(&transferpb.RegisterReply{MidstatesFrom: int32(from), Midstates: states})
}

// talk sends a registered node the queued replies, midstates as they become known, and heartbeats, until the node ends the call.
// The error of the fetch travels in a last reply.
func (r *registration) talk(ctx context.Context) error {
	beat := time.NewTicker(heartbeat)
	defer beat.Stop()
	for {
		grown := r.x.list.Grown()
		r.queueMidstates()
		for _, m := range r.out.take() {
			if err := r.stream.Send(m); err != nil {
				return err
			}
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case err := <-r.ended:
			if errors.Is(err, io.EOF) {
				return nil
			}
			return err
		case <-r.out.closed:
			if err := r.swarm.failure(); err != nil {
				return r.sendError(err)
			}
			return status.Error(codes.Unavailable, "leaving")
		case <-r.out.ready:
		case <-grown:
		case <-beat.C:
			if err := r.checkHealth(); err != nil {
				return r.sendError(err)
			}
			r.out.put(r.newHeartbeat())
		}
	}
}

// readReports processes the later requests of a registered node until the stream ends, and returns the stream's error. It
// raises the blob's priority when a client there waits for it, and sends more neighbours on request. It records a node that
// has the whole blob as a holder in the tracker.
func (r *registration) readReports() error {
	for {
		q, err := r.stream.Recv()
		if err != nil {
			return err
		}
		if q.GetReceiveRate() > 0 {
			r.receiveRate.Store(q.GetReceiveRate())
			continue
		}
		if q.GetWanted() {
			r.swarm.markWanted()
			continue
		}
		select {
		case <-r.joined:
			r.x.noteReport(r.neighbour, r.out, q)
			if q.GetComplete() {
				r.e.tracker.AddHolder(r.swarm.digest, r.neighbour.node.ID)
			}
		case <-r.stream.Context().Done():
			return r.stream.Context().Err()
		}
	}
}

// addRegistration adds a registering node to the swarm, with the outbox for replies to it. It returns the node's record and the
// neighbours that it should connect to.
func (x *exchange) addRegistration(q *transferpb.RegisterRequest, out *outbox[*transferpb.RegisterReply]) (*neighbour, []string, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.closed {
		return nil, nil, status.Error(codes.Unavailable, "leaving")
	}
	n, err := x.neighbours.add(x.sender(q.GetNode()))
	if err != nil {
		return nil, nil, status.Error(codes.InvalidArgument, "no address")
	}
	if len(n.registrations) > 0 && q.GetNeighbours() == 0 {
		x.register.Leave(n.handle) // it has started again, and needs its earlier neighbours and pieces once more
	}
	n.registrations = append(n.registrations, out)
	x.openRegister()
	want := max(minNeighbours, maxNeighbours-int(q.GetNeighbours()))
	x.register.Seeder().Pace(n.handle, pacedPushes(q.GetDownloadLimit(), x.list.PieceSize()))
	if !x.isImpaired(n.node.ID) {
		return n, x.neighbours.ids(x.register.Join(n.handle, x.isNear(n), piecesOf(q, x.list), want)), nil
	}
	neighbours := x.register.Join(n.handle, x.isNear(n), nil, want) // others need its pieces from here
	x.register.Seeder().RemoveTarget(n.handle)
	return n, x.neighbours.ids(neighbours), nil
}

// pacedPushes returns how many pushes of one blob a node with a download limit gets at once. The result covers an eighth of a
// second and is at least 1. It is 0 when the node has no limit.
func pacedPushes(bytesPerSecond, pieceSize int64) int {
	if bytesPerSecond <= 0 {
		return 0
	}
	return int(min(max(1, bytesPerSecond/8/pieceSize), pushSlots))
}

// removeRegistration removes a stream of a registered node, and the node from the register with its last stream.
func (x *exchange) removeRegistration(n *neighbour, out *outbox[*transferpb.RegisterReply]) {
	out.close()
	x.mu.Lock()
	defer x.mu.Unlock()
	n.registrations = slices.DeleteFunc(n.registrations, func(o *outbox[*transferpb.RegisterReply]) bool { return o == out })
	if len(n.registrations) == 0 {
		x.register.Leave(n.handle)
	}
	x.notify()
}

// noteReport processes a later request of a registered node. A node that needs more neighbours gets them through out. A
// node that has the whole blob is recorded as a holder.
func (x *exchange) noteReport(n *neighbour, out *outbox[*transferpb.RegisterReply], q *transferpb.RegisterRequest) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if q.GetMore() {
		more := x.register.More(n.handle, max(minNeighbours, maxNeighbours-int(q.GetNeighbours())))
		out.put(&transferpb.RegisterReply{Neighbours: x.neighbours.ids(more)})
	}
	if q.GetComplete() {
		x.register.Join(n.handle, x.isNear(n), piece.FullBitmap(x.list.Count()), 0)
	}
	x.notify()
}

// openRegister creates the register of the swarm's nodes, with this node and its pieces, if there is none. The caller holds
// mu.
func (x *exchange) openRegister() {
	if x.register != nil {
		return
	}
	cfg := swarm.DefaultRegister(x.list.Count())
	// With few pushes at once, each arrives sooner on a slow link and is passed on sooner.
	cfg.Seeder.Slots, cfg.Seeder.PerPeer = pushSlots, pushesPerNode
	cfg.Connected = func(a, b swarm.Peer) bool { // known only for this node's own connections
		if a != selfHandle && b != selfHandle {
			return false
		}
		n := x.neighbours.byHandle[max(a, b)]
		return n != nil && x.peers.Connected(n.node.PeerAddr)
	}
	x.register = swarm.NewRegister(cfg, newRand())
	x.register.JoinOwner(selfHandle, x.fetcher.Bitmap())
	if x.role.hasOwnPieces() { // otherwise other nodes have these pieces as well
		x.seedPieces()
	}
}

// seedPieces makes the seeder push the pieces that are here and that no registered node has. The caller holds mu.
func (x *exchange) seedPieces() {
	have := x.fetcher.Bitmap()
	for i := have.Next(0); i >= 0; i = have.Next(i + 1) {
		x.register.Seeder().Add(i)
	}
}

// piecesOf returns the pieces that a registering node has, or nil when they belong to another piece list than want or are
// malformed.
func piecesOf(q *transferpb.RegisterRequest, want *piece.List) *piece.Bitmap {
	list, err := decodeList(q.GetList(), nil)
	if err != nil || list.ID() != want.ID() {
		return nil
	}
	have, err := piece.BitmapFromBytes(list.Count(), q.GetHave())
	if err != nil {
		return nil
	}
	return have
}
