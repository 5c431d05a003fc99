package exchange

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/progress"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/codec"
	"github.com/pullonce/pullonce/transfer/swarm"
)

// A downloader requests pieces from other nodes and receives scattered pieces.
type downloader struct {
	*pieceTable
	neighbours *neighbourTable
	uploads    *uploader
	observer   Observer

	requests map[swarm.Request]openRequest
	pipeline pipeline // limits concurrent requests
}

type openRequest struct {
	cancel        context.CancelFunc
	sent          time.Duration
	received      int64  // bytes that the connection had received when the request was sent
	totalReceived int64  // the same for the whole node
	releaseBudget func() // subtracts the piece from Resources.receiving; idempotent
}

var (
	errBusy     = fmt.Errorf("%w: peer is busy", peers.ErrDeclined)
	errNoPiece  = fmt.Errorf("%w: peer does not have the piece", peers.ErrDeclined)
	errNotSaved = errors.New("piece could not be stored")
)

// firstRequests is the limit on concurrent requests until the first piece arrives. More requests would delay the piece
// that the client needs.
const firstRequests = 2

// maxGap is the longest pause allowed in a peer's data before the peer is considered idle. It allows for one TCP
// retransmission.
const maxGap = 2 * timing.Tick

// requestPieces starts and cancels requests as directed by the fetcher. It returns how long to wait for the download
// rate limit; see limitWait. The caller holds mu.
func (d *downloader) requestPieces(now time.Duration) time.Duration {
	d.recordProgress(now)
	d.cancelUnneeded() // must precede Next, which may reissue a cancelled request
	for _, r := range d.fetcher.Next(now, d.requestLimit()) {
		d.request(r)
	}
	d.cancelUnneeded()

	if d.role.Passive || !d.fetcher.HasCandidates() {
		return math.MaxInt64
	}

	// Record progress while blocked on the memory budget, so that the wait is not mistaken for a stall.
	if len(d.requests) == 0 && d.requestable(d.List.PieceSize()) == 0 {
		d.meter().Record()
	}
	return limitWait(d.peers.Download, d.meter())
}

// requestLimit returns how many more pieces may be requested now. It applies the download rate limit before requests
// are sent, because a request throttled in flight would look overdue and be sent to a second neighbour.
func (d *downloader) requestLimit() int {
	if d.role.Passive {
		return 0
	}
	limit := min(d.requestable(d.List.PieceSize()), d.peers.Download.Allows(d.List.PieceSize()))
	if d.fetcher.Count() == 0 {
		first := firstRequests
		if d.neighbours.connecting() > 0 { // ask different neighbours, in case one is slow
			first = min(first, d.fetcher.Peers())
		}
		limit = min(limit, max(0, first-d.fetcher.Outstanding()))
	}
	return limit
}

// recordProgress tells the scheduler and the blob's meter which requests are still receiving data. It also releases the
// memory budget held by requests to unresponsive peers.
func (d *downloader) recordProgress(now time.Duration) {
	typical := d.pieceTimes.Recent() // measured across all swarms, because a small blob provides too few samples
	for r, open := range d.requests {
		n := d.neighbours.byHandle[r.Peer]
		if min(now-open.sent, n.conn.Load().IdleTime()) > timing.MinHedgeDelay {
			open.releaseBudget()
		}

		d.meter().Add(progress.Report{LastProgress: n.conn.Load().LastData()})
		isLate := typical > 0 && now-open.sent > 4*typical
		if n.isActive() && !isLate {
			d.fetcher.Progress(r.Peer, r.Piece, now)
		}

		lastData := max(open.sent, now-time.Since(n.conn.Load().LastData()))
		d.fetcher.Postpone(r.Peer, r.Piece, lastData+maxGap)

		if lastData > open.sent { // until data arrives, the delay may only be latency
			_, size := d.List.Bounds(r.Piece)
			received := n.conn.Load().Received() - open.received
			d.fetcher.SetReceived(r.Peer, r.Piece, float64(received)/float64(size), now)
		}
	}
}

