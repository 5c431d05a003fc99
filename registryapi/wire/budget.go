package wire

import (
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// SmallBody is the size in bytes up to which a body needs no share of a Budget. Nearly all manifests are this
	// small, so clients that exhaust the Budget do not affect ordinary pulls and pushes.
	SmallBody   = 64 << 10
	budgetBytes = 64 << 20
	// stalledAfter is how long a client may occupy memory that another client needs.
	stalledAfter = time.Second
)

// A Budget limits the memory that large manifests and lists occupy while clients send or receive them. When it runs
// out, it interrupts the oldest transfers, so that stalled clients cannot lock others out. The zero value is ready for
// use, and it is safe for concurrent use.
type Budget struct {
	mu      sync.Mutex
	used    int64
	buffers []*buffer // oldest first
}

// A buffer is the memory for one body. All responses with the same manifest share one.
type buffer struct {
	digest oci.Digest // zero unless the body can be shared
	body   []byte
	size   int64
	leases []*Lease // oldest first
}

// A Lease is one request's use of a Budget. The nil Lease, which small bodies get, is valid.
type Lease struct {
	budget    *Budget
	buffer    *buffer
	since     time.Time
	interrupt func() // nil if the request is no longer waiting for its client
}

// Receive reserves memory for a request body of size bytes. If the memory is needed, the Budget calls interrupt, which
// must make reading the body fail and must not block. Receive returns an error that asks the client to retry if there
// is no room. The caller must release the Lease.
func (b *Budget) Receive(size int64, interrupt func()) (*Lease, error) {
	return b.lease(&buffer{size: size}, interrupt)
}

// Send is like Receive, but for a response. It returns the bytes to write to w in place of body, because responses
// with the same non-zero digest d share their memory.
func (b *Budget) Send(w http.ResponseWriter, d oci.Digest, body []byte) ([]byte, *Lease, error) {
	l, err := b.lease(&buffer{digest: d, body: body, size: int64(len(body))}, func() {
		_ = http.NewResponseController(w).SetWriteDeadline(time.Unix(1, 0))
	})
	if l == nil {
		return body, nil, err
	}
	return l.buffer.body, l, nil
}

// lease never waits, because the caller may already hold the body in memory.
func (b *Budget) lease(buf *buffer, interrupt func()) (*Lease, error) {
	if buf.size <= SmallBody {
		return nil, nil //nolint:nilnil // the nil Lease is valid
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	isSame := func(other *buffer) bool { return !buf.digest.IsZero() && other.digest == buf.digest }
	if i := slices.IndexFunc(b.buffers, isSame); i >= 0 {
		buf = b.buffers[i]
	} else if !b.add(buf) {
		return nil, &Error{
			Status:     http.StatusServiceUnavailable,
			Code:       CodeUnavailable,
			RetryAfter: stalledAfter,
			Message:    "too many large manifests are being transferred",
		}
	}

	l := &Lease{budget: b, buffer: buf, since: time.Now(), interrupt: interrupt}
	buf.leases = append(buf.leases, l)
	return l, nil
}

// add adds buf if it fits, after interrupting stalled transfers as necessary. The caller must hold b.mu.
func (b *Budget) add(buf *buffer) bool {
	for b.used > 0 && b.used+buf.size > budgetBytes {
		i := slices.IndexFunc(b.buffers, (*buffer).isStalled)
		if i < 0 {
			return false
		}

		for _, l := range b.buffers[i].leases {
			l.interrupt()
		}
		b.remove(b.buffers[i])
	}

	b.buffers = append(b.buffers, buf)
	b.used += buf.size
	return true
}

// remove removes buf if it is still present. The caller must hold b.mu.
func (b *Budget) remove(buf *buffer) {
	if i := slices.Index(b.buffers, buf); i >= 0 {
		b.buffers = slices.Delete(b.buffers, i, i+1)
		b.used -= buf.size
	}
}

func (buf *buffer) isStalled() bool {
	newest := buf.leases[len(buf.leases)-1]
	return newest.interrupt != nil && time.Since(newest.since) >= stalledAfter
}

// Received records that the request body is complete, so that an interruption would no longer free its memory.
func (l *Lease) Received() {
	if l == nil {
		return
	}
	l.budget.mu.Lock()
	defer l.budget.mu.Unlock()
	l.interrupt = nil
}

// Release ends the Lease.
func (l *Lease) Release() {
	if l == nil {
		return
	}
	l.budget.mu.Lock()
	defer l.budget.mu.Unlock()

	buf := l.buffer
	buf.leases = slices.DeleteFunc(buf.leases, func(other *Lease) bool { return other == l })
	if len(buf.leases) == 0 {
		l.budget.remove(buf)
	}
}
