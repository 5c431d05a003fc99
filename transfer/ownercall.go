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
	"github.com/pullonce/pullonce/internal/sleep"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/piece"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// An ownerCall is this node's registration with another node, which leads the swarm of the blob.
type ownerCall struct {
	s      *blobSwarm
	owner  member.Member
	conn   *peers.Conn
	stream transferpb.Transfer_RegisterClient
	repo   oci.Repository // through which the blob is requested
}

// register joins the swarm that a node leads, and blocks until the blob is whole or the node cannot help. without are
// nodes that count as lost. token lets the owner read a private repository; "" for none. When the blob is whole,
// register returns nil, and the stream to the owner stays open in the background until the swarm ends, so that the
// owner can send others to this node. Otherwise its error tells tracker.AskOwner which node to ask next.
func (s *blobSwarm) register(ctx context.Context, owner member.Member, without []string, token string) error {
	conn, err := s.e.peers.Conn(owner.PeerAddr)
	if err != nil {
		return &tracker.LostError{Node: owner.ID, Err: err}
	}
	c := &ownerCall{s: s, owner: owner, conn: conn, repo: s.repository()}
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
		Ahead: !s.wanted.Load(), Digest: s.digest.String(), Upstream: c.repo.Upstream, Repository: c.repo.Path, Size: s.claimedSize(),
		Node: encodeNode(s.e.cfg.Self), Lost: without, Tried: s.route.triedNodes(), RingHash: s.e.members.View().Hash(),
		Token: token, DownloadLimit: s.e.peers.Download.Rate(),
	}
	if q.GetSize() > maxUnprovenList { // the owner may trust this node, but not the member that has named the size
		q.Size = s.provenSize()
	}
	if x := s.current(); x != nil {
		q.Neighbours = int32(x.neighbourCount())
		q.List, q.Midstates, q.Have = encodeHeader(x.list.Header()), x.list.Midstates(1), x.offered().Bytes()
	}
	return q
}

// ownerCheck is how often a registered node looks whether it needs more neighbours.
const ownerCheck = 100 * time.Millisecond

// maxIdle is how long this node waits for the next piece from the swarm of an owner that has the whole blob. Then it leaves the
// owner: it answers, but sends nothing. An owner that still waits for the upstream gets as long as it needs, if it is trusted.
const maxIdle = time.Minute