// markSlowNeighbours marks the neighbours that send little although this node's link is mostly idle. It reports whether
// other nodes might be faster. The caller holds mu.
func (d *downloader) markSlowNeighbours(now time.Duration) (needsOthers bool) {
	if !d.fetcher.HasHolder() || d.peers.IsCPUStarved() {
		return false
	}

	patience := d.link.patience()
	for r, open := range d.requests {
		n := d.neighbours.byHandle[r.Peer]
		_, size := d.List.Bounds(r.Piece)
		hasArrived := n.conn.Load().Received()-open.received >= size // the piece may be waiting for the disk
		elapsed := now - open.sent
		if elapsed < patience || hasArrived {
			continue
		}

		usage, isKnown := d.link.usage(elapsed, d.totalReceived()-open.totalReceived)
		if usage >= 0.5 {
			continue
		}

		needsOthers = true
		if isKnown && len(d.slowNeighbours.Keys()) < maxSlowNeighbours {
			d.slowNeighbours.Add(n.node.ID)
			d.fetcher.SetSlow(r.Peer, true)
		}
	}
	return needsOthers
}

// isDuplicated reports whether the piece of r has also been requested from another neighbour. The caller holds mu.
func (d *downloader) isDuplicated(r swarm.Request) bool {
	for other := range d.requests {
		if other.Piece == r.Piece && other.Peer != r.Peer {
			return true
		}
	}
	return false
}

func (d *downloader) cancelUnneeded() {
	for _, unneeded := range d.fetcher.Cancels() {
		for r, open := range d.requests {
			if r.Peer == unneeded.Peer && r.Piece == unneeded.Piece {
				open.cancel()
				delete(d.requests, r)
			}
		}
	}
}

// request starts a goroutine that fetches, checks and stores a piece. The caller holds mu.
func (d *downloader) request(r swarm.Request) {
	n := d.neighbours.byHandle[r.Peer]
	ctx, cancel := context.WithCancel(d.ctx)

	_, size := d.List.Bounds(r.Piece)
	d.peers.Download.Spend(size)
	d.receiving.Add(size)

	open := openRequest{
		cancel:        cancel,
		sent:          d.now(),
		received:      n.conn.Load().Received(),
		totalReceived: d.totalReceived(),
		releaseBudget: sync.OnceFunc(func() { d.receiving.Add(-size) }),
	}
	d.requests[r] = open

	d.group.Go(func() {
		defer cancel()
		err := n.conn.Load().TransferPiece(ctx, n.node.ID, size, func(conn peers.Invoker, isUnencrypted bool) error {
			return d.fetchPiece(ctx, conn, isUnencrypted, n, r)
		})
		open.releaseBudget()

		if errors.Is(err, errBusy) || errors.Is(err, errNoPiece) {
			d.peers.Download.Refund(size)
		}
		if err != nil && ctx.Err() == nil {
			d.logBadPiece(n.node.ID, r.Piece, err)
		}

		d.mu.Lock()
		defer d.mu.Unlock()
		defer d.Notify()
		if err == nil {
			took := d.now() - open.sent
			d.pieceTimes.Observe(took)
			if size == d.List.PieceSize() {
				d.link.record(took, d.totalReceived()-open.totalReceived, r.Duplicate || d.isDuplicated(r))
			}
			d.pipeline.record(size, took, len(d.requests))
			d.fetcher.SetOutstanding(d.pipeline.depth)
			d.recordStored(r.Piece, r.Peer, true)
		}

		if err != nil && ctx.Err() != nil && d.fetcher.Has(r.Piece) {
			d.traffic.Duplicates.Add(1) // cancelled too late to avoid most of the transfer
		}
		if ctx.Err() != nil {
			return // keep d.requests[r], which may belong to a newer request
		}

		delete(d.requests, r)
		if err != nil {
			d.requestFailed(n, r, err)
		}
	})
}

