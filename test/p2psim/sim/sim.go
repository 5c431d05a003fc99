package sim

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"time"
)

// sim is the state of one simulation. IDs of hosts, flows and messages are indexes into its slices.
type sim struct {
	cfg           Config
	rng           *rand.Rand
	queue         queue
	hosts         []host // the last one is the upstream
	upstream      int32
	owner         int32
	pieces        int
	upstreamQueue []int32 // pieces still to download from the upstream
	awaitedJoins  int     // joins remaining before a new owner starts its upstream download
	pendingFaults []Fault
	unfinished    int // healthy hosts that do not have the whole blob yet

	flows         []flow
	freeFlows     []int32
	messages      []message
	freeMessages  []int32
	delayed       []delayedMessages
	delayedByConn map[uint64]int32

	window         int           // maximum unacknowledged packets per flow
	packetTime     time.Duration // time to send or receive one packet
	reportProgress bool          // report per-packet progress (slow links only)

	stats stats
}

type stats struct {
	sent                               [messageKinds]int64
	messageBytes, lostMessages         int64
	bytes, upstreamBytes, crossBytes   int64
	wasted, busy, duplicates, scatters int64
	corruptPeers                       int
}

// Run simulates a pull until every healthy host has the blob, and returns the measurements. It returns an error if cfg
// is invalid, if the pull stalls, or if it takes more than about 50 times the theoretical minimum.
func Run(cfg Config) (Result, error) {
	if err := cfg.Validate(); err != nil {
		return Result{}, err
	}

	s := newSim(cfg)
	limit := time.Duration(50*float64(s.bound(0))) + time.Minute + time.Duration(cfg.Hosts)*cfg.Rolling
	for s.unfinished > 0 {
		if len(s.queue.events) == 0 {
			return Result{}, fmt.Errorf("simulate %d hosts: no events left, %d hosts are unfinished",
				cfg.Hosts, s.unfinished)
		}

		e := s.queue.pop()
		if e.at > limit {
			return Result{}, fmt.Errorf("simulate %d hosts: %d hosts are unfinished after %s",
				cfg.Hosts, s.unfinished, limit)
		}
		s.step(e)
	}

	return s.result(), nil
}

// newSim returns a simulation with each host's start event scheduled. cfg must be valid.
func newSim(cfg Config) *sim {
	s := &sim{
		cfg:           cfg,
		rng:           rand.New(rand.NewPCG(cfg.Seed, 0)),
		upstream:      int32(cfg.Hosts),
		pieces:        int((cfg.Size + cfg.Piece - 1) / cfg.Piece),
		delayedByConn: map[uint64]int32{},
		unfinished:    cfg.Hosts,
		pendingFaults: slices.Clone(cfg.Faults),
	}
	slices.SortStableFunc(s.pendingFaults, func(a, b Fault) int { return int(1e6 * (a.At - b.At)) })

	q := float64(cfg.Piece) / packetsPerPiece
	s.packetTime = time.Duration(q / cfg.HostRate * 1e9)
	s.reportProgress = s.packetTime > time.Millisecond
	inFlight := cfg.HostRate * cfg.RTT.Seconds() / q
	s.window = min(max(2, int(inFlight)+2), maxWindow)

	for i := range cfg.Hosts {
		s.hosts = append(s.hosts, s.newHost(int32(i)))
		s.queue.push(event{at: s.hosts[i].start, kind: evStart, a: int32(i)})
	}
	if cfg.Warm {
		s.unfinished--
	}

	up := s.newHost(s.upstream)
	up.up.packetTime = time.Duration(q / cfg.UpstreamRate * 1e9)
	s.hosts = append(s.hosts, up)
	return s
}

func (s *sim) step(e event) {
	switch e.kind {
	case evUplink:
		s.sendNext(e.a, e.at)
	case evWake:
		h := &s.hosts[e.a]
		if h.wakeAt == e.at {
			h.wakeAt = never
			s.act(h, max(e.at, h.clock))
		}
	case evMessage:
		s.deliver(e.b, e.at)
	case evPiece:
		s.pieceArrived(e.b, e.at)
	case evRelease:
		s.deliverDelayed(e.b, e.at)
	case evStart:
		s.startHost(e.a, e.at)
	case evPeerLost:
		s.dropPeerEverywhere(e.a, e.at)
	case evTakeover:
		s.takeover(e.at)
	}
}
