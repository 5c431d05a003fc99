package replicas

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/oci"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

// An incomingClass decides which limit applies to a blob that a peer sends.
type incomingClass int

const (
	// urgentBlob is a blob for which a client waits.
	urgentBlob incomingClass = iota
	// patientBlob is a repair, or an upload whose client is still sending. These take at most half of the limit.
	patientBlob
	// smallBlob fits into one message. Small blobs have a limit of their own, so that manifests do not wait for layers.
	smallBlob
)

// smallPerLarge is the number of small blobs that may arrive for each large one that may.
const smallPerLarge = 4

// class returns the class of a blob when a message has messageBytes.
func (h blobHead) class(messageBytes int) incomingClass {
	switch {
	case h.size >= 0 && h.size <= int64(messageBytes):
		return smallBlob
	case h.digest.IsZero() || h.repair:
		return patientBlob
	}
	return urgentBlob
}

// An incomingBlob is a blob that a peer wants to send.
type incomingBlob struct {
	digest oci.Digest // zero while it is not known
	class  incomingClass
	from   string // the ID of an ordinary member, or ""
}

// An incomingLimit bounds the blobs that arrive at the same time. It avoids that two peers send the same blob, and that
// an ordinary member keeps others from sending.
type incomingLimit struct {
	limit int

	mu       sync.Mutex
	arriving map[incomingBlob]int
}

func newIncomingLimit(limit int) *incomingLimit {
	return &incomingLimit{limit: limit, arriving: make(map[incomingBlob]int)}
}

// begin reports whether this node may receive b now. It returns false while the same blob is arriving, and when the limit for this class
// of blobs is reached. With true it counts b as arriving, and the caller must call end.
//
// An ordinary member gets a slot only while it holds fewer slots than are free, so it cannot take all of them. Its transfer may never
// finish, so other nodes may send the same blob meanwhile. Several members can take all slots, so the trusted nodes together always
// get one, even above the limit.
func (l *incomingLimit) begin(b incomingBlob) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	var used, own, patient, ownPatient int
	limit := l.limit
	if b.class == smallBlob {
		limit *= smallPerLarge
	}
	for other, n := range l.arriving {
		if other.digest == b.digest && !b.digest.IsZero() && (other.from == "" || other.from == b.from) {
			return false
		}
		if (other.class == smallBlob) != (b.class == smallBlob) {
			continue
		}
		used += n
		if other.class == patientBlob {
			patient += n
		}
		if other.from == b.from {
			own += n
		}
		if other.from == b.from && other.class == patientBlob {
			ownPatient += n
		}
	}
	full := func(free, own int) bool {
		if b.from == "" {
			return own > 0 && free <= 0
		}
		return own >= free
	}
	if full(limit-used, own) || b.class == patientBlob && full(max(1, limit/2)-patient, ownPatient) {
		return false
	}
	l.arriving[b]++
	return true
}

// end reverses begin.
func (l *incomingLimit) end(b incomingBlob) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.arriving[b]--; l.arriving[b] == 0 {
		delete(l.arriving, b)
	}
}

// total returns the number of blobs that are arriving now.
func (l *incomingLimit) total() (n int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, count := range l.arriving {
		n += count
	}
	return n
}

// maxHeadBytes bounds a message without its bytes of the blob. The head of a manifest includes its recovery note.
const maxHeadBytes = blobstore.MaxNoteBytes + 4<<10

// A messageReader reads the messages of a Store stream, with a time limit for each.
type messageReader struct {
	arrived chan message
	stopped chan struct{}
	timeout time.Duration
	timer   *time.Timer
}

// A message is one message of a stream, or the error that ended the stream. Its data stays in gRPC's buffers until Free.
type message struct {
	*bulk.Message
	err error
}

// request returns the message without the bytes of the blob. It panics for a message without a head, as next returns
// with some errors.
func (m message) request() *copiespb.StoreRequest { return m.Head.(*copiespb.StoreRequest) }

// readMessages starts a goroutine that receives the messages of a stream, and returns a reader for them. timeout is the
// longest time that next waits for one message. The goroutine is needed because RecvMsg has no deadline: it blocks
// until the stream's handler returns. The handler must call close before it returns.
func readMessages(stream grpc.ServerStream, timeout time.Duration) *messageReader {
	r := &messageReader{arrived: make(chan message), stopped: make(chan struct{}), timeout: timeout, timer: time.NewTimer(timeout)}
	go func() {
		for {
			m := message{Message: &bulk.Message{Head: &copiespb.StoreRequest{}, Max: maxHeadBytes}}
			m.err = stream.RecvMsg(m.Message)
			select {
			case r.arrived <- m:
			case <-r.stopped:
				m.Free()
				return
			}
			if m.err != nil {
				return
			}
		}
	}()
	return r
}

// next waits for the next message of the stream. The caller must free the message. next fails with errStalled when none
// arrives within the timeout, with io.ErrUnexpectedEOF when the stream has ended, with the stream's own error, with
// codes.InvalidArgument when the message is too long, and with the cause of ctx.
func (r *messageReader) next(ctx context.Context) (message, error) {
	r.timer.Reset(r.timeout)
	select {
	case m := <-r.arrived:
		if errors.Is(m.err, io.EOF) {
			m.err = io.ErrUnexpectedEOF
		}
		if m.err == nil && m.Data.Len() > maxMessageBytes {
			m.err = status.Errorf(codes.InvalidArgument, "message of %d bytes", m.Data.Len())
			m.Free()
		}
		return m, m.err
	case <-r.timer.C:
		return message{}, fmt.Errorf("receive: %w", errStalled)
	case <-ctx.Done():
		return message{}, context.Cause(ctx)
	}
}

// close lets the reading goroutine end when the handler returns.
func (r *messageReader) close() {
	r.timer.Stop()
	close(r.stopped)
}