// await blocks until the blob is whole, and returns nil, or until the call has ended, and returns the error from ended. It
// also fails when ctx ends, and with oci.ErrUnavailable when no piece has come for maxIdle; the owner is then avoided for a
// while. That limit does not apply to a blob in memory, or while a trusted owner still reads the upstream. await tells the
// owner when the blob is whole on disk. Meanwhile it asks the owner for more neighbours when they are needed, and tells it
// when a client wants a blob that was only fetched ahead. cancel ends the call.
func (c *ownerCall) await(ctx context.Context, ended <-chan error, cancel func()) error {
	look := time.NewTicker(ownerCheck)
	defer look.Stop()
	pieces, since := c.s.pieceCount(), time.Now()
	patient := c.s.e.tracker.IsTrusted(c.owner.ID)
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
		x := c.s.current()
		n, waitsForUpstream := c.s.pieceCount(), x == nil || x.list.Known() < x.list.Count()
		if n != pieces || patient && waitsForUpstream || c.s.content.isInMemory() {
			pieces, since = n, time.Now()
		} else if time.Since(since) > maxIdle {
			cancel()
			<-ended // a late list of this owner must not replace that of the next one, whose midstates would vouch for it
			c.s.e.distrust.addOwner(c.s.digest, c.owner.ID)
			return fmt.Errorf("no piece of %s for %v from the swarm of %s: %w", c.s.digest, maxIdle, c.owner.ID, oci.ErrUnavailable)
		}
		// When a Send fails, the stream has ended, and receive returns why.
		if !toldWanted && c.s.wanted.Load() {
			_ = c.stream.Send(&transferpb.RegisterRequest{Wanted: true})
			toldWanted = true
		}
		if x != nil {
			if more, stalled := x.needsNeighbours(); more {
				_ = c.stream.Send(&transferpb.RegisterRequest{More: true, Stalled: stalled, Neighbours: int32(x.neighbourCount())})
			}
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
				return fmt.Errorf("%s sends pieces that do not match: %w", id, oci.ErrUnavailable)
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

// handle processes one reply of the owner: an error, a redirect, a whole small blob, or the piece list, hash states and
// neighbours, to which it connects. It returns an error when the call must end: the owner's error, a LostError when the piece
// list or a hash state is invalid, or a MovedError. A MovedError names the node of a redirect, or this node when each of
// several nodes waits for the next one. When the owner reports a digest mismatch, handle also ends the swarm; see
// ownerCallsListFalse. It does the same when the owner's midstates do not fit a restored list.
func (c *ownerCall) handle(ctx context.Context, r *transferpb.RegisterReply) error {
	s, at := c.s, c.owner.ID
	s.e.peers.MarkAlive(at)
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
		s.noteAnswer(c.repo, at) // the owner has asked the repository
		return s.receiveInline(ctx, c.owner, r.GetInline())
	}
	if r.GetList() != nil {
		if err := c.useList(ctx, r.GetList()); err != nil {
			return err
		}
	}
	x := s.current()
	if x == nil {
		return nil // a heartbeat before there is a list
	}
	if err := x.addMidstates(int(r.GetMidstatesFrom()), r.GetMidstates(), r.GetTrusted() && s.e.tracker.IsTrusted(at)); err != nil {
		if s.content.isRestored(x.list) {
			s.piecesDoNotLeadToDigest(x.list) // otherwise a false list would stay on disk and fail every pull
		}
		return &tracker.LostError{Node: at, Err: err}
	}
	if nodes := append(r.GetNeighbours(), s.route.takeHolders()...); len(nodes) > 0 {
		x.connect(nodes)
	}
	return nil
}

// useList makes the owner's piece list that of the blob, and deletes the pieces of another list. A list from a trusted owner
// also confirms that the repository has the blob. It fails with a LostError when the list is not one of this blob, or is for
// too many bytes (see checkListSize). It also fails when the partial blob cannot be opened or the swarm is over.
func (c *ownerCall) useList(ctx context.Context, h *transferpb.ListHeader) error {
	s, at := c.s, c.owner.ID
	list, err := decodeList(h, nil)
	if err == nil && list.Digest() != s.digest {
		err = fmt.Errorf("the list is for %s", list.Digest())
	}
	if err != nil {
		return &tracker.LostError{Node: at, Err: fmt.Errorf("it sent no piece list of this blob: %w", err)}
	}
	if err := s.checkListSize(ctx, list, at); err != nil {
		return &tracker.LostError{Node: at, Err: err}
	}
	s.noteAnswer(c.repo, at)
	return s.useList(list, at)
}

// maxUnprovenList is the size of the largest blob, in bytes, for which checkListSize believes a member without a question. A member
// can also make this node fetch real blobs of this size.
const maxUnprovenList = 1 << 30

// minMemberPiece is the size of the smallest pieces, in bytes, that an ordinary member may cut a blob into. The list stays with the blob,
// so tiny pieces would slow down its transfers for ever.
const minMemberPiece = 256 << 10

// checkListSize fails when the pieces of an ordinary member's list are smaller than minMemberPiece. It also fails when the piece
// list that a node has sent is for more bytes than the blob has: making space for them would evict other blobs.
//
// A client of this node, or a trusted one, knows the size from the manifest. If none has named it,
// checkListSize believes trusted nodes, and smaller lists. Otherwise it calls askSize.
// It fails when that question fails, and accepts the list when the answer has no size.
func (s *blobSwarm) checkListSize(ctx context.Context, list *piece.List, from string) error {
	if list.PieceSize() < minMemberPiece && !s.e.tracker.IsTrusted(from) {
		return fmt.Errorf("%s cuts %s into pieces of only %d bytes", from, s.digest, list.PieceSize())
	}
	size := s.provenSize()
	if size == 0 && (list.Size() <= maxUnprovenList || s.e.tracker.IsTrusted(from)) {
		return nil
	}
	if size == 0 {
		var err error
		if size, err = s.askSize(ctx); err != nil {
			return fmt.Errorf("size of %s, for the piece list of %s: %w", s.digest, from, err)
		}
		if size < 0 { // the upstream does not say it
			return nil
		}
	}
	if list.Size() > size {
		return fmt.Errorf("%s says that %s has %d bytes, it has %d", from, s.digest, list.Size(), size)
	}
	return nil
}

// askSize returns the size that statBlob reports for the present reader, or -1 if the upstream names none. It fails as statBlob does.
// For clients of this node it keeps the answer: a member that repeats its list must not use up this node's limit for questions.
func (s *blobSwarm) askSize(ctx context.Context) (int64, error) {
	if size := s.askedSize.Load(); size != 0 {
		return size, nil
	}
	r := s.reader()
	a, err := s.e.statBlob(ctx, r, s.digest)
	if err == nil && r.Node == "" {
		s.askedSize.Store(a.Size)
	}
	return a.Size, err
}

// statBlob asks for the size of a blob: the catalog if the blob is hosted, and otherwise a trusted node, which asks the upstream. It fails
// with the error of the answer, such as oci.ErrNotFound.
//
// For another node, this node asks the upstream itself. Trusted nodes limit its questions, and a member must not use up that limit.
func (e *Engine) statBlob(ctx context.Context, r Reader, d oci.Digest) (tracker.Answer, error) {
	q := tracker.Question{Kind: tracker.StatBlob, Repository: r.Repository, Reference: oci.Reference{Digest: d}, Token: r.Token}
	here := func(ctx context.Context) (tracker.Answer, error) { return e.documents.Document(ctx, q) }
	if e.isHosted(r.Repository) || r.Node != "" {
		return here(ctx)
	}
	return e.tracker.Ask(ctx, d.String(), q, here)
}

// moved converts a redirect to a *tracker.MovedError that names the target node. It returns oci.ErrUnavailable instead
// when the target has lied about this blob. In both cases it adds the reply's members to this node's list of members.
// For a hosted blob it also records the reply's holders, so that the next owner call connects to them.
func (c *ownerCall) moved(r *transferpb.RegisterReply) error {
	s := c.s
	if len(r.GetMembers()) > 0 {
		s.e.members.Merge(r.GetMembers())
	}
	if s.isHosted() {
		s.route.addHolders(r.GetNeighbours())
	}
	if slices.Contains(s.e.distrust.about(s.digest), r.GetRedirect()) {
		return fmt.Errorf("%s sends this node to %s, which has lied: %w", c.owner.ID, r.GetRedirect(), oci.ErrUnavailable)
	}
	return &tracker.MovedError{Node: r.GetRedirect()}
}

// ownerCallsListFalse ends the swarm because the owner says that its piece list does not lead to the digest. The pieces are
// deleted, and the clients start again. The owner is avoided for a while when the list is its own, or when it has said so
// before. It does nothing when the blob is whole or has no list.
func (s *blobSwarm) ownerCallsListFalse(owner string) {
	list, _ := s.content.get()
	if list == nil || s.isWhole() || s.failure() != nil {
		return
	}
	from := s.listSender()
	s.fail(&tracker.FalseError{Node: from, Err: &oci.MismatchError{Digest: s.digest, Piece: -1}})
	s.e.distrust.addAccuser(s.digest, owner, from == owner)
	s.log.Warn("owner says that the piece list is false", slog.String("peer", owner), slog.String("sender", from))
	s.cancel()
}

// receiveInline stores a small blob that the owner has sent in one message; when the disk fails, it keeps the blob in
// memory. It waits for the download limit. It fails with a FalseError when the data does not match the digest, and then
// avoids the owner for this blob.
func (s *blobSwarm) receiveInline(ctx context.Context, owner member.Member, data []byte) error {
	n := int64(len(data))
	s.e.origins.add(s.digest, owner.ID, n)
	s.e.countReceived(n, owner.Zone)
	if err := sleep.For(ctx, s.e.peers.Download.Spend(n)); err != nil {
		return err
	}
	if oci.FromBytes(s.digest.Algorithm(), data) != s.digest {
		s.log.Error("owner sent another blob", slog.String("peer", owner.ID))
		return s.e.distrustSender(s.digest, owner.ID)
	}
	if x := s.current(); x != nil && x.list.Count() == 1 && x.list.Size() == n {
		// Readers wait for the one piece of a partial blob that an earlier fetch has left.
		if err := x.content.writePiece(x.list, 0, data); err != nil {
			return err
		}
		x.noteStored(0, selfHandle, false)
		return nil
	}
	err := s.e.store.Put(ctx, s.digest, data, s.origin())
	if err == nil {
		s.e.tracker.BlobChanged(s.digest)
		var blob *blobstore.Blob
		if blob, err = s.e.store.Open(s.digest); err == nil {
			return s.useWhole(blob)
		}
	}
	s.log.Warn("small blob not stored; it is served from memory", slog.Any("error", err))
	return s.useSmall(data)
}
