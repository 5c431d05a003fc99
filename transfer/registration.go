package transfer

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/progress"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/codec"
	"github.com/pullonce/pullonce/transfer/exchange"
	"github.com/pullonce/pullonce/transfer/search"
)

// maxOtherHolders is the maximum number of holders offered to a registering node in addition to its neighbours.
const maxOtherHolders = 3

// Register adds a peer to a blob's swarm, starting the fetch with the peer's token if necessary. It streams the piece
// list, midstates and neighbours until the peer closes the call. Alternatively, it redirects the peer to the swarm's
// root or to a child of this node. Fetch errors are returned in the reply.
func (mgr *Manager) Register(stream transferpb.Transfer_RegisterServer) error {
	q, err := stream.Recv()
	if err != nil {
		return err
	}
	if err := peerid.Check(stream.Context(), q.GetNode().GetId()); err != nil {
		return err
	}

	d, repo, err := mgr.parseTarget(q.GetDigest(), q.GetUpstream(), q.GetRepository())
	if errors.Is(err, oci.ErrNameUnknown) { // the peer would retry a failed call, so decline instead
		return stream.Send(&transferpb.RegisterReply{Declined: true})
	}
	if err != nil || q.GetNode().GetId() == "" {
		return status.Error(codes.InvalidArgument, "request is missing a digest, repository or node")
	}

	done, err := mgr.enter()
	if err != nil {
		return status.Error(codes.Unavailable, "the transfer service is not running")
	}
	defer done()

	mgr.registrations.Add(1)
	defer mgr.registrations.Add(-1)

	mgr.tracker.RecordContact(q.GetNode().GetId(), q.GetRingHash())
	mgr.tracker.Forget(d, append(q.GetTried(), q.GetNode().GetId())...) // none of these nodes has the blob
	if q.GetList() != nil && mgr.find(d) == nil {
		mgr.tracker.AddPartialHolder(d, q.GetNode().GetId())
	}
	if q.GetRefuted() {
		mgr.blocklist.refuted.Add(d)
	}
	if q.GetRateLimited() {
		mgr.blocklist.limited.Add(d)
	}
	if slices.Contains(q.GetLost(), mgr.members.View().Owner(d)) {
		mgr.blocklist.orphaned.Add(d)
	}

	s, moved, err := mgr.swarmFor(d, repo, q)
	if err != nil {
		return sendError(stream, err)
	}
	if moved != "" {
		return stream.Send(mgr.redirect(moved, d, q))
	}
	release := sync.OnceFunc(s.demand.release)
	defer release()

	delegation, leave := s.children.admit(mgr.resources, d, q)
	if delegation != nil {
		return stream.Send(delegation)
	}
	defer leave()

	r := &registration{
		manager:  mgr,
		swarm:    s,
		stream:   stream,
		node:     q.GetNode().GetId(),
		joined:   make(chan struct{}),
		ended:    make(chan struct{}),
		handover: s.rootPath.nextHandover(),
	}
	mgr.group.Go(func() { r.readReports(release) })
	return r.serve(stream.Context(), q)
}

// swarmFor adds the sender of q as a user of the blob's swarm, starting the swarm if necessary. The caller must call
// demand.release when done. If the sender should be redirected, swarmFor instead returns a nil swarm and the target
// node's ID.
func (mgr *Manager) swarmFor(
	d oci.Digest, repo oci.Repository, q *transferpb.RegisterRequest,
) (s *blobSwarm, moved string, err error) {
	moved = mgr.redirectTarget(d, repo, q)
	// Do not redirect a sender from this zone to another zone. Act as its gateway instead (P11).
	isGateway := q.GetNode().GetZone() == mgr.cfg.Self.Zone && mgr.isInOtherZone(moved)
	if moved != "" && !isGateway {
		return nil, moved, nil
	}

	if cannotFetch(q) {
		mgr.blocklist.unable.Add(blobNode{d, q.GetNode().GetId()})
	}

	listedIn, _ := oci.ParseDigest(q.GetListedIn()) // an invalid hint is ignored
	s, err = mgr.swarm(BlobRequest{
		Repository:    repo,
		Digest:        d,
		Size:          max(0, q.GetSize()),
		Prefetch:      q.GetAhead(),
		LikelyPrivate: q.GetLikelyPrivate(),
		ListedIn:      listedIn,
		node:          q.GetNode().GetId(),
		token:         q.GetToken(),
	})
	return s, "", err
}

