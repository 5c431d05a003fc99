package transfer

import (
	"context"
	"fmt"
	"io"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/piece"
)

const (
	// longRequest is the number of pieces in one request while a single connection is used, and shortRequest the number
	// with several connections. Pieces that are read ahead are buffered in memory.
	longRequest, shortRequest = 16, 4
	// early is how many pieces before the end of a request the next one is sent, to hide its round trip.
	early = 3
)

// A feed delivers the pieces of a blob in order. It uses one connection to the upstream, or several that read ahead
// when one does not saturate the network link. It never requests a byte twice, and cancels no request while it is in
// use, because the bytes of an aborted response are already spent. It is not safe for concurrent use.
type feed struct {
	u         *upstreamReader
	x         *exchange
	to        int             // the first piece that is not read
	ctx       context.Context //nolint:containedctx // of the requests; it ends with close
	cancel    context.CancelFunc
	group     sync.WaitGroup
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

// openFeed sends the first request for the pieces [from, to); a to of -1 means to the end of a blob of unknown size.
// The response creates the piece list if there is none. It returns nil without an error when there is nothing left to
// read. The caller closes the feed.
func (u *upstreamReader) openFeed(ctx context.Context, from, to int) (*feed, error) {
	most := max(1, u.s.manager.connectionsTo(u.s.repository()))
	if x := u.s.current(); x != nil && x.isBypassing() { // a trial measures one connection
		most = 1
	}
	to, n := u.firstRequest(from, to, most)
	if to == from {
		return nil, nil //nolint:nilnil // there is nothing to read
	}
	ctx, cancel := context.WithCancel(ctx)
	sent := time.Now()
	body, err := u.open(ctx, from, n)
	if err != nil {
		cancel()
		return nil, err
	}
	x := u.s.current()
	if to < 0 {
		to = x.list.Count()
	}
	f := &feed{u: u, x: x, to: to, ctx: ctx, cancel: cancel, width: 1, firstStored: make(chan struct{})}
	f.depth = waitingPieces(u.s.manager.feeds.Add(1))
	if f.depth < shortRequest || body.Skip > 0 {
		// Many blobs saturate the network link together. Without ranges, every request would start at byte 0.
		most = 1
	}
	f.pacer = newPacer(most, time.Since(sent))
	end := to
	if body.End >= 0 && body.End < x.list.Size() {
		end = int(body.End / x.list.PieceSize())
	}
	f.start(&upstreamRequest{from: from, to: min(to, end)}, body)
	f.requested = min(to, end)
	return f, nil
}

// waitingPieces returns how many pieces of one request may wait in memory while feeds blobs are read at once.
func waitingPieces(feeds int64) int { return int(min(shortRequest, 4*shortRequest/max(feeds, 1))) }

// firstRequest plans the first upstream request for the pieces [from, to); a to of -1 means to the end.
//
// The caller must read the pieces [from, end). end is less than to when pieces have arrived meanwhile, and equals from
// when nothing is left to read. n is the request's length in bytes, or -1 for the rest of the blob. When connections is
// above 1, a long read starts with only longRequest pieces, so that other connections can read the rest.
func (u *upstreamReader) firstRequest(from, to, connections int) (end int, n int64) {
	x := u.s.current()
	if x == nil {
		return to, u.firstBytes(connections)
	}
	if to < 0 {
		to = x.list.Count()
	}
	end = x.gapEnd(from, to)
	last := end
	if end-from >= 2*longRequest && connections > 1 {
		last = from + longRequest
	}
	if last >= x.list.Count() {
		return end, -1
	}
	off, _ := x.list.Bounds(from)
	behind, _ := x.list.Bounds(last)
	return end, behind - off
}

// firstBytes returns how many bytes the first upstream request should fetch of a blob that has no piece list yet. The
// result covers longRequest pieces, so that other connections can fetch the rest in parallel. It is -1, meaning the
// whole blob, if the blob is small or connections is below 2.
func (u *upstreamReader) firstBytes(connections int) int64 {
	size := u.s.manifestSize()
	first := longRequest * piece.SizeFor(size)
	if size < 2*first || connections < 2 {
		return -1
	}
	return first
}

// start reads the pieces of r in a new goroutine, from body or, if body is empty, from a new upstream request.
func (f *feed) start(r *upstreamRequest, body Body) {
	r.pieces, r.width = make(chan *[]byte, f.depth), f.width
	f.running.Add(1)
	f.requests = append(f.requests, r)
	f.group.Go(func() {
		defer close(r.pieces)
		defer f.running.Add(-1)
		r.err = f.read(r, body)
	})
}

// read splits the upstream's response into pieces and sends them to r.pieces, blocking while that channel is full. It
// sends the request itself if body is empty.
func (f *feed) read(r *upstreamRequest, body Body) error {
	if body.ReadCloser == nil {
		off, _ := f.x.list.Bounds(r.from)
		end := f.x.list.Size()
		if r.to < f.x.list.Count() {
			end, _ = f.x.list.Bounds(r.to)
		}
		var err error
		if body, err = f.u.open(f.ctx, r.from, end-off); err != nil {
			return err
		}
	}
	stop := context.AfterFunc(f.ctx, func() { _ = body.Close() })
	defer stop()
	defer func() { _ = body.Close() }()
	for i := r.from; i < r.to; i++ {
		buf, err := f.u.readOne(countingReader{body, f}, f.x.list, i)
		if err != nil {
			return err
		}
		if int64(r.width) > f.widest.Load() {
			f.widest.Store(int64(r.width))
		}
		select {
		case r.pieces <- buf:
		case <-f.ctx.Done():
			f.u.recycleUpstream(buf)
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

// A countingReader counts the bytes that arrive for a feed.
type countingReader struct {
	io.Reader
	feed *feed
}

func (r countingReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	r.feed.arrived.Add(int64(n))
	r.feed.u.state.speed.add(n)
	return n, err
}

// hasMore reports whether the piece with the number at must still be read from the upstream, and requests it if so.
func (f *feed) hasMore(at int) bool {
	f.requestMore()
	return at < f.to
}

// hasWaiting reports whether the next piece has arrived.
func (f *feed) hasWaiting() bool { return len(f.requests) > 0 && len(f.requests[0].pieces) > 0 }

// next blocks until the next piece has arrived, and returns it in a buffer that recycleUpstream takes back.
func (f *feed) next(ctx context.Context) (*[]byte, error) {
	for len(f.requests) > 0 {
		r := f.requests[0]
		if r.from == 0 && r.taken == 1 {
			runtime.Gosched() // the clients that piece 0 has woken run first
			closeOnce(f.firstStored)
		}
		select {
		case buf, ok := <-r.pieces:
			if ok {
				r.taken++
				// A trial does not count the time that a new connection needs to start.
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
	return nil, fmt.Errorf("upstream gave fewer pieces of %s than it has: %w", f.u.s.digest, oci.ErrUnavailable)
}

// requestMore sends the next requests: one when the current one is nearly read, or as many as there are connections. It
// ends the feed before the first piece that has arrived from another source.
func (f *feed) requestMore() {
	for f.requested < f.to {
		length := longRequest
		if f.width > 1 {
			length = shortRequest
		}
		if !f.hasFreeConnection() {
			return
		}
		to := min(f.to, f.requested+length)
		if end := f.x.gapEnd(f.requested, to); end < to {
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
	hasMemory := open < f.width || f.u.buffered.Load() < f.u.cfg.Budget/4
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
			f.u.recycleUpstream(buf)
		}
	}
	f.group.Wait()
	f.u.s.manager.feeds.Add(-1)
}

const (
	// firstTrial is how long the speed of one connection is measured. Several need longer, because they pause between
	// requests.
	firstTrial, laterTrial = 700 * time.Millisecond, 2 * time.Second
	// distantLatency is the time to the first response from which an upstream counts as distant.
	distantLatency = 100 * time.Millisecond
	// fastConnection is the rate in bytes a second from which a trial of all connections cannot starve the first one.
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
	since   time.Time // when the trial began; zero between trials
	before  int64     // bytes that had arrived by then
}

// newPacer returns a pacer that starts with one connection and tries up to most. The first response took responseTime.
func newPacer(most int, responseTime time.Duration) pacer {
	return pacer{distant: responseTime >= distantLatency, most: most, width: 1, best: 1, settled: most < 2}
}

// noteTotal records the total bytes received so far, including read-ahead, and returns how many connections to use from
// now on. The result changes after each trial until the fastest number is found.
func (p *pacer) noteTotal(total int64, now time.Time) int {
	if p.settled {
		return p.width
	}
	if p.since.IsZero() {
		p.since, p.before = now, total
		return p.width
	}
	spent := now.Sub(p.since)
	trial := laterTrial
	if p.width == 1 {
		trial = firstTrial
	}
	if spent < trial {
		return p.width
	}
	p.compare(float64(total-p.before) / spent.Seconds())
	p.since = time.Time{}
	return p.width
}

// compare ends a trial in which rate bytes a second have arrived. When this is clearly faster than with fewer
// connections, the next trial uses more, up to most. Otherwise the fastest number stays.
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
