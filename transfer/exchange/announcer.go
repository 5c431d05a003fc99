package exchange

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/support/outbox"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/codec"
	"github.com/pullonce/pullonce/transfer/swarm"
)

// An announcer runs the Exchange streams, on which neighbours tell each other which pieces they have.
type announcer struct {
	*pieceTable
	neighbours *neighbourTable
	slots      *uploadSlots
	uploads    *uploader
	observer   Observer

	offered    bool          // whether a parent has already offered neighbours
	offeredAt  time.Duration // when it did so
	chosen     []string      // offered nodes that were dialed at once
	spare      []string      // offered nodes that have not been needed yet
	wasSeeding bool          // the seeding state last announced
}

// choose selects the nodes to connect to, given the nodes that a parent has offered. For a small blob, it prefers
// recent neighbours from other swarms, which are already connected and probably pulling the same image. The caller
// holds mu.
func (a *announcer) choose(offered []string) []string {
	wanted := swarm.NeighboursFor(a.List.Count())
	if wanted == MaxNeighbours || a.offered {
		return offered
	}

	shared := slices.DeleteFunc(a.recentNeighbours.Keys(), func(id string) bool {
		m, ok := a.lookup(id)
		return (ok && m.Zone != a.cfg.Self.Zone) || a.slowNeighbours.Has(id)
	})
	shared = shared[max(0, len(shared)-wanted):]

	fresh := min(len(offered), max(1, wanted-len(shared))) // use at least one offered node to keep the swarm connected
	a.offered = true
	a.offeredAt = a.now()
	a.chosen, a.spare = offered[:fresh], offered[fresh:]
	return slices.Concat(shared, a.chosen)
}

// findNeighbours looks for more neighbours when the fetcher needs them. If pieces have stopped arriving, it also
// enables requests to other zones. The caller holds mu.
func (a *announcer) findNeighbours(now time.Duration) {
	isStarving := a.fetcher.Starving(now)
	if isStarving {
		a.neighbours.useStandby(a.fetcher)
	}

	if a.role.Passive || !a.fetcher.NeedsPeers(now) {
		return
	}

	hasEnough := a.fetcher.Peers()+a.neighbours.connecting() >= swarm.NeighboursFor(a.List.Count())
	switch {
	case hasEnough && (!isStarving || a.isBusy()):
	case len(a.spare) > 0:
		a.useSpare()
	default:
		a.observer.NeedsNeighbours()
	}
}

// isBusy reports whether local CPU contention could explain late pieces. Connecting to more neighbours would then only
// add load.
func (a *announcer) isBusy() bool {
	return a.peers.IsCPUStarved() && time.Since(a.meter().Report().LastProgress) < timing.MaxHedgeDelay
}

// connect opens an Exchange stream to each node in ids that is not already a neighbour. Errors are only logged, because
// the pieces are also available from other nodes. The caller holds mu.
func (a *announcer) connect(ids []string) {
	for _, id := range ids[:min(len(ids), swarm.MaxNeighbours)] {
		m, ok := a.lookup(id)
		if !ok || id == a.cfg.Self.ID || a.closed {
			continue
		}

		n, err := a.neighbours.add(m)
		if err != nil || len(n.exchanges) > 0 || n.dialing {
			continue
		}

		n.dialing = true
		a.group.Go(func() {
			err := a.call(n)

			a.mu.Lock()
			n.dialing = false
			a.mu.Unlock()
			a.Notify()

			if a.ctx.Err() == nil {
				a.log.Debug("peer left the swarm", slog.String("peer", n.node.ID), slog.Any("error", err))
			}
		})
	}
}

// call opens an Exchange stream to n and runs it until either side closes it. It always returns an error.
func (a *announcer) call(n *neighbour) error {
	ctx, cancel := context.WithCancel(a.ctx)
	defer cancel()
	stream, err := transferpb.NewTransferClient(n.boundConn()).Exchange(ctx)
	if err != nil {
		return err
	}

	own, announced := a.firstHaves()
	if err := stream.Send(own); err != nil {
		return err
	}

	first, err := stream.Recv()
	if err != nil {
		return err
	}

	return a.runStream(n, stream, first, announced)
}

