package wire

import (
	"io"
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
	// A client has stalled if it takes stalledAfter to transfer progressBytes. Smaller steps do not count, or a client
	// could keep its memory indefinitely.
	stalledAfter  = time.Second
	progressBytes = 16 << 10
)

// A Budget limits the memory that large manifests and lists occupy while clients send or receive them. When it runs
// out, it interrupts stalled transfers, oldest first, so that they cannot lock others out. The zero value is ready for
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
	since     time.Time // last progress
	interrupt func()    // nil if the request is no longer waiting for its client
}

// Receive reserves memory for a request body of size bytes. If the memory is needed, the Budget calls interrupt, which
// must make reading the body fail and must not block. Receive returns an error that asks the client to retry if there
// is no room. The caller must read the body through Lease.Reader, and release the Lease.
func (b *Budget) Receive(size int64, interrupt func()) (*Lease, error) {
	return b.lease(&buffer{size: size}, interrupt)
}

// Send is like Receive, but for a response. It returns the bytes to pass to Lease.Write in place of body, because
// responses with the same non-zero digest d share their memory.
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
	return !slices.ContainsFunc(buf.leases, func(l *Lease) bool {
		return l.interrupt == nil || time.Since(l.since) < stalledAfter
	})
}

func (l *Lease) recordProgress() {
	l.budget.mu.Lock()
	defer l.budget.mu.Unlock()
	l.since = time.Now()
}

// Write writes a response body to w and records the client's progress. It stops if the client has disconnected or was
// interrupted.
func (l *Lease) Write(w io.Writer, body []byte) {
	if l == nil {
		_, _ = w.Write(body)
		return
	}

	for part := range slices.Chunk(body, progressBytes) {
		if _, err := w.Write(part); err != nil {
			return
		}
		l.recordProgress()
	}
}

// Reader returns a reader of a request body that records the client's progress.
func (l *Lease) Reader(body io.Reader) io.Reader {
	if l == nil {
		return body
	}
	return &progressReader{body: body, lease: l}
}

type progressReader struct {
	body  io.Reader
	lease *Lease
	bytes int // read since progress was last recorded
}

// Read implements io.Reader.
func (r *progressReader) Read(p []byte) (int, error) {
	n, err := r.body.Read(p[:min(len(p), progressBytes)]) // a chunked body blocks until it has filled the buffer
	r.bytes += n
	if r.bytes >= progressBytes {
		r.bytes -= progressBytes
		r.lease.recordProgress()
	}
	return n, err
}

// Received records that the request body is complete, so that an interruption would no longer free its memory. It
// shrinks the Lease to size bytes.
func (l *Lease) Received(size int64) {
	if l == nil {
		return
	}
	l.budget.mu.Lock()
	defer l.budget.mu.Unlock()

	l.interrupt = nil
	if size < l.buffer.size && slices.Contains(l.budget.buffers, l.buffer) {
		l.budget.used -= l.buffer.size - size
		l.buffer.size = size
	}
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
