package exchange

import (
	"context"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/transfer/swarm"
)

// uploadSlots decides when a blob's pieces may be uploaded. Each upload needs a free slot, room in the node's send
// window and capacity under the upload rate limit.
//
// uploadSlots has its own lock because gRPC's writer goroutine completes the uploads. That goroutine serves all swarms,
// so it must not block on any of them.
type uploadSlots struct {
	*Resources
	freed chan struct{} // signalled when a slot is released

	mu       sync.Mutex
	shares   *swarm.Uploads
	inFlight int // includes overdue pieces
}

// free returns how many more pieces may be sent now.
func (s *uploadSlots) free(pieceSize int64) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return min(s.shares.Free(), s.sending.free(pieceSize), s.peers.Upload.Allows(pieceSize))
}

// load returns the number of slots in use.
func (s *uploadSlots) load() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.shares.Load()
}

// resize sets the number of slots to Config.UploadSlots plus extra.
func (s *uploadSlots) resize(extra int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.shares.SetSlots(s.cfg.UploadSlots + extra)
}

func (s *uploadSlots) isSending() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.inFlight > 0
}

// begin starts an upload of size bytes, or returns nil if the piece may not be sent now. It calls takeSlot only if all
// other checks pass. The caller must call end on the result.
//
// If ctx belongs to an incoming RPC, the upload is abandoned when the peer disconnects, because gRPC does not free a
// broken connection's buffers.
func (s *uploadSlots) begin(
	ctx context.Context, to *neighbour, size int64, takeSlot func(*swarm.Uploads) bool,
) *upload {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.peers.Upload.Allows(size) == 0 || !s.sending.admits(to.node.ID, size) || !takeSlot(s.shares) {
		return nil
	}

	s.peers.Upload.Spend(size)
	s.inFlight++
	u := &upload{slots: s, to: to.handle}
	u.flight = flight{node: to.node.ID, size: size, began: time.Now()}
	u.timer = time.AfterFunc(s.sending.begin(u.flight), u.expire)
	u.unhook = peers.AfterDisconnect(ctx, u.abandon)
	return u
}

// An upload is a piece in flight to a neighbour. If the neighbour requested the piece, the upload completes when the
// data is written to the socket. If the piece was sent without a request, it completes when the reply arrives.
type upload struct {
	slots *uploadSlots
	to    swarm.Peer

	// slots.mu guards the mutable fields.
	flight
	timer  *time.Timer // calls expire
	unhook func() bool
	ended  bool
}

// expire releases an overdue upload's slot and its space in the send window, so that an unresponsive receiver does not
// delay other nodes. The upload continues, because the receiver may just be slow.
func (u *upload) expire() {
	s := u.slots
	s.mu.Lock()
	defer s.mu.Unlock()
	if u.ended {
		return
	}

	u.isOverdue = true
	// gRPC can leak the reply buffer if the call is cancelled, so abandon the upload after a timeout.
	u.timer = time.AfterFunc(timing.StallTimeout, u.abandon)

	s.shares.Done(u.to)
	s.sending.markOverdue(u.flight)
	chans.Notify(s.freed)
}

// isOvertaken reports whether the upload is overdue even though a later upload has completed. If so, the bottleneck is
// the receiver rather than this node's link.
func (u *upload) isOvertaken() bool {
	if time.Since(u.began) < timing.MinHedgeDelay {
		return false // avoid locking in the common case
	}
	s := u.slots
	s.mu.Lock()
	defer s.mu.Unlock()
	return u.isOverdue && s.sending.hasSentLater(u.began)
}

func (u *upload) abandon() { u.end(false) }

// end releases the upload's resources. It is idempotent.
func (u *upload) end(isSent bool) {
	s := u.slots
	s.mu.Lock()
	defer s.mu.Unlock()
	if u.ended {
		return
	}

	u.ended = true
	u.timer.Stop()
	u.unhook()

	s.inFlight--
	if !u.isOverdue {
		s.shares.Done(u.to)
	}
	if isSent {
		s.sendMeter.Record()
	}

	s.sending.end(u.flight, isSent)
	chans.Notify(s.freed)
}
