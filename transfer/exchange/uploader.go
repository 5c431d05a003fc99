package exchange

import (
	"context"
	"errors"
	"log/slog"
	"math"
	"slices"
	"time"

	"google.golang.org/grpc/mem"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/support/sleep"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/codec"
	"github.com/pullonce/pullonce/transfer/swarm"
)

const (
	minScatters     = 4 // pieces scattered concurrently on a low-latency network
	scattersPerNode = 2 // pieces scattered concurrently per receiver; raised if there are few receivers
)

// An uploader serves piece requests and scatters new pieces to registered nodes. Its methods must be called with mu
// held, except for sendPiece, sendScatter, admit and attach.
type uploader struct {
	*pieceTable
	neighbours *neighbourTable
	slots      *uploadSlots

	roster    *swarm.Roster       // nil until the first node registers
	receivers map[swarm.Peer]bool // nodes that accept unrequested pieces; true once added to the seeder
	scatters  map[swarm.Scatter]openScatter
	pipeline  pipeline      // limits how many pieces are scattered concurrently
	busyUntil time.Duration // peers that got a busy reply may retry until this time
}

type openScatter struct {
	upload *upload
	cancel context.CancelFunc
}

func (u *uploader) sendPiece(ctx context.Context, q *transferpb.PieceRequest) (*bulk.Message, error) {
	// Wait briefly for the upload rate limit. Replying "busy" immediately would make the neighbour poll, but waiting
	// too long would look like a stall.
	if err := sleep.For(ctx, min(u.peers.Upload.Delay(), timing.MinHedgeDelay)); err != nil {
		return nil, err
	}

	head := &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_ABSENT}
	reply := &bulk.Message{Head: head}
	up := u.admit(ctx, q, head)
	if up == nil {
		head.Progress = codec.EncodeProgress(u.sendProgress())
		return reply, nil
	}

	unencrypted := peers.OnUnencryptedLane(ctx)
	if err := u.attach(ctx, reply, int(q.GetPiece()), unencrypted, func() { up.end(true) }); err != nil {
		up.abandon()
		if ctx.Err() != nil {
			return nil, err
		}
		u.log.Warn("cannot read a piece", slog.Any("error", err))
		return reply, nil
	}

	head.Status = transferpb.PieceReply_STATUS_OK
	return reply, nil
}

// attach adds piece i to m, and arranges for sent to be called once the piece is written to the socket. If asFile is
// true, it attaches a file where possible so that sendfile can be used.
//
// If sendfile hits a disk error, the lane appears to have broken. The real cause is detected only when the piece is
// read into a buffer to be resent.
func (u *uploader) attach(ctx context.Context, m *bulk.Message, i int, asFile bool, sent func()) error {
	_, size := u.List.Bounds(i)
	if asFile {
		if f := u.store.OpenPiece(u.List, i); f != nil {
			m.File = &bulk.Section{File: f, Size: size, Close: func() {
				_ = f.Close()
				sent()
			}}
			u.traffic.AddSent(size)
			return nil
		}
	}

	buf, err := u.ReadPiece(ctx, i)
	if err != nil {
		return err
	}
	if ctx.Err() != nil { // gRPC would never release the buffer
		u.buffers.Put(buf)
		return ctx.Err()
	}

	m.Data = mem.BufferSlice{mem.NewBuffer(buf, recycler{u.Resources, sent})}
	u.traffic.AddSent(size)
	return nil
}

// admit starts an upload for the requested piece. It returns nil if the request is invalid or this node is busy. For a
// valid request, it reports this node's load and any busy status in head.
func (u *uploader) admit(ctx context.Context, q *transferpb.PieceRequest, head *transferpb.PieceReply) *upload {
	u.mu.Lock()
	defer u.mu.Unlock()
	i := int(q.GetPiece())
	to := u.neighbours.byID[q.GetNode()]
	if u.closed || to == nil || !u.isCompatibleList(q.GetList()) || !u.fetcher.Has(i) {
		return nil
	}

	_, size := u.List.Bounds(i)
	scatter, isScattered := u.scatters[swarm.Scatter{Peer: to.handle, Piece: i}]
	isInFlight := isScattered && !scatter.upload.isOvertaken()
	isUrgent := q.GetUrgent() || q.GetOnlySource()

	up := u.slots.begin(ctx, to, size, func(shares *swarm.Uploads) bool {
		if isInFlight || !shares.Admit(to.handle, isUrgent, u.now()) {
			return false
		}

		// Check the seeder last, because its Admit marks the piece as sent.
		if u.isSeeding() && !u.roster.Seeder().Admit(to.handle, i, q.GetOnlySource()) {
			shares.Done(to.handle)
			return false
		}
		return true
	})

	head.Load = int32(u.slots.load())
	if up == nil {
		head.Status = transferpb.PieceReply_STATUS_BUSY
		u.busyUntil = u.now() + timing.SeedTime
		u.traffic.Busy.Add(1)
		limitWait(u.peers.Upload, u.meter())
	}
	return up
}

