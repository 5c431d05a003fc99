package transfer

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/progress"
	"github.com/pullonce/pullonce/internal/sleep"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// An ownerCall is this node's registration with another node, which leads the swarm of the blob or is this node's parent in it.
type ownerCall struct {
	s      *blobSwarm
	owner  member.Member
	conn   *peers.Conn
	stream transferpb.Transfer_RegisterClient
	repo   oci.Repository // through which the blob is requested

	lastResort bool  // the owner is impaired, but there is no other source
	toldRate   int64 // the receive rate that the owner knows
}

// register joins the swarm that the owner leads, and blocks until the blob is whole or the node cannot help. without are
// nodes that count as lost. token lets the owner read a private repository; "" for none. When the blob is whole,
// register returns nil, and the stream to the owner stays open in the background until the swarm ends, so that the
// owner can send others to this node. Otherwise its error tells tracker.AskOwner which node to ask next.
func (c *ownerCall) register(ctx context.Context, without []string, token string) error {
	s, owner := c.s, c.owner
	conn, err := s.e.peers.Conn(owner.PeerAddr)
	if err != nil {
		return &tracker.LostError{Node: owner.ID, Err: err}
	}
	c.conn, c.repo, c.toldRate = conn, s.repository(), s.e.health.receiveRate()
	if !c.isAlive(ctx) {
		return c.lost(ctx, errors.New("no answer to a probe"))
	}
	streamCtx, cancel := context.WithCancel(ctx)
	c.stream, err = transferpb.NewTransferClient(peerid.Bind(conn, owner.ID)).Register(streamCtx)
	if err == nil {
		err = c.stream.Send(c.firstRequest(without, token))
	}
	if err != nil {
		cancel()
		return c.ended(ctx, err)
	}
	s.route.registered(owner.ID)
	s.changeRole(func(r *role) { r.importer = owner.Zone != s.e.cfg.Self.Zone })
	ended := make(chan error, 1)
	s.e.group.Go(func() {
		defer cancel()
		ended <- c.receive(streamCtx)
	})
	return c.await(ctx, ended, cancel)
}

// firstRequest returns the first message to an owner: the blob and its repository, a token for the repository, this node,
// the hash of its ring, and the pieces that it has. The nodes in without are sent as lost.
func (c *ownerCall) firstRequest(without []string, token string) *transferpb.RegisterRequest {
	s := c.s
	q := &transferpb.RegisterRequest{
		Ahead: !s.wanted.Load(), Digest: s.digest.String(), Upstream: c.repo.Upstream, Repository: c.repo.Path, Size: s.manifestSize(),
		Node: encodeNode(s.e.cfg.Self), Lost: without, Tried: s.route.triedNodes(), RingHash: s.e.members.View().Hash(),
		Token: token, DownloadLimit: s.e.peers.Download.Rate(), ReceiveRate: c.toldRate, LastResort: c.lastResort,
		KnowsTree: true, Delegated: s.route.isParent(c.owner.ID),
	}
	if x := s.current(); x != nil {
		q.Neighbours = int32(x.neighbourCount())
		q.List, q.Midstates, q.Have = encodeHeader(x.list.Header()), x.list.Midstates(1), x.offered().Bytes()
	}
	if q.Delegated {
		q.Neighbours += int32(s.route.neighbourCount())
	}
	return q
}

// ownerCheck is how often a registered node looks whether it needs more neighbours.
const ownerCheck = 100 * time.Millisecond

// maxIdle is how long this node waits for progress in the swarm of an owner that has the whole blob. Then it leaves the
// owner: it answers, but sends nothing. An owner that still waits for the upstream gets as long as it needs.
const maxIdle = time.Minute