// redirectTarget returns the node that the sender of q should register with, or "" if it should stay with this node.
func (mgr *Manager) redirectTarget(d oci.Digest, repo oci.Repository, q *transferpb.RegisterRequest) string {
	caller := q.GetNode()
	without := slices.Concat(q.GetLost(), q.GetTried(), mgr.tracker.Lost(), []string{caller.GetId()})

	if s := mgr.find(d); s != nil {
		if s.local.isRoot() || q.GetDelegated() {
			return ""
		}

		s.stopWaitingFor(q)
		at := s.rootPath.parent()
		if at == "" {
			return mgr.tracker.Holder(d, caller.GetZone(), without) // the holder that this node will also register with
		}
		if slices.Contains(without, at) {
			return ""
		}
		return at // redirect to the parent to avoid a chain of registrations
	}

	if _, err := mgr.store.Stat(d); err == nil || mgr.tracker.IsReading(d) {
		return ""
	}
	if holder := mgr.tracker.Holder(d, caller.GetZone(), without); holder != "" {
		return holder
	}

	return mgr.upstreamNodeFor(d, repo, q)
}

// stopWaitingFor prevents this node and the sender of q from waiting for each other. This can happen if a node on the
// path to the root fails over to this node. In that case, this node cancels its own registration with its parent.
func (s *blobSwarm) stopWaitingFor(q *transferpb.RegisterRequest) {
	caller := q.GetNode().GetId()
	chain, _ := s.rootPath.chain()
	if !slices.Contains(chain, caller) {
		return
	}
	isAncestor := s.rootPath.isDelegate(chain[0]) // the sender is an ancestor whose root has failed
	if isAncestor || cannotFetch(q) {
		s.rootPath.leave(chain[0], search.ErrDeclined)
	}
}

// cannotFetch reports whether the sender of q is impaired or cannot reach the upstream. A node signals this by
// including its own ID in q.Lost.
func cannotFetch(q *transferpb.RegisterRequest) bool {
	return slices.Contains(q.GetLost(), q.GetNode().GetId())
}

// otherHolders returns a random sample of the holders to offer the sender of q, which spreads the upload load. It
// excludes moved, the node that the sender is being redirected to, if any.
func (mgr *Manager) otherHolders(d oci.Digest, moved string, q *transferpb.RegisterRequest) []string {
	without := slices.Concat(q.GetLost(), q.GetTried(), []string{q.GetNode().GetId(), moved})
	return mgr.tracker.SampleHolders(d, without)
}

func firstHolders(holders []string) []string { return holders[:min(len(holders), maxOtherHolders)] }

// upstreamNodeFor returns the node that should download an uncached blob from the upstream, or "" if this node should.
// The result may be the sender of q.
func (mgr *Manager) upstreamNodeFor(d oci.Digest, repo oci.Repository, q *transferpb.RegisterRequest) string {
	caller, self := q.GetNode().GetId(), mgr.cfg.Self.ID
	view := mgr.members.View()
	owner := view.OwnerWithout(d, slices.Concat(q.GetLost(), mgr.tracker.Lost())...)
	alreadyTried := slices.Contains(q.GetTried(), self)

	// Holders announce blobs to the owner, so a successor must query all members to find the blob. If this node does
	// not know the sender, its member list is stale and the query could miss a holder. Let the sender run the query
	// instead.
	_, knowsCaller := mgr.members.Lookup(caller)
	isSuccessor := owner == self && view.Owner(d) != self
	if isSuccessor && !knowsCaller && !alreadyTried && !cannotFetch(q) {
		return caller
	}

	if owner != self {
		// Nodes that disagree about the ring can redirect the sender in a loop. Break the loop by handling the request
		// here.
		if alreadyTried && owner != caller && slices.Contains(q.GetTried(), owner) {
			return ""
		}
		return owner
	}

	// If the sender is in another zone, let it download the blob there, since no node in this zone has requested the
	// blob. If that fails, the sender registers with this node again.
	mayDownload := !alreadyTried && !q.GetRateLimited() && !mgr.isHosted(repo)
	if m, _ := view.Member(caller); m.Egress && mgr.isInOtherZone(caller) && mayDownload {
		mgr.tracker.AddPartialHolder(d, caller)
		return caller
	}

	return ""
}

func (r *resources) isInOtherZone(node string) bool {
	m, ok := r.members.Lookup(node)
	return ok && m.Zone != r.cfg.Self.Zone
}

