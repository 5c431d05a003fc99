package ingest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/transfer/exchange"
)

const (
	// longRequest and shortRequest are request lengths, in pieces. A feed uses long requests while it measures the
	// throughput of a single connection. With multiple connections it uses short requests, because pieces that arrive
	// early must be buffered.
	longRequest, shortRequest = 16, 4
	// lookaheadPieces is the number of pieces still unread when a feed sends its next request. Sending early hides the
	// round-trip time.
	lookaheadPieces = 3
)

// A feed downloads a blob's pieces and delivers them in order. If one upstream connection does not saturate the link,
// the feed reads ahead on additional connections. It never requests a byte twice. Requests are cancelled only by close,
// because aborting a response wastes the data already sent. A feed is not safe for concurrent use.
type feed struct {
	*Upstreams
	open      func(ctx context.Context, part Range) (Body, error)
	speed     *rateMeter
	x         *exchange.Exchange
	to        int             // end of the piece range, exclusive
	ctx       context.Context //nolint:containedctx // of the requests; it ends with close
	cancel    context.CancelFunc
	readers   sync.WaitGroup
	requests  []*upstreamRequest
	requested int // all pieces before this one have been requested
	conns     int // connections in use
	depth     int // maximum buffered pieces per request
	tuner     connTuner

	arrived   atomic.Int64 // total bytes received
	running   atomic.Int64 // requests still in progress
	peakConns atomic.Int64 // most connections in use by any request that delivered data

	firstStored chan struct{} // closed when piece 0 from this feed is stored
}

// An upstreamRequest is a single request for the pieces [from, to).
type upstreamRequest struct {
	from, to int
	conns    int // connections in use when the request was sent
	pieces   chan *[]byte
	err      error // set before pieces is closed
	taken    int
}

// bufferDepth returns how many pieces each request may buffer, given the number of concurrent feeds.
func bufferDepth(feeds int64) int { return int(min(shortRequest, 4*shortRequest/max(feeds, 1))) }

func (f *feed) start(r *upstreamRequest, body Body) {
	r.pieces = make(chan *[]byte, f.depth)
	r.conns = f.conns
	f.running.Add(1)
	f.requests = append(f.requests, r)
	f.readers.Go(func() {
		defer close(r.pieces)
		defer f.running.Add(-1)
		r.err = f.read(r, body)
	})
}

// read splits body into pieces and sends them to r.pieces. If body is the zero value, read first requests the pieces
// from the upstream.
func (f *feed) read(r *upstreamRequest, body Body) error {
	if body.ReadCloser == nil {
		off, _ := f.x.List.Bounds(r.from)
		end := f.x.List.Size()
		if r.to < f.x.List.Count() {
			end, _ = f.x.List.Bounds(r.to)
		}

		var err error
		if body, err = f.open(f.ctx, exactRange(off, end-off)); err != nil {
			return err
		}
	}

	stop := context.AfterFunc(f.ctx, func() { _ = body.Close() })
	defer stop()
	defer func() { _ = body.Close() }()

	for i := r.from; i < r.to; i++ {
		buf, err := f.readOne(countingReader{body, f}, i)
		if err != nil {
			return err
		}

		if int64(r.conns) > f.peakConns.Load() {
			f.peakConns.Store(int64(r.conns))
		}
		select {
		case r.pieces <- buf:
		case <-f.ctx.Done():
			f.recycle(buf)
			return f.ctx.Err()
		}

		// Do not read ahead until the first piece is stored. Clients are waiting for that piece, and reading ahead
		// would compete for the CPU.
		if i == 0 && r.to > 1 {
			select {
			case <-f.firstStored:
			case <-f.ctx.Done():
				return f.ctx.Err()
			}
		}
	}

	return nil
}

// readOne reads piece i from body. The caller must recycle the buffer.
func (f *feed) readOne(body io.Reader, i int) (*[]byte, error) {
	_, n := f.x.List.Bounds(i)
	buf := f.buffers.Get(n)
	f.buffered.Add(n)

	m, err := io.ReadFull(body, *buf)
	f.traffic.AddUpstream(f.x.List.Digest(), m)
	if err == nil || n == 0 {
		return buf, nil
	}

	f.recycle(buf)
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		err = fmt.Errorf("upstream response was truncated in piece %d of %s: %w",
			i, f.x.List.Digest(), oci.ErrUnavailable)
	}
	return nil, err
}

type countingReader struct {
	io.Reader
	feed *feed
}

func (r countingReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	r.feed.arrived.Add(int64(n))
	r.feed.speed.add(n)
	return n, err
}

// hasMore reports whether the feed will deliver the piece at the given index. It first sends any requests that are due.
func (f *feed) hasMore(at int) bool {
	f.requestMore()
	return at < f.to
}

// hasBuffered reports whether the next piece has arrived.
func (f *feed) hasBuffered() bool { return len(f.requests) > 0 && len(f.requests[0].pieces) > 0 }

