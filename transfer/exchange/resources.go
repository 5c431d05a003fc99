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

// Config holds the settings of all exchanges of a node. transfer.Config describes them.
type Config struct {
	Self        member.Member
	Outstanding int   // pieces
	UploadSlots int   // pieces
	Budget      int64 // bytes
}

// Parts are the dependencies of all exchanges of a node.
type Parts struct {
	Peers   *peers.Network
	Lookup  func(id string) (member.Member, bool) // finds a member, whether it is alive or not
	Buffers *piece.Buffers
	Traffic *traffic.Counters
	Group   *sync.WaitGroup // gets all goroutines
	// UpstreamBytes returns the bytes of pieces from the upstream that are in memory. They count against Config.Budget.
	UpstreamBytes func() int64
}

// Resources are the limits and services that all exchanges of a node share.
type Resources struct {
	cfg           Config
	peers         *peers.Network
	lookup        func(id string) (member.Member, bool)
	buffers       *piece.Buffers
	traffic       *traffic.Counters
	group         *sync.WaitGroup
	upstreamBytes func() int64

	start      time.Time
	sendMeter  progress.Meter      // of the pieces that this node sends
	partners   *recent.Set[string] // nodes that have recently been neighbours in any swarm
	pieceTimes latency.Meter       // from request to arrival, in all swarms

	receiving atomic.Int64        // bytes of pieces in flight from peers
	sending   sendWindow          // bytes of pieces in flight to peers
	hashing   chan struct{}       // limits how many pieces are hashed at once
	writing   *semaphore.Weighted // limits the bytes of pieces that are hashed or written at once
}

// NewResources returns the Resources of a node.
func NewResources(cfg Config, parts Parts) *Resources {
	return &Resources{
		cfg: cfg, peers: parts.Peers, lookup: parts.Lookup, buffers: parts.Buffers, traffic: parts.Traffic,
		group: parts.Group, upstreamBytes: parts.UpstreamBytes, start: time.Now(),
		partners:   recent.NewSet[string](timing.Remember),
		pieceTimes: latency.Meter{Max: timing.MaxPatience},
		sending:    sendWindow{limit: cfg.Budget / 4, to: make(map[string]backlog)}, // enough for any network
		hashing:    make(chan struct{}, 2*runtime.GOMAXPROCS(0)),
		writing:    semaphore.NewWeighted(max(cfg.Budget/8, peers.MaxMessage)),
	}
}

// IsSending reports whether a piece is in flight to another node.
func (r *Resources) IsSending() bool { return !r.sending.isIdle() }

// IsBacklogged reports whether this node's upload bandwidth may be a bottleneck now.
func (r *Resources) IsBacklogged() bool { return r.sending.isBacklogged() }

// now returns the time for package swarm, which counts from the start of the node.
func (r *Resources) now() time.Duration { return time.Since(r.start) }

// isImpaired reports whether gossip marks another node as impaired.
func (r *Resources) isImpaired(node string) bool {
	m, _ := r.lookup(node)
	return m.Impaired
}

// sender returns the sender of a message as gossip knows it. A node may call before gossip has announced it, in which
// case its own description is used.
func (r *Resources) sender(n *transferpb.Node) member.Member {
	if m, ok := r.lookup(n.GetId()); ok {
		return m
	}
	return member.Member{ID: n.GetId(), PeerAddr: n.GetAddress(), Zone: n.GetZone()}
}

// requestable returns how many more pieces may be requested within Config.Budget. Pieces from the upstream count as
// well, but a quarter of the budget is left to pieces from peers.
func (r *Resources) requestable(pieceSize int64) int {
	all, fromPeers := r.cfg.Budget, r.receiving.Load()
	return max(0, int(max(all/4-fromPeers, all-fromPeers-r.upstreamBytes())/max(pieceSize, 1)))
}

// hashPiece verifies piece i, whose bytes are in parts, against the midstates in list. It waits until a core is free.
func (r *Resources) hashPiece(ctx context.Context, list *piece.List, i int, parts [][]byte) error {
	select {
	case r.hashing <- struct{}{}:
	case <-ctx.Done():
		return errors.Join(errNotSaved, ctx.Err())
	}
	defer func() { <-r.hashing }()
	return list.Check(i, parts...)
}

// limitWait records on m that a blob is queued for a bandwidth limit, and returns for how long. While the limit allows
// a piece, it returns the longest duration, because there is nothing to wait for.
func limitWait(limit peers.Limiter, m *progress.Meter) time.Duration {
	delay := limit.Delay()
	if delay == 0 {
		return math.MaxInt64
	}
	m.Add(progress.Report{Moved: time.Now().Add(delay)})
	return delay
}

// sendProgress returns the progress of this node's uploads. A neighbour that gets a busy response is queued behind
// them.
func (r *Resources) sendProgress() progress.Report {
	report := r.sendMeter.Report()
	if r.peers.Upload.Delay() > 0 {
		report.Moved = time.Now()
	}
	if !r.sending.isIdle() {
		report.Open, report.Timeout = time.Now(), timing.GiveUp // only whole pieces can be seen leaving
	}
	return report
}

// A recycler is a mem.BufferPool that takes the buffer of one piece back.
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
