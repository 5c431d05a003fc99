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

// uploadSlots decides whether one more piece of a blob may be in flight to a node. Each piece needs a slot of its blob,
// room in the node's send window, and bytes of the upload limit. It has a lock of its own, because gRPC's writer ends
// uploads: the writer serves all swarms and must not wait for one.
type uploadSlots struct {
	*Resources
	freed chan struct{} // gets a value when a slot becomes free

	mu       sync.Mutex
	shares   *swarm.Uploads
	inFlight int // overdue pieces included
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

// resize gives the blob so many slots beyond Config.UploadSlots.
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

// begin returns a new upload of size bytes, which the caller must end, or nil if the piece may not be sent now.
// takeSlot is called last. When ctx is that of an incoming call, the upload also ends with the call's connection,
// because gRPC does not free the buffers of a broken one.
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

// An upload is a piece in flight to a neighbour. A requested piece ends when its bytes have left for the socket, and a
// scatter with its reply.
type upload struct {
	slots *uploadSlots
	to    swarm.Peer

	// slots.mu guards the fields that change.
	flight
	timer  *time.Timer // calls expire
	unhook func() bool
	ended  bool
}

// expire frees the slot and the send window of a piece that takes too long, so that a silent receiver delays no other
// node. The piece stays in flight, because the receiver may only be slow.
func (u *upload) expire() {
	s := u.slots
	s.mu.Lock()
	defer s.mu.Unlock()
	if u.ended {
		return
	}
	u.isOverdue = true
	// gRPC never puts back the buffer of a reply whose call is cancelled at the wrong moment.
	u.timer = time.AfterFunc(timing.GiveUp, u.abandon)
	s.shares.Done(u.to)
	s.sending.markOverdue(u.flight)
	chans.Notify(s.freed)
}

// isOvertaken reports whether the piece is overdue although a later one has left. The cause is then its receiver, and
// not this node's network link.
func (u *upload) isOvertaken() bool {
	if time.Since(u.began) < timing.MinPatience {
		return false // the usual case takes no lock
	}
	s := u.slots
	s.mu.Lock()
	defer s.mu.Unlock()
	return u.isOverdue && s.sending.hasSentLater(u.began)
}

func (u *upload) abandon() { u.end(false) }

// end frees all that the upload holds. isSent says that the piece has left. It may be called more than once.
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
		s.sendMeter.Note()
	}
	s.sending.end(u.flight, isSent)
	chans.Notify(s.freed)
}