// usableInZone returns those of the given nodes that are alive, unimpaired and in this node's zone. It omits this node
// and the node identified by the except argument.
func (r *resources) usableInZone(nodes []string, except string) (usable []string) {
	for _, id := range nodes {
		m, ok := r.members.Lookup(id)
		inZone := ok && m.Alive() && m.Zone == r.cfg.Self.Zone
		if inZone && !m.Impaired && id != except && id != r.cfg.Self.ID {
			usable = append(usable, id)
		}
	}
	return usable
}

func (mgr *Manager) redirect(to string, d oci.Digest, q *transferpb.RegisterRequest) *transferpb.RegisterReply {
	reply := &transferpb.RegisterReply{Redirect: to, Neighbours: firstHolders(mgr.otherHolders(d, to, q))}
	if q.GetRingHash() != mgr.members.View().Hash() {
		reply.Members = mgr.members.Snapshot()
	}
	return reply
}

// A registration serves one peer's Register stream for a blob.
type registration struct {
	manager       *Manager
	swarm         *blobSwarm
	node          string // peer ID
	handover      *handover
	nextHeartbeat <-chan struct{}
	stream        transferpb.Transfer_RegisterServer
	joined        chan struct{} // closed once the peer has joined and the fields below are set
	ended         chan struct{} // closed when the peer closes the stream

	x         *exchange.Exchange
	child     *exchange.Child
	midstates int // index of the next midstate to send
}

// serve streams the piece list, midstates and neighbours until the peer closes the call. A small blob is sent inline
// instead.
func (r *registration) serve(ctx context.Context, q *transferpb.RegisterRequest) error {
	if err := r.sendHeartbeat(); err != nil { // reply now, since the next steps may block on the upstream
		return err
	}

	if err := r.await(ctx, r.swarm.local.released); err != nil {
		if _, isCorrupt := errors.AsType[*search.CorruptPeerDataError](err); isCorrupt {
			err = errAborted // the peer never saw the corrupt list, so it can just register again
		}
		return sendError(r.stream, err)
	}

	list, _ := r.swarm.local.content.get()
	if list.Size() <= r.manager.cfg.InlineMax && list.Count() == 1 { // a peer's piece list may split even a small blob
		return r.sendInline(ctx)
	}

	if err := r.join(q); err != nil {
		return err
	}
	defer r.child.Remove()

	close(r.joined)
	return r.sendLoop(ctx)
}

// await waits for step to be closed, sending heartbeats in the meantime. If the registration is interrupted first, it
// returns the cause.
func (r *registration) await(ctx context.Context, step <-chan struct{}) error {
	for !chans.IsClosed(step) {
		select {
		case <-step:
		case <-ctx.Done():
			return ctx.Err()
		case <-r.swarm.life.ctx.Done():
			return r.swarm.life.await(ctx, step)
		case <-r.handover.done:
			return &search.MovedError{Node: r.handover.to}
		case <-r.nextHeartbeat:
			if err := r.sendHeartbeat(); err != nil {
				return err
			}
		}
	}

	return nil
}

// sendHeartbeat sends the blob's progress and this node's path to the root to the registered peer.
func (r *registration) sendHeartbeat() error {
	s := r.swarm
	r.nextHeartbeat = s.rootPath.nextChange()

	reply := &transferpb.RegisterReply{Progress: codec.EncodeProgress(s.life.meter().Report())}
	p := s.rootPath.ownPace()
	if !s.local.isRoot() {
		reply.WaitsFor, p = s.rootPath.chain()
	}
	if p.slowDownload {
		reply.SlowDownload = &p.downloadRate
	}

	// After a takeover, the new root has midstates for pieces that it has not downloaded yet. Peers infer the root's
	// progress from midstates and would blame the delay on a slow link. Set Throttled to prevent this.
	isSuccessor := s.local.isRoot() && !s.local.isWhole() && s.local.listSender() != ""
	reply.Throttled = p.throttled || isSuccessor || r.manager.peers.Upload.Rate() > 0

	return r.stream.Send(reply)
}

// sendError reports err to a registered peer. A MovedError becomes a redirect, and blobstore.ErrNotStored declines the
// registration. If this node is leaving the swarm, sendError returns Unavailable so that the peer registers again.
func sendError(stream transferpb.Transfer_RegisterServer, err error) error {
	if moved, ok := errors.AsType[*search.MovedError](err); ok {
		return stream.Send(&transferpb.RegisterReply{Redirect: moved.Node})
	}
	if errors.Is(err, blobstore.ErrNotStored) {
		return stream.Send(&transferpb.RegisterReply{Declined: true})
	}

	for _, leaving := range []error{context.Canceled, ErrStopped, errAbandoned, errAborted} {
		if errors.Is(err, leaving) {
			return status.Error(codes.Unavailable, "leaving")
		}
	}

	return stream.Send(&transferpb.RegisterReply{Error: peers.EncodeError(err)})
}

