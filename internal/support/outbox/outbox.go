// Package outbox queues the messages of a stream, so that a goroutine that holds a lock never waits for a peer. An
// Outbox is safe for concurrent use.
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
	ready  chan struct{} // has a value when there may be messages
	closed chan struct{}
	once   sync.Once
}

// maxQueue is how many messages may wait. Beyond that, the peer is not reading, and its outbox is closed.
const maxQueue = 4096

// New returns an empty Outbox.
func New[M any]() *Outbox[M] {
	return &Outbox[M]{ready: make(chan struct{}, 1), closed: make(chan struct{})}
}

// Put appends a message. It never blocks: when more than maxQueue messages wait, it closes the outbox.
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

// Ready returns a channel that has a value when there may be messages to take.
func (o *Outbox[M]) Ready() <-chan struct{} { return o.ready }

// Closed returns a channel that is closed when the stream must end.
func (o *Outbox[M]) Closed() <-chan struct{} { return o.closed }

// Close ends the stream after the messages that SendAll has taken. It may be called more than once.
func (o *Outbox[M]) Close() { o.once.Do(func() { close(o.closed) }) }

// ErrClosed says that this side has ended a stream.
var ErrClosed = errors.New("stream was closed by this node")

// SendAll sends the messages in order until the outbox is closed or ctx ends. It never returns nil.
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