// fetchPiece fetches one piece from a neighbour, verifies it and stores it.
func (d *downloader) fetchPiece(
	ctx context.Context, conn peers.Invoker, isUnencrypted bool, n *neighbour, r swarm.Request,
) error {
	id := d.List.ID()
	head := &transferpb.PieceReply{}
	reply := &bulk.Message{Head: head}
	err := conn.Invoke(ctx, transferpb.Transfer_Piece_FullMethodName, &transferpb.PieceRequest{
		Digest:     d.List.Digest().String(),
		List:       id[:],
		Piece:      int32(r.Piece),
		Node:       d.cfg.Self.ID,
		OnlySource: r.LastResort,
		Urgent:     r.Urgent(),
	}, reply)
	if err != nil {
		return err
	}
	defer reply.Free()

	d.mu.Lock()
	d.fetcher.SetLoad(r.Peer, int(head.GetLoad()))
	d.mu.Unlock()

	switch head.GetStatus() {
	case transferpb.PieceReply_STATUS_OK:
		return d.savePiece(ctx, r.Piece, reply.Data, n)
	case transferpb.PieceReply_STATUS_BUSY:
		if !isUnencrypted {
			d.meter().Add(codec.DecodeProgress(head.GetProgress()))
		}
		return errBusy
	default:
		return errNoPiece
	}
}

// requestFailed reports a failure to the fetcher so that it can try another neighbour. Corrupt pieces are handled by
// blameForPiece. The caller holds mu.
func (d *downloader) requestFailed(n *neighbour, r swarm.Request, err error) {
	now := d.now()
	switch {
	case oci.IsMismatch(err):
		d.blameForPiece(n, r.Piece)
	case errors.Is(err, errBusy):
		d.fetcher.Busy(r.Peer, r.Piece, now, 0)
	case errors.Is(err, errNoPiece):
		d.fetcher.Failed(r.Peer, r.Piece, swarm.Gone, now)
	default:
		d.fetcher.Failed(r.Peer, r.Piece, swarm.Broken, now)
	}
}

