// Package outbox queues outgoing stream messages, so that a goroutine holding a lock never waits for a peer. Producers
// call Outbox.Put, and a sender runs Outbox.SendAll. An Outbox is safe for concurrent use.
package outbox

import (
	"context"
	"errors"
	"sync"

	"github.com/pullonce/pullonce/internal/support/chans"
)

// An Outbox queues the messages of one stream.
type Outbox[M any] struct {
	mu     sync.Mutex
	queue  []M
	ready  chan struct{} // signalled when messages may be available
	closed chan struct{}
	once   sync.Once
}

// maxQueue limits the queue length. Exceeding it indicates that the peer has stopped reading.
const maxQueue = 4096

// New returns an empty Outbox.
func New[M any]() *Outbox[M] {
	return &Outbox[M]{ready: make(chan struct{}, 1), closed: make(chan struct{})}
}

// Put queues a message without blocking. It closes the outbox if the queue exceeds maxQueue messages.
func (o *Outbox[M]) Put(m M) {
	o.mu.Lock()
	o.queue = append(o.queue, m)
	full := len(o.queue) > maxQueue
	o.mu.Unlock()
	if full {
		o.Close()
		return
	}
	chans.Notify(o.ready)
}

// Take removes and returns all messages.
func (o *Outbox[M]) Take() []M {
	o.mu.Lock()
	defer o.mu.Unlock()
	q := o.queue
	o.queue = nil
	return q
}

// Ready returns a channel that receives a value when messages may be available.
func (o *Outbox[M]) Ready() <-chan struct{} { return o.ready }

// Closed returns a channel that is closed when the outbox is closed.
func (o *Outbox[M]) Closed() <-chan struct{} { return o.closed }

// Close makes SendAll return once it has sent its current batch of messages. Close is idempotent.
func (o *Outbox[M]) Close() { o.once.Do(func() { close(o.closed) }) }

// ErrClosed indicates that the stream was closed locally.
var ErrClosed = errors.New("stream was closed by this node")

// SendAll sends messages in order until send fails, the outbox is closed or ctx is done. It never returns nil.
func (o *Outbox[M]) SendAll(ctx context.Context, send func(M) error) error {
	for {
		for _, m := range o.Take() {
			if err := send(m); err != nil {
				return err
			}
		}

		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-o.closed:
			return ErrClosed
		case <-o.ready:
		}
	}
}