func (u *uploader) expectsRetry() bool { return u.now() < u.busyUntil }

// ensureRoster returns the roster of nodes in the swarm. The first call creates the roster and adds this node and its
// pieces.
func (u *uploader) ensureRoster() *swarm.Roster {
	if u.roster != nil {
		return u.roster
	}

	cfg := swarm.DefaultRoster(u.List.Count())
	// Limit how many pieces the seeder sends concurrently, so that on a slow link each piece arrives and is forwarded
	// sooner.
	cfg.Seeder.Slots = u.pipeline.depth
	cfg.Seeder.PerPeer = scattersPerNode
	cfg.Connected = func(a, b swarm.Peer) bool { // only this node's own connections are known
		if a != selfHandle && b != selfHandle {
			return false
		}
		n := u.neighbours.byHandle[max(a, b)]
		return n != nil && u.peers.Connected(n.node.PeerAddr)
	}

	u.roster = swarm.NewRoster(cfg, newRand())
	u.receivers = make(map[swarm.Peer]bool)
	u.roster.JoinOwner(selfHandle, u.fetcher.Bitmap())
	u.seedAll()
	return u.roster
}

// addReceiver adds a registered node that accepts unrequested pieces. Scattering starts only when the receivers
// outnumber the blob's other holders. Until then, receivers can request pieces from those holders, and the seeder might
// send a piece that they have already requested.
func (u *uploader) addReceiver(p swarm.Peer, otherHolders int) {
	u.receivers[p] = false
	if len(u.receivers) <= otherHolders {
		return
	}

	for receiver, isTarget := range u.receivers {
		if !isTarget {
			u.roster.Seeder().AddTarget(receiver, nil)
			u.receivers[receiver] = true
		}
	}
}

// mayScatter reports whether this node is a root or gateway and a peer has registered with it.
func (u *uploader) mayScatter() bool { return u.roster != nil && u.role.hasOwnPieces() }

// isSeeding reports whether this node still has pieces that were never sent to another node.
func (u *uploader) isSeeding() bool {
	return u.mayScatter() && !u.roster.Seeder().Done() && u.roster.Seeder().HasTargets()
}

// seed queues piece i, which no other node has, for scattering.
func (u *uploader) seed(i int) {
	if u.roster != nil {
		u.roster.Seeder().Add(i)
	}
}

// seedAll queues all local pieces. The seeder skips any that a registered node already has.
func (u *uploader) seedAll() {
	if !u.mayScatter() {
		return
	}
	have := u.fetcher.Bitmap()
	for i := have.Next(0); i >= 0; i = have.Next(i + 1) {
		u.seed(i)
	}
}

func (u *uploader) setSlack(slack time.Duration) {
	if u.roster != nil {
		u.roster.Seeder().SetSlack(slack)
	}
}

func (u *uploader) recordHolder(n *neighbour) {
	if u.roster != nil {
		u.roster.Join(n.handle, false, piece.FullBitmap(u.List.Count()), 0)
	}
}

// recordPeerPieces records that n has the given pieces, so that they are no longer scattered.
func (u *uploader) recordPeerPieces(n *neighbour, pieces []uint32) {
	if u.roster == nil {
		return
	}
	u.roster.Have(n.handle, pieces)
	u.roster.Seeder().RecordPeerPieces(pieces)

	// Stop sending these pieces to other nodes. Let transfers to n continue: a receiver announces a piece before it
	// replies, so such a transfer may be about to succeed.
	u.cancelScatters(func(p swarm.Scatter) bool {
		return p.Peer != n.handle && slices.Contains(pieces, uint32(p.Piece))
	})
}

func (u *uploader) stopScattersTo(n *neighbour) {
	if u.roster != nil {
		u.roster.Seeder().RemoveTarget(n.handle)
		u.cancelScatters(func(p swarm.Scatter) bool { return p.Peer == n.handle })
	}
}

func (u *uploader) cancelScatters(match func(swarm.Scatter) bool) {
	for p, open := range u.scatters {
		if match(p) {
			open.cancel()
		}
	}
}

