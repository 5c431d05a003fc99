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
	// longRequest is the number of pieces in one request while a single connection is measured, and shortRequest the
	// number with several connections. Pieces that are read ahead are buffered in memory.
	longRequest, shortRequest = 16, 4
	// early is how many pieces before the end of a request the next one is sent, to hide its round trip.
	early = 3
)

// A feed delivers the pieces of a blob in order. It uses one connection to the upstream, or several that read ahead
// when one does not saturate the network link. It never requests a byte twice, and cancels no request while it is in
// use, because the bytes of an aborted response are already spent. It is not safe for concurrent use.
type feed struct {
	*Upstreams
	open      func(ctx context.Context, part Range) (Body, error)
	speed     *speedometer
	x         *exchange.Exchange
	to        int             // the first piece that is not read
	ctx       context.Context //nolint:containedctx // of the requests; it ends with close
	cancel    context.CancelFunc
	readers   sync.WaitGroup
	requests  []*upstreamRequest
	requested int // all pieces before this one have been requested
	width     int // connections in use
	depth     int // pieces of one request that may wait in memory
	pacer     pacer

	arrived atomic.Int64 // bytes of all requests
	running atomic.Int64 // requests that use a connection
	widest  atomic.Int64 // the largest width at which a request was sent that has brought a piece

	firstStored chan struct{} // closed when piece 0 from this feed is stored
}

// An upstreamRequest reads a run of pieces from one upstream response.
type upstreamRequest struct {
	from, to int
	width    int // of the feed, when the request was sent
	pieces   chan *[]byte
	err      error // set before pieces is closed
	taken    int
}

// waitingPieces returns how many pieces of one request may wait in memory while feeds blobs are read at once.
func waitingPieces(feeds int64) int { return int(min(shortRequest, 4*shortRequest/max(feeds, 1))) }

// start reads the pieces of r in a new goroutine, from body or, if body is empty, from a new upstream request.
func (f *feed) start(r *upstreamRequest, body Body) {
	r.pieces, r.width = make(chan *[]byte, f.depth), f.width
	f.running.Add(1)
	f.requests = append(f.requests, r)
	f.readers.Go(func() {
		defer close(r.pieces)
		defer f.running.Add(-1)
		r.err = f.read(r, body)
	})
}

// read splits the upstream's response into pieces and sends them to r.pieces, blocking while that channel is full. It
// sends the request itself if body is empty.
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
		if int64(r.width) > f.widest.Load() {
			f.widest.Store(int64(r.width))
		}
		select {
		case r.pieces <- buf:
		case <-f.ctx.Done():
			f.recycle(buf)
			return f.ctx.Err()
		}
		// Clients wait for this piece, and reading ahead would compete with it for the processors.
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

// readOne reads piece i from an open response, in a buffer that recycle takes back.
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

// A countingReader counts the bytes that arrive for a feed.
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

// hasMore reports whether the piece with the number at must still be read from the upstream, and requests it if so.
func (f *feed) hasMore(at int) bool {
	f.requestMore()
	return at < f.to
}

// hasWaiting reports whether the next piece has arrived.
func (f *feed) hasWaiting() bool { return len(f.requests) > 0 && len(f.requests[0].pieces) > 0 }