// sendInline waits until a small blob is complete and sends it in a single message, subject to the upload rate limit.
func (r *registration) sendInline(ctx context.Context) error {
	if err := r.await(ctx, r.swarm.local.whole); err != nil {
		return sendError(r.stream, err)
	}

	x := r.swarm.local.current()
	buf, err := x.ReadPiece(ctx, 0)
	if err != nil {
		return sendError(r.stream, err)
	}
	defer r.manager.buffers.Put(buf)

	n := int64(len(*buf))
	if wait := r.manager.peers.Upload.Spend(n); wait > 0 {
		r.swarm.life.meter().Add(progress.Report{LastProgress: time.Now().Add(wait)})
		ready := make(chan struct{})
		timer := time.AfterFunc(wait, func() { close(ready) })
		defer timer.Stop()
		if err := r.await(ctx, ready); err != nil {
			return sendError(r.stream, err)
		}
	}

	r.manager.traffic.SentBytes.Add(n)
	return r.stream.Send(&transferpb.RegisterReply{IsInline: true, Inline: slices.Clone(*buf)})
}

// join adds the peer to the swarm and queues the first reply: the piece list, midstates and neighbours.
func (r *registration) join(q *transferpb.RegisterRequest) error {
	x := r.swarm.local.current()
	holders := r.manager.otherHolders(r.swarm.digest, "", q)
	child, neighbours, err := x.AddChild(q, r.manager.usableInZone(holders, r.node))
	if err != nil {
		return err
	}

	r.x = x
	r.child = child
	r.midstates = 1

	first := r.newMidstates()
	first.List = codec.EncodeHeader(x.List.Header())
	first.Neighbours = slices.Concat(neighbours, firstHolders(holders))
	r.child.Replies.Put(first)

	x.Notify()
	return nil
}

// newMidstates returns a reply containing the midstates that have not been sent to the peer yet.
func (r *registration) newMidstates() *transferpb.RegisterReply {
	states := r.x.List.Midstates(r.midstates)
	from := r.midstates
	r.midstates += len(states) / (len(r.swarm.digest.Hex()) / 2) // a midstate is as long as the digest
	return &transferpb.RegisterReply{MidstatesFrom: int32(from), Midstates: states}
}

// sendLoop sends queued replies, new midstates and heartbeats to the peer until the registration ends.
func (r *registration) sendLoop(ctx context.Context) error {
	for {
		grown := r.x.List.Grown()
		if reply := r.newMidstates(); len(reply.GetMidstates()) > 0 {
			r.child.Replies.Put(reply)
		}

		for _, m := range r.child.Replies.Take() {
			if err := r.stream.Send(m); err != nil {
				return err
			}
		}

		select {
		case <-r.child.Replies.Ready():
		case <-grown:
		case <-r.nextHeartbeat:
			if err := r.sendHeartbeat(); err != nil {
				return err
			}
		case <-ctx.Done():
			return ctx.Err()
		case <-r.ended:
			return nil
		case <-r.handover.done:
			return sendError(r.stream, &search.MovedError{Node: r.handover.to})
		case <-r.x.Done():
			return sendError(r.stream, cmp.Or[error](r.swarm.life.failure(), errAborted))
		case <-r.child.Replies.Closed():
			return sendError(r.stream, cmp.Or[error](r.swarm.life.failure(), errAborted))
		}
	}
}

// readReports processes follow-up requests from a registered peer until the stream closes.
//
// Once the peer has the entire blob, readReports records it as a holder and calls release, so that the registration no
// longer keeps the swarm open. Without the release, two nodes that are registered with each other would never close
// their swarms.
func (r *registration) readReports(release func()) {
	defer close(r.ended)
	for {
		q, err := r.stream.Recv()
		if err != nil {
			return
		}

		if q.GetWanted() {
			r.swarm.demand.markWanted()
			continue
		}
		if q.GetComplete() {
			release()
		}

		select {
		case <-r.joined:
			r.child.HandleReport(q)
			if q.GetComplete() {
				r.manager.tracker.AddHolder(r.swarm.digest, r.node)
			}
		case <-r.stream.Context().Done():
			return
		}
	}
}
