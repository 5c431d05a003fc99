package exchange

import (
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/latency"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/internal/support/recent"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/traffic"
)

// Config holds the settings shared by a node's exchanges. See transfer.Config for details.
type Config struct {
	Self        member.Member
	Outstanding int   // initial limit on concurrent piece requests per blob
	UploadSlots int   // initial limit on concurrent piece uploads per blob
	Budget      int64 // limit on incoming bytes in flight
}

// Deps holds the dependencies shared by a node's exchanges.
type Deps struct {
	Peers   *peers.Network
	Lookup  func(id string) (member.Member, bool) // finds a member, whether it is alive or not
	Buffers *piece.Buffers
	Traffic *traffic.Counters
	Group   *sync.WaitGroup // tracks all goroutines
	// UpstreamBytes returns the number of upstream bytes buffered in memory, which count against Config.Budget.
	UpstreamBytes func() int64
}

// Resources holds the limits and services shared by a node's exchanges.
type Resources struct {
	cfg           Config
	peers         *peers.Network
	lookup        func(id string) (member.Member, bool)
	buffers       *piece.Buffers
	traffic       *traffic.Counters
	group         *sync.WaitGroup
	upstreamBytes func() int64

	start            time.Time
	sendMeter        progress.Meter
	recentNeighbours *recent.Set[string] // nodes that have recently been neighbours in any swarm
	slowNeighbours   *recent.Set[string] // nodes that have recently left this node's link idle
	pieceTimes       latency.Meter       // latency of piece requests across all swarms
	link             linkMeter

	receiving atomic.Int64        // bytes of pieces in flight from peers
	sending   sendWindow          // bytes of pieces in flight to peers
	hashing   chan struct{}       // limits concurrent hashing
	writing   *semaphore.Weighted // limits the bytes being hashed or written
}

// NewResources returns the Resources to be shared by all exchanges on a node.
func NewResources(cfg Config, deps Deps) *Resources {
	return &Resources{
		cfg:              cfg,
		peers:            deps.Peers,
		lookup:           deps.Lookup,
		buffers:          deps.Buffers,
		traffic:          deps.Traffic,
		group:            deps.Group,
		upstreamBytes:    deps.UpstreamBytes,
		start:            time.Now(),
		recentNeighbours: recent.NewSet[string](timing.HintTTL),
		slowNeighbours:   recent.NewSet[string](timing.HintTTL),
		pieceTimes:       latency.Meter{Max: timing.MaxHedgeDelay},
		sending:          sendWindow{limit: cfg.Budget / 4, to: make(map[string]backlog)}, // ample for any link speed
		hashing:          make(chan struct{}, 2*runtime.GOMAXPROCS(0)),
		writing:          semaphore.NewWeighted(max(cfg.Budget/8, peers.MaxMessage)),
	}
}

// IsSending reports whether a piece is in flight to another node.
func (r *Resources) IsSending() bool { return !r.sending.isIdle() }

// IsBacklogged reports whether this node's upload bandwidth may be a bottleneck now.
func (r *Resources) IsBacklogged() bool { return r.sending.isBacklogged() }

// now returns the time since the node started, which serves as the scheduler's clock.
func (r *Resources) now() time.Duration { return time.Since(r.start) }

func (r *Resources) isImpaired(node string) bool {
	m, _ := r.lookup(node)
	return m.Impaired
}

// sender returns the member that n describes. It uses the node's gossip record if there is one, and the fields of n
// otherwise.
func (r *Resources) sender(n *transferpb.Node) member.Member {
	if m, ok := r.lookup(n.GetId()); ok {
		return m
	}
	return member.Member{ID: n.GetId(), PeerAddr: n.GetAddress(), Zone: n.GetZone()}
}

// requestable returns how many more pieces can be requested without exceeding Config.Budget. Buffered upstream data
// also counts against the budget, but a quarter of the budget is always available for pieces from peers.
func (r *Resources) requestable(pieceSize int64) int {
	all := r.cfg.Budget
	fromPeers := r.receiving.Load()
	return max(0, int(max(all/4-fromPeers, all-fromPeers-r.upstreamBytes())/max(pieceSize, 1)))
}

// hashPiece verifies piece i, whose bytes are in parts, against the midstates in list. It blocks if too many pieces are
// already being hashed.
func (r *Resources) hashPiece(ctx context.Context, list *piece.List, i int, parts [][]byte) error {
	select {
	case r.hashing <- struct{}{}:
	case <-ctx.Done():
		return errors.Join(errNotSaved, ctx.Err())
	}
	defer func() { <-r.hashing }()
	return list.Check(i, parts...)
}

// limitWait returns the delay imposed by a bandwidth limit and records the wait as progress on m. If there is no delay,
// it returns the maximum duration, because no wakeup is needed.
func limitWait(limit peers.Limiter, m *progress.Meter) time.Duration {
	delay := limit.Delay()
	if delay == 0 {
		return math.MaxInt64
	}
	m.Add(progress.Report{LastProgress: time.Now().Add(delay)})
	return delay
}

// sendProgress returns the progress of this node's uploads. It is included in busy replies, so that a waiting neighbour
// can distinguish a busy node from a stalled node.
func (r *Resources) sendProgress() progress.Report {
	report := r.sendMeter.Report()
	if r.peers.Upload.Delay() > 0 {
		report.LastProgress = time.Now()
	}
	if !r.sending.isIdle() {
		// Progress is recorded only for finished pieces, so extend the timeout while a piece is in flight.
		report.LastInFlight = time.Now()
		report.Timeout = timing.StallTimeout
	}
	return report
}

// A recycler is a mem.BufferPool that runs a callback when a piece's buffer is released.
type recycler struct {
	*Resources
	after func()
}

// Get implements mem.BufferPool.
func (p recycler) Get(n int) *[]byte { return p.buffers.Get(int64(n)) }

// Put implements mem.BufferPool.
func (p recycler) Put(b *[]byte) {
	p.buffers.Put(b)
	p.after()
}

func newRand() *rand.Rand { return rand.New(rand.NewPCG(rand.Uint64(), rand.Uint64())) }