func (a *announcer) accept(stream transferpb.Transfer_ExchangeServer, first *transferpb.Haves) error {
	a.mu.Lock()
	n, err := a.neighbours.add(a.sender(first.GetNode()))
	a.mu.Unlock()
	if err != nil {
		return status.Error(codes.InvalidArgument, "request is missing the node's address")
	}

	own, announced := a.firstHaves()
	if err := stream.Send(own); err != nil {
		return err
	}

	err = a.runStream(n, stream, first, announced)
	if errors.Is(err, outbox.ErrClosed) || errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// firstHaves builds this node's opening message for an Exchange stream. It also returns the pieces that the message
// announces.
func (a *announcer) firstHaves() (*transferpb.Haves, *piece.Bitmap) {
	a.mu.Lock()
	defer a.mu.Unlock()
	id := a.List.ID()
	have := a.fetcher.Bitmap()

	h := a.haves(nil)
	h.Digest = a.List.Digest().String()
	h.List = id[:]
	h.Header = codec.EncodeHeader(a.List.Header())
	h.Bitmap = have.Bytes()
	h.Node = codec.EncodeNode(a.cfg.Self)
	return h, have
}

// haves returns the message that announces new pieces. The caller holds mu.
func (a *announcer) haves(pieces []uint32) *transferpb.Haves {
	return &transferpb.Haves{Load: int32(a.slots.load()), Seeding: a.uploads.isSeeding(), Pieces: pieces}
}

// haveStream is either side of an Exchange stream.
type haveStream interface {
	Send(*transferpb.Haves) error
	Recv() (*transferpb.Haves, error)
	Context() context.Context
}

// runStream runs an Exchange stream until either side closes it, and always returns an error. The caller passes in the
// neighbour's first message and the pieces that this node has already announced.
func (a *announcer) runStream(n *neighbour, stream haveStream, first *transferpb.Haves, announced *piece.Bitmap) error {
	out, err := a.join(n, first, announced)
	if err != nil {
		return err
	}
	defer a.leave(n, out)

	ended := make(chan error, 2)
	a.group.Go(func() { ended <- out.SendAll(stream.Context(), stream.Send) })
	a.group.Go(func() {
		h, err := stream.Recv()
		for ; err == nil; h, err = stream.Recv() {
			a.recordHaves(n, h)
		}
		ended <- err
	})

	select { // both goroutines exit when the stream closes
	case err := <-ended:
		return err
	case <-a.ctx.Done():
		return outbox.ErrClosed
	}
}

// join adds n as a neighbour and records the pieces in its first message. It returns an outbox for messages to n, and
// queues any local pieces that have not been announced yet.
func (a *announcer) join(
	n *neighbour, first *transferpb.Haves, announced *piece.Bitmap,
) (*outbox.Outbox[*transferpb.Haves], error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.closed {
		return nil, outbox.ErrClosed
	}

	have, err := a.compatiblePieces(first)
	if err != nil {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}

	sameZone := a.neighbours.isSameZone(n)
	offered := have
	n.standby = nil
	if !sameZone && !a.role.Gateway {
		n.standby = have
		offered = nil
	}

	if !a.fetcher.AddPeer(n.handle, swarm.PeerInfo{OtherZone: !sameZone, Seeding: first.GetSeeding()}, offered) {
		return nil, status.Error(codes.ResourceExhausted,
			"too many peers are already connected to this node to transfer this blob")
	}

	a.fetcher.SetLoad(n.handle, int(first.GetLoad()))
	a.neighbours.checkHealth(n, a.fetcher)
	a.recentNeighbours.Add(n.node.ID)
	if have.Full() && sameZone && !n.impaired {
		a.uploads.recordHolder(n)
	}

	out := outbox.New[*transferpb.Haves]()
	if pieces := addedPieces(announced, a.fetcher.Bitmap()); len(pieces) > 0 {
		out.Put(a.haves(pieces))
	}
	n.exchanges = append(n.exchanges, out)
	a.Notify()
	return out, nil
}

func addedPieces(before, after *piece.Bitmap) (pieces []uint32) {
	for i := after.Next(0); i >= 0; i = after.Next(i + 1) {
		if !before.Has(i) {
			pieces = append(pieces, uint32(i))
		}
	}
	return pieces
}

// ErrIncompatibleList indicates that two nodes cannot verify each other's pieces.
var ErrIncompatibleList = errors.New("this node has a different list of piece checksums for the blob")

// compatiblePieces returns the pieces in a neighbour's first message, or an error if this node cannot verify them. Both
// nodes must use the same blob size and piece size. They must also use the same piece list, unless one of them has the
// entire blob and has therefore verified its list. The caller holds mu.
func (a *announcer) compatiblePieces(first *transferpb.Haves) (*piece.Bitmap, error) {
	h := first.GetHeader()
	if h.GetSize() != a.List.Size() || h.GetPieceSize() != a.List.PieceSize() {
		return nil, ErrIncompatibleList
	}

	have, err := piece.BitmapFromBytes(a.List.Count(), first.GetBitmap())
	if err != nil {
		return nil, err
	}
	if !a.isCompatibleList(first.GetList()) && !have.Full() {
		return nil, ErrIncompatibleList
	}

	return have, nil
}

// leave closes one of n's streams. If no streams remain, it removes n from the fetcher, which reassigns n's pending
// requests.
func (a *announcer) leave(n *neighbour, out *outbox.Outbox[*transferpb.Haves]) {
	out.Close()
	a.mu.Lock()
	defer a.mu.Unlock()
	n.exchanges = slices.DeleteFunc(n.exchanges, func(o *outbox.Outbox[*transferpb.Haves]) bool { return o == out })
	if len(n.exchanges) == 0 {
		a.fetcher.RemovePeer(n.handle)
		a.Notify()
	}
}

func (a *announcer) recordHaves(n *neighbour, h *transferpb.Haves) {
	a.mu.Lock()
	defer a.mu.Unlock()
	pieces := h.GetPieces()
	if n.standby == nil {
		a.fetcher.Have(n.handle, pieces)
	} else {
		for _, i := range pieces {
			if int64(i) < int64(n.standby.Len()) {
				n.standby.Set(int(i))
			}
		}
	}

	a.fetcher.SetLoad(n.handle, int(h.GetLoad()))
	a.fetcher.SetSeeding(n.handle, h.GetSeeding())
	if !n.impaired {
		a.uploads.recordPeerPieces(n, pieces)
	}
	a.Notify()
}

// announcePieces notifies neighbours of new pieces and of changes to the seeding state. The caller holds mu.
func (a *announcer) announcePieces(now time.Duration) {
	send := func(n *neighbour, pieces []uint32) {
		if len(n.exchanges) > 0 {
			n.exchanges[0].Put(a.haves(pieces))
		}
	}

	for _, b := range a.fetcher.Haves(now) {
		send(a.neighbours.byHandle[b.Peer], slices.Clone(b.Pieces))
	}

	if seeding := a.uploads.isSeeding(); seeding != a.wasSeeding {
		a.wasSeeding = seeding
		for _, n := range a.neighbours.byHandle {
			send(n, nil)
		}
	}
}