// receiveScatter verifies and stores a scattered piece. It returns an error only if a corrupt piece arrives on an
// unencrypted lane, in which case the sender must retry over TLS.
func (d *downloader) receiveScatter(
	ctx context.Context, b *bulk.Message, isParent bool,
) (*transferpb.ScatterReply, error) {
	q := b.Head.(*transferpb.ScatterRequest)
	i := int(q.GetPiece())
	size := int64(b.Data.Len())
	from, had := d.expectScatter(q, isParent)
	if had {
		d.traffic.Duplicates.Add(1)
	}
	if from == nil {
		return &transferpb.ScatterReply{Had: had}, nil
	}

	d.receiving.Add(size)
	defer d.receiving.Add(-size)
	err := d.awaitMidstate(ctx, i)
	if err == nil {
		err = d.savePiece(ctx, i, b.Data, from)
	}

	mayBeForged := oci.IsMismatch(err) && peers.OnUnencryptedLane(ctx)
	if !mayBeForged {
		d.logBadPiece(from.node.ID, i, err)
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	if err == nil {
		d.recordStored(i, from.handle, false)
		return &transferpb.ScatterReply{Accepted: true}, nil
	}

	d.fetcher.Unexpect(i)
	if mayBeForged {
		return nil, status.Error(codes.DataLoss, err.Error())
	}
	if oci.IsMismatch(err) {
		d.blameForPiece(from, i)
	}
	return &transferpb.ScatterReply{}, nil
}

// expectScatter marks a scattered piece as in flight so that it is not requested. It returns the sender, or nil to
// reject the piece, and reports whether the piece is already stored.
func (d *downloader) expectScatter(q *transferpb.ScatterRequest, isParent bool) (from *neighbour, had bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	i := int(q.GetPiece())
	if !d.isCompatibleList(q.GetList()) || i < 0 || i >= d.List.Count() {
		return nil, false
	}
	if d.closed || d.fetcher.Has(i) {
		return nil, d.fetcher.Has(i)
	}

	from = d.neighbours.byID[q.GetNode()]
	if from == nil && isParent {
		if m, ok := d.lookup(q.GetNode()); ok {
			from, _ = d.neighbours.add(m) // fails only during shutdown
		}
	}
	if from == nil || d.fetcher.Blocked(from.handle) {
		return nil, false
	}

	d.fetcher.Expect(i, d.now()) // any open request for the piece is cancelled once it is stored
	return from, false
}

// awaitMidstate waits, with a timeout, for the midstate needed to verify piece i. Midstates use a separate stream, so a
// scattered piece may arrive first.
func (d *downloader) awaitMidstate(ctx context.Context, i int) error {
	deadline := time.NewTimer(d.peers.HedgeDelay() + d.peers.CPUDelay())
	defer deadline.Stop()

	for {
		grown := d.List.Grown()
		if i < d.List.Known() {
			return nil
		}

		select {
		case <-grown:
		case <-d.ctx.Done():
			return errNoPiece
		case <-ctx.Done():
			return ctx.Err()
		case <-deadline.C:
			return errNoPiece
		}
	}
}

// savePiece verifies and stores a piece from a peer. It blocks while too many pieces are being hashed or written. It
// returns an *oci.MismatchError for corrupt data and errNotSaved for a local failure.
func (d *downloader) savePiece(ctx context.Context, i int, data mem.BufferSlice, from *neighbour) error {
	_, size := d.List.Bounds(i)
	if int64(data.Len()) != size {
		return &oci.MismatchError{Digest: d.List.Digest(), Piece: i}
	}

	if err := d.writing.Acquire(ctx, size); err != nil {
		return errors.Join(errNotSaved, err)
	}
	defer d.writing.Release(size)

	d.mu.Lock()
	zone := from.node.Zone
	d.mu.Unlock()
	d.traffic.AddReceived(size, zone)
	d.traffic.PiecesReceived.Add(1)

	parts := make([][]byte, len(data)) // keep the buffers separate to avoid a copy
	for k, part := range data {
		parts[k] = part.ReadOnlyData()
	}
	if err := d.hashPiece(ctx, d.List, i, parts); err != nil {
		return err
	}

	// Exclude duplicate pieces from the per-sender statistics.
	if d.store.Lacks(d.List, i) {
		d.traffic.Origins.Add(d.List.Digest(), from.node.ID, size)
	}
	if err := d.store.WritePiece(d.List, i, parts...); err != nil {
		return errors.Join(errNotSaved, err)
	}
	return nil
}

// recordStored records that piece i is verified and stored, and notifies the observer if the blob is complete. from is
// the sender, or selfHandle if the piece came from the upstream or disk. The caller holds mu.
func (d *downloader) recordStored(i int, from swarm.Peer, requested bool) {
	d.meter().Record()

	var isNew bool
	if requested {
		isNew = d.fetcher.Received(from, i, d.now())
	} else {
		isNew = d.fetcher.Stored(i, d.now())
	}
	if !isNew {
		d.traffic.Duplicates.Add(1)
	}

	if from == selfHandle || d.role.Gateway {
		d.uploads.seed(i)
	}

	if d.fetcher.Complete() && !d.closed {
		d.role.Root = true
		d.observer.BlobComplete()
	}
	d.Notify()
}

// logBadPiece logs corrupt pieces and storage failures, and ignores other errors.
func (d *downloader) logBadPiece(node string, i int, err error) {
	switch {
	case oci.IsMismatch(err):
		d.traffic.Mismatches.Add(1)
		d.log.Warn("peer sent a corrupt piece", slog.String("peer", node), slog.Int("piece", i))
	case errors.Is(err, errNotSaved) && !errors.Is(err, ErrListReplaced):
		d.log.Warn("cannot store a piece", slog.Int("piece", i), slog.Any("error", err))
	}
}

// blameForPiece blocks n for sending a corrupt piece and notifies the observer, which may stop the swarm. As an
// exception, n is not blocked for its first mismatch in the last piece, because the piece list itself may be corrupt.
// The caller holds mu.
func (d *downloader) blameForPiece(n *neighbour, i int) {
	reason := swarm.Mismatch
	if i == d.List.Count()-1 && !n.sentCorruptLast {
		reason = swarm.Gone
		n.sentCorruptLast = true
	}
	d.fetcher.Failed(n.handle, i, reason, d.now())
	d.observer.ReceivedCorruptPiece(d.List, i, n.node.ID)
}