// await blocks until the blob is whole or the call has ended, and keeps the owner informed meanwhile: that a client wants a
// blob that was only fetched ahead, that this node needs more neighbours, and at last that it has the blob. It leaves an owner
// whose swarm sends nothing for maxIdle. cancel ends the call.
func (c *ownerCall) await(ctx context.Context, ended <-chan error, cancel func()) error {
	look := time.NewTicker(ownerCheck)
	defer look.Stop()
	since := time.Now()
	toldWanted := false // it may have been in the first request; then it is sent twice
	for {
		select {
		case err := <-ended:
			return err
		case <-c.s.whole:
			if c.s.content.isInMemory() {
				return nil // others cannot get all of it from here
			}
			if err := c.stream.Send(&transferpb.RegisterRequest{Complete: true}); err != nil {
				cancel()
			}
			return nil
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-look.C:
		}
		c.s.e.health.noteBacklog()
		if !c.owner.Impaired && c.s.e.isImpaired(c.owner.ID) { // it has become so
			cancel()
			<-ended
			return standAside(c.owner.ID)
		}
		x := c.s.current()
		waitsForUpstream := x == nil || x.list.Known() < x.list.Count()
		if waitsForUpstream || c.s.content.isInMemory() {
			since = time.Now()
		} else if time.Since(since) > maxIdle && time.Since(c.s.meter().Report().Moved) > maxIdle {
			cancel()
			<-ended // a late list of this owner must not replace that of the next one
			c.s.e.blocklist.addOwner(c.s.digest, c.owner.ID)
			return silentError(c.owner)
		}
		// When a Send fails, the stream has ended, and receive returns why.
		if !toldWanted && c.s.wanted.Load() {
			_ = c.stream.Send(&transferpb.RegisterRequest{Wanted: true})
			toldWanted = true
		}
		if rate := c.s.e.health.receiveRate(); rate > c.toldRate*5/4 {
			_ = c.stream.Send(&transferpb.RegisterRequest{ReceiveRate: rate})
			c.toldRate = rate
		}
		if x != nil && x.needsNeighbours() {
			_ = c.stream.Send(&transferpb.RegisterRequest{More: true, Neighbours: int32(x.neighbourCount())})
		}
	}
}

// receive processes the owner's replies until the call ends, and pings an owner that is silent. An owner that does not answer
// is marked as lost. receive returns nil when the stream ends after the blob is whole, and otherwise an error that tells
// tracker.AskOwner which node to ask next.
func (c *ownerCall) receive(ctx context.Context) error {
	replies := make(chan *transferpb.RegisterReply)
	broken := make(chan error, 1)
	c.s.e.group.Go(func() {
		for {
			r, err := c.stream.Recv()
			if err != nil {
				broken <- err
				return
			}
			select {
			case replies <- r:
			case <-ctx.Done():
				return
			}
		}
	})
	silence := time.NewTimer(c.s.e.cfg.Silence)
	defer silence.Stop()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case err := <-broken:
			return c.ended(ctx, err)
		case id := <-c.s.route.leave:
			if id == c.owner.ID {
				return oci.FarmError("the node " + c.owner.Label() + " sends pieces that do not match, or waits for this node")
			}
		case <-silence.C:
			if !c.isAlive(ctx) {
				return c.lost(ctx, fmt.Errorf("silent for %v, and no answer to a probe", c.s.e.cfg.Silence))
			}
		case r := <-replies:
			if err := c.handle(ctx, r); err != nil {
				return err
			}
		}
		silence.Reset(c.s.e.cfg.Silence)
	}
}

// isAlive reports whether the owner's connection has brought a byte lately, or the owner answers a probe. Gossip needs many
// seconds to notice a dead node.
func (c *ownerCall) isAlive(ctx context.Context) bool {
	return c.conn.Silent() < c.s.e.cfg.Silence || c.s.e.peers.Reachable(ctx, c.owner)
}

// lost marks the owner as unreachable, unless ctx has ended. It returns err as the LostError that sends the search to another node.
func (c *ownerCall) lost(ctx context.Context, err error) error {
	c.s.e.peers.MarkLost(ctx, c.owner.ID)
	return &tracker.LostError{Node: c.owner.ID, Err: err}
}

// ended returns what the end of the stream means: nil when the blob is whole or ctx is done, a RetryError when the owner is
// alive, and a LostError otherwise. It pings the owner to find out, and marks an owner that does not answer as lost.
func (c *ownerCall) ended(ctx context.Context, err error) error {
	switch {
	case c.s.isWhole() || ctx.Err() != nil:
		return nil
	case c.s.e.peers.Reachable(ctx, c.owner):
		return &tracker.RetryError{Node: c.owner.ID, Err: err}
	case ctx.Err() != nil:
		return nil
	}
	return c.lost(ctx, err)
}

// handle processes one reply of the owner: an error, a redirect, a whole small blob, or the piece list, midstates and
// neighbours. An error ends the call, and tells tracker.AskOwner which node to ask next.
func (c *ownerCall) handle(ctx context.Context, r *transferpb.RegisterReply) error {
	s, at := c.s, c.owner.ID
	s.e.peers.MarkAlive(at)
	s.meter().Add(decodeProgress(r.GetProgress()))
	if r.GetStandsAside() {
		return standAside(at)
	}
	if r.GetError() != nil {
		err := peers.DecodeError(r.GetError(), at, s.digest)
		if _, wrong := errors.AsType[*oci.MismatchError](err); wrong {
			s.ownerCallsListFalse(at)
		}
		return err
	}
	if r.GetRedirect() != "" {
		return c.moved(r)
	}
	if s.route.breaksCycle(r.GetWaitsFor()) {
		return &tracker.MovedError{Node: s.e.cfg.Self.ID}
	}
	if r.GetIsInline() {
		return s.receiveInline(ctx, c.owner, r.GetInline())
	}
	if r.GetList() != nil {
		if err := c.useList(r.GetList()); err != nil {
			return err
		}
	}
	x := s.current()
	if x == nil {
		return nil // a heartbeat before there is a list
	}
	if err := x.addMidstates(int(r.GetMidstatesFrom()), r.GetMidstates()); err != nil {
		if s.content.isRestored(x.list) {
			s.piecesDoNotLeadToDigest(x.list) // otherwise a false list would stay on disk and fail every pull
		}
		return &tracker.LostError{Node: at, Err: err}
	}
	if nodes := append(r.GetNeighbours(), s.route.takeNeighbours()...); len(nodes) > 0 {
		x.connect(nodes)
	}
	return nil
}