// scatterPieces starts sending the pieces that no other node has yet. Each piece goes to one registered node. An
// overdue piece is also sent to a second node, and the slower transfer is cancelled. scatterPieces returns how long to
// wait before calling it again.
func (u *uploader) scatterPieces(now time.Duration) (wait time.Duration) {
	if !u.mayScatter() {
		return math.MaxInt64
	}

	s := u.roster.Seeder()
	slots := u.slots.free(u.List.PieceSize())
	for p, open := range u.scatters {
		if u.neighbours.byHandle[p.Peer].isActive() {
			s.Progress(p.Peer, p.Piece, now)
		} else if open.upload.isOvertaken() {
			s.RemoveTarget(p.Peer) // send this node only the pieces that it requests
		}
		if p.Piece == 0 && u.neighbours.registered() == 1 {
			slots = 0 // send the first piece alone, because a client is waiting for it
		}
	}

	for _, p := range s.Next(now, slots) {
		u.scatter(p)
	}
	s.Overdue() // discard the list of overdue transfers; they keep running

	wait = math.MaxInt64
	if u.isSeeding() {
		wait = limitWait(u.peers.Upload, u.meter()) // heartbeats report the wait to peers as progress
	}
	if at, ok := s.NextWake(now); ok {
		wait = min(wait, at-now)
	}
	return wait
}

// scatter starts a goroutine that sends a piece to a registered node, and reports the result to the seeder.
func (u *uploader) scatter(p swarm.Scatter) {
	n := u.neighbours.byHandle[p.Peer]
	s := u.roster.Seeder()
	if _, ok := u.scatters[p]; ok { // an overdue transfer of this piece to this node is still running
		return
	}
	if !u.fetcher.Has(p.Piece) {
		s.Rejected(p.Peer, p.Piece, true, u.now())
		return
	}

	_, size := u.List.Bounds(p.Piece)
	up := u.slots.begin(u.ctx, n, size, func(shares *swarm.Uploads) bool {
		if shares.Exhausted(p.Peer) {
			return false
		}
		shares.Force(p.Peer)
		return true
	})
	if up == nil {
		s.Rejected(p.Peer, p.Piece, false, u.now())
		return
	}

	ctx, cancel := context.WithCancel(u.ctx)
	u.scatters[p] = openScatter{up, cancel}

	u.group.Go(func() {
		defer cancel()
		reply, err := u.sendScatter(ctx, n, p.Piece)
		up.end(err == nil) // a call that fails early never releases its buffer, so end the upload here

		u.mu.Lock()
		defer u.mu.Unlock()
		delete(u.scatters, p)

		switch now := u.now(); {
		case err != nil && ctx.Err() != nil: // cancelled, usually because another node has the piece
			s.Rejected(p.Peer, p.Piece, true, now)
		case err != nil:
			s.Failed(p.Peer, p.Piece, now)
		case reply.GetAccepted():
			u.meter().Record() // this is progress for all nodes, since the receiver shares the piece
			u.pipeline.record(size, time.Since(up.began), len(u.scatters)+1)
			s.SetSlots(u.pipeline.depth)
			u.slots.resize(u.pipeline.extra())
			s.Acked(p.Peer, p.Piece, now)
			u.roster.Have(p.Peer, []uint32{uint32(p.Piece)})
			u.cancelScatters(func(other swarm.Scatter) bool { return other.Piece == p.Piece })
		default:
			s.Rejected(p.Peer, p.Piece, reply.GetHad(), now)
		}

		u.Notify()
	})
}

func (u *uploader) sendScatter(ctx context.Context, n *neighbour, i int) (*transferpb.ScatterReply, error) {
	id := u.List.ID()
	reply := &transferpb.ScatterReply{}
	head := &transferpb.ScatterRequest{
		Digest: u.List.Digest().String(),
		List:   id[:],
		Piece:  int32(i),
		Node:   u.cfg.Self.ID,
	}

	_, size := u.List.Bounds(i)
	err := n.conn.Load().TransferPiece(ctx, n.node.ID, size, func(conn peers.Invoker, isUnencrypted bool) error {
		request := &bulk.Message{Head: head}
		if err := u.attach(ctx, request, i, isUnencrypted, func() {}); err != nil {
			return err
		}

		u.traffic.Scatters.Add(1)
		err := conn.Invoke(ctx, transferpb.Transfer_Scatter_FullMethodName, request, reply)
		if err == nil && !reply.GetAccepted() && !reply.GetHad() {
			return peers.ErrDeclined
		}
		return err
	})
	if errors.Is(err, peers.ErrDeclined) {
		return reply, nil
	}
	return reply, err
}