// next waits for the next piece and returns it. The caller must recycle the buffer.
func (f *feed) next(ctx context.Context) (*[]byte, error) {
	for len(f.requests) > 0 {
		r := f.requests[0]
		if r.from == 0 && r.taken == 1 {
			runtime.Gosched() // let clients waiting for piece 0 run first
			chans.CloseOnce(f.firstStored)
		}

		select {
		case buf, ok := <-r.pieces:
			if ok {
				r.taken++
				// Start measuring only once the new connections deliver data, so that their setup time is excluded.
				if f.peakConns.Load() >= int64(f.conns) {
					f.conns = f.tuner.recordTotal(f.arrived.Load(), time.Now())
				}
				return buf, nil
			}
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}

		if r.err != nil {
			return nil, r.err
		}
		f.requests = f.requests[1:]
		f.requestMore()
	}

	return nil, fmt.Errorf("upstream sent fewer pieces of %s than expected: %w", f.x.List.Digest(), oci.ErrUnavailable)
}

// requestMore sends enough requests to keep every connection busy. It ends the feed at the first piece that is
// available from another source.
func (f *feed) requestMore() {
	for f.requested < f.to {
		length := longRequest
		if f.conns > 1 {
			length = shortRequest
		} else if f.tuner.settled {
			// Request all remaining pieces. Smaller requests are no faster on one connection, and some registries scan
			// the blob from byte 0 for every range request.
			length = f.to - f.requested
		}

		if !f.hasFreeConnection() {
			return
		}

		to := min(f.to, f.requested+length)
		if end := f.x.GapEnd(f.requested, to); end < to {
			f.to = end
			to = end
			if to == f.requested {
				return
			}
		}

		r := &upstreamRequest{from: f.requested, to: to}
		f.requested = to
		f.start(r, Body{})
	}
}

// hasFreeConnection reports whether one more request may be sent now.
func (f *feed) hasFreeConnection() bool {
	open := len(f.requests)
	if f.conns == 1 && open == 1 {
		return f.unread() <= lookaheadPieces
	}
	if f.conns == 1 {
		return open == 0
	}

	// Limit buffered data as well as connections, because a finished request's pieces stay in memory until earlier
	// pieces are consumed.
	hasMemory := open < f.conns || f.buffered.Load() < f.budget/4
	return hasMemory && f.running.Load() < int64(f.conns)
}

// unread returns the number of requested pieces not yet consumed.
func (f *feed) unread() int {
	n := 0
	for _, r := range f.requests {
		n += r.to - r.from - r.taken
	}
	return n
}

// close cancels open requests and waits for their goroutines to exit.
func (f *feed) close() {
	f.cancel()
	for _, r := range f.requests {
		for buf := range r.pieces {
			f.recycle(buf)
		}
	}
	f.readers.Wait()
	f.feeds.Add(-1)
}

const (
	// firstSample is how long to measure throughput on a single connection. laterSample applies to multiple
	// connections, and is longer because they pause between requests.
	firstSample, laterSample = 700 * time.Millisecond, 2 * time.Second
	// distantLatency is the response time at which an upstream is considered distant.
	distantLatency = 100 * time.Millisecond
	// fastConnection is the throughput, in bytes per second, at which a link is fast enough to open all remaining
	// connections without starving the first one.
	fastConnection = 2e6
	// minGain is the speedup required to keep additional connections.
	minGain = 1.2
)

// A connTuner finds the number of connections that saturates the link, by doubling the number while throughput
// improves. If the link is fast and the upstream is distant, the tuner skips straight to the maximum. Doubling would be
// slow in that case, because each new connection takes a second to ramp up.
type connTuner struct {
	distant  bool
	maxConns int
	conns    int
	best     int // connection count with the highest throughput so far
	rate     float64
	settled  bool
	since    time.Time // when the measurement began; zero between measurements
	before   int64     // total bytes at the start of the measurement
}

// newConnTuner returns a connTuner that starts with one connection and tries up to limit. responseTime is the latency
// of the upstream's first response.
func newConnTuner(limit int, responseTime time.Duration) connTuner {
	return connTuner{distant: responseTime >= distantLatency, maxConns: limit, conns: 1, best: 1, settled: limit < 2}
}

// recordTotal records the total bytes received so far, including read-ahead, and returns the number of connections to
// use. That number changes after each measurement period until the tuner has found the best value.
func (p *connTuner) recordTotal(total int64, now time.Time) int {
	if p.settled {
		return p.conns
	}
	if p.since.IsZero() {
		p.since = now
		p.before = total
		return p.conns
	}

	spent := now.Sub(p.since)
	period := laterSample
	if p.conns == 1 {
		period = firstSample
	}
	if spent < period {
		return p.conns
	}

	p.compare(float64(total-p.before) / spent.Seconds())
	p.since = time.Time{}
	return p.conns
}

// compare adjusts the number of connections, given the measured rate in bytes per second. If the rate improved by a
// factor of minGain, it tries more connections. If not, it settles on the best number so far.
func (p *connTuner) compare(rate float64) {
	if p.conns == 1 || rate >= minGain*p.rate {
		p.rate = rate
		p.best = p.conns
		if p.conns < p.maxConns {
			p.conns = min(2*p.conns, p.maxConns)
			if p.distant && rate >= fastConnection {
				p.conns = p.maxConns
			}
			return
		}
	}

	p.conns = p.best
	p.settled = true
}

// A rateMeter measures download speed, starting at the first byte.
type rateMeter struct {
	mu    sync.Mutex
	first time.Time
	bytes int64
}

func (m *rateMeter) add(n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.bytes == 0 {
		m.first = time.Now()
	}
	m.bytes += int64(n)
}

// read returns the bytes received and the time since the first byte.
func (m *rateMeter) read() (bytes int64, took time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.bytes == 0 {
		return 0, 0
	}
	return m.bytes, time.Since(m.first)
}