// useList makes the owner's piece list that of the blob, and deletes the pieces of another list.
func (c *ownerCall) useList(h *transferpb.ListHeader) error {
	s, at := c.s, c.owner.ID
	list, err := decodeList(h, nil)
	if err == nil && list.Digest() != s.digest {
		err = fmt.Errorf("the list is for %s", list.Digest())
	}
	if err != nil {
		return &tracker.LostError{Node: at, Err: fmt.Errorf("it sent no piece list of this blob: %w", err)}
	}
	return s.useList(list, at)
}

// moved converts a redirect to a MovedError. It also merges the owner's members, because the redirect may come from another
// ring. It records the neighbours in the reply, so that the next call connects to them.
func (c *ownerCall) moved(r *transferpb.RegisterReply) error {
	s := c.s
	if len(r.GetMembers()) > 0 {
		s.e.members.Merge(r.GetMembers())
	}
	s.route.addNeighbours(r.GetNeighbours())
	if r.GetDelegated() {
		s.route.setParent(r.GetRedirect())
		return fmt.Errorf("%w: %w", errDelegated, &tracker.MovedError{Node: r.GetRedirect()})
	}
	if slices.Contains(s.e.blocklist.about(s.digest), r.GetRedirect()) {
		return fmt.Errorf("%s sends this node to %s, which it avoids: %w", c.owner.ID, r.GetRedirect(), oci.ErrUnavailable)
	}
	return &tracker.MovedError{Node: r.GetRedirect()}
}

// ownerCallsListFalse ends the swarm because the owner says that its piece list does not lead to the digest. The pieces are
// deleted, and the clients start again. When the list came from that owner, another node issues the next one.
func (s *blobSwarm) ownerCallsListFalse(owner string) {
	list, _ := s.content.get()
	if list == nil || s.isWhole() || s.failure() != nil {
		return
	}
	from := s.listSender()
	s.fail(&tracker.FalseError{Node: from, Err: &oci.MismatchError{Digest: s.digest, Piece: -1}})
	if from == owner {
		s.e.blocklist.addOwner(s.digest, owner)
	}
	s.log.Warn("owner says that the piece list is false", slog.String("peer", owner), slog.String("sender", from))
	s.cancel()
}

// receiveInline checks and stores a small blob that the owner has sent in one message. When the disk fails, it keeps the blob
// in memory.
func (s *blobSwarm) receiveInline(ctx context.Context, owner member.Member, data []byte) error {
	n := int64(len(data))
	s.e.origins.add(s.digest, owner.ID, n)
	s.e.countReceived(n, owner.Zone)
	wait := s.e.peers.Download.Spend(n)
	s.meter().Add(progress.Report{Moved: time.Now().Add(wait)})
	if err := sleep.For(ctx, wait); err != nil {
		return err
	}
	if oci.FromBytes(s.digest.Algorithm(), data) != s.digest {
		s.log.Error("owner sent another blob", slog.String("peer", owner.ID))
		return s.e.blameSender(s.digest, owner.ID)
	}
	if x := s.current(); x != nil && x.list.Count() == 1 && x.list.Size() == n {
		// Readers wait for the one piece of a partial blob that an earlier fetch has left.
		if err := x.content.writePiece(x.list, 0, data); err != nil {
			return err
		}
		x.noteStored(0, selfHandle, false)
		return nil
	}
	blob, err := s.storeSmall(ctx, data)
	if err == nil {
		return s.useWhole(blob)
	}
	s.log.Warn("small blob not stored; it is served from memory", slog.Any("error", err))
	return s.useSmall(data)
}

func (s *blobSwarm) storeSmall(ctx context.Context, data []byte) (*blobstore.Blob, error) {
	if err := s.e.store.Put(ctx, s.digest, data, s.origin()); err != nil {
		return nil, err
	}
	s.e.tracker.BlobChanged(s.digest)
	return s.e.store.Open(s.digest)
}