// next blocks until the next piece has arrived, and returns it in a buffer that recycle takes back.
func (f *feed) next(ctx context.Context) (*[]byte, error) {
	for len(f.requests) > 0 {
		r := f.requests[0]
		if r.from == 0 && r.taken == 1 {
			runtime.Gosched() // the clients that piece 0 has woken run first
			chans.CloseOnce(f.firstStored)
		}
		select {
		case buf, ok := <-r.pieces:
			if ok {
				r.taken++
				// A measurement does not count the time that a new connection needs to start.
				if f.widest.Load() >= int64(f.width) {
					f.width = f.pacer.noteTotal(f.arrived.Load(), time.Now())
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

// requestMore sends the next requests: one when the current one is nearly read, or as many as there are connections. It
// ends the feed before the first piece that has arrived from another source.
func (f *feed) requestMore() {
	for f.requested < f.to {
		length := longRequest
		if f.width > 1 {
			length = shortRequest
		} else if f.pacer.settled {
			// More ranges gain nothing on one connection, and some registries serve each by skipping from byte 0.
			length = f.to - f.requested
		}
		if !f.hasFreeConnection() {
			return
		}
		to := min(f.to, f.requested+length)
		if end := f.x.GapEnd(f.requested, to); end < to {
			f.to, to = end, end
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
	if f.width == 1 && open == 1 {
		return f.unread() <= early
	}
	if f.width == 1 {
		return open == 0
	}
	// A request that is complete leaves its connection to the next one, while its pieces wait for the earlier ones.
	hasMemory := open < f.width || f.buffered.Load() < f.budget/4
	return hasMemory && f.running.Load() < int64(f.width)
}

// unread returns how many pieces of the open requests have not been taken.
func (f *feed) unread() int {
	n := 0
	for _, r := range f.requests {
		n += r.to - r.from - r.taken
	}
	return n
}

// close cancels the open requests and waits until they have ended.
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
	// firstSample is how long the speed of one connection is measured. Several need longer, because they pause between
	// requests.
	firstSample, laterSample = 700 * time.Millisecond, 2 * time.Second
	// distantLatency is the time to the first response from which an upstream counts as distant.
	distantLatency = 100 * time.Millisecond
	// fastConnection is the rate in bytes a second from which a measurement of all connections cannot starve the first
	// one.
	fastConnection = 2e6
	// minGain is how many times faster more connections must be to be kept.
	minGain = 1.2
)

// A pacer finds the number of connections that saturates the network link, by doubling it for as long as throughput
// improves. Each new connection to a distant upstream needs a second to ramp up, so there it tries all at once, unless
// the network link may be slow.
type pacer struct {
	distant bool
	most    int
	width   int // in use now
	best    int // the fastest number so far
	rate    float64
	settled bool
	since   time.Time // when the measurement began; zero between measurements
	before  int64     // bytes that had arrived by then
}

// newPacer returns a pacer that starts with one connection and tries up to most. The first response took responseTime.
func newPacer(most int, responseTime time.Duration) pacer {
	return pacer{distant: responseTime >= distantLatency, most: most, width: 1, best: 1, settled: most < 2}
}

// noteTotal records the total bytes received so far, including read-ahead, and returns how many connections to use from
// now on. The result changes after each measurement until the fastest number is found.
func (p *pacer) noteTotal(total int64, now time.Time) int {
	if p.settled {
		return p.width
	}
	if p.since.IsZero() {
		p.since, p.before = now, total
		return p.width
	}
	spent := now.Sub(p.since)
	period := laterSample
	if p.width == 1 {
		period = firstSample
	}
	if spent < period {
		return p.width
	}
	p.compare(float64(total-p.before) / spent.Seconds())
	p.since = time.Time{}
	return p.width
}

// compare ends a measurement in which rate bytes a second have arrived. When this is clearly faster than with fewer
// connections, the next measurement uses more, up to most. Otherwise the fastest number stays.
func (p *pacer) compare(rate float64) {
	if p.width == 1 || rate >= minGain*p.rate {
		p.rate, p.best = rate, p.width
		if p.width < p.most {
			p.width = min(2*p.width, p.most)
			if p.distant && rate >= fastConnection {
				p.width = p.most
			}
			return
		}
	}
	p.width, p.settled = p.best, true
}

// A speedometer measures a read from the upstream, counted from its first byte.
type speedometer struct {
	mu    sync.Mutex
	first time.Time
	bytes int64
}

func (m *speedometer) add(n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.bytes == 0 {
		m.first = time.Now()
	}
	m.bytes += int64(n)
}

// read returns the bytes so far, and the time since the first of them.
func (m *speedometer) read() (bytes int64, took time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.bytes == 0 {
		return 0, 0
	}
	return m.bytes, time.Since(m.first)
}
