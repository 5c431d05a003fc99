package sim

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/transfer/swarm"
)

const never = time.Duration(1<<63 - 1)

// host is one simulated node with its network links.
type host struct {
	id                  int32
	zone                int
	fetcher             *swarm.Fetcher
	uploads             *swarm.Uploads
	seeder              *swarm.Seeder
	roster              *swarm.Roster
	tree                *swarm.Tree[int32]
	gateways            []int32      // gateways from other zones that registered here
	parent              int32        // host with which this one registers
	offered             []swarm.Peer // neighbours to contact once registered
	up                  uplink
	downFree            time.Duration
	cores               []time.Duration // time when each core is free
	clock               time.Duration
	wakeAt              time.Duration
	knownMidstates      int
	readOffset          int // index of the piece that the client reads next
	dead                bool
	resets              bool // killed, so connections to it are reset
	sendsCorrupt        bool
	start               time.Duration
	first               time.Duration // arrival time of piece 0
	done                time.Duration
	announcedSeedingEnd bool
}

// isSeeding reports whether the host still has pieces that it has never sent.
func (h *host) isSeeding() bool { return h.seeder != nil && !h.seeder.Done() && h.seeder.HasTargets() }

// process queues a task of the given CPU cost on h's first available core. It returns the time at which all queued
// tasks complete.
func (h *host) process(now, cost time.Duration) time.Duration {
	first := slices.Index(h.cores, slices.Min(h.cores))
	h.cores[first] = max(now, h.cores[first]) + cost
	h.clock = max(h.clock, h.cores[first])
	return h.clock
}

// newHost returns a host that has not started.
func (s *sim) newHost(id int32) host {
	return host{
		id:     id,
		zone:   int(id) % s.cfg.Zones,
		cores:  make([]time.Duration, s.cfg.Cores),
		up:     uplink{packetTime: s.packetTime},
		wakeAt: never,
		start:  time.Duration(id) * s.cfg.Rolling,
		done:   never,
	}
}

func peer(i int) swarm.Peer { return swarm.Peer(i) }

// rand returns a new generator seeded from the simulation's generator.
func (s *sim) rand() *rand.Rand { return rand.New(rand.NewPCG(s.rng.Uint64(), s.rng.Uint64())) }

// startHost starts a host, unless it is dead. The owner begins downloading from the upstream, and other hosts join the
// swarm. With Config.Warm, the owner already has the blob.
func (s *sim) startHost(id int32, now time.Duration) {
	h := &s.hosts[id]
	if h.dead {
		return
	}

	cfg := swarm.Default(s.pieces)
	cfg.Outstanding = s.cfg.Outstanding
	var has *piece.Bitmap
	if id == s.owner && s.cfg.Warm {
		has = piece.FullBitmap(s.pieces)
		h.done = now
	}

	h.fetcher = swarm.NewFetcher(cfg, has, s.rand())
	h.uploads = swarm.NewUploads(s.cfg.Slots)
	h.clock = now
	s.updateWanted(h)
	s.openRoster(h)

	if id != s.owner {
		s.join(h, s.leaderOf(h), now)
		return
	}

	if s.cfg.Warm {
		s.learnMidstates(h, s.pieces, now)
		for i := range s.pieces {
			h.seeder.Add(i)
		}
		return
	}

	for i := range s.pieces {
		s.upstreamQueue = append(s.upstreamQueue, int32(i))
	}
	s.readUpstream(now + s.cfg.RTT)
}

// openRoster creates h's roster so that other hosts can register with h.
func (s *sim) openRoster(h *host) {
	cfg := swarm.DefaultRoster(s.pieces)
	cfg.Neighbours = s.cfg.Neighbours
	h.roster = swarm.NewRoster(cfg, s.rand())
	h.tree = swarm.NewTree[int32](s.rand())
	h.roster.JoinOwner(swarm.Peer(h.id), h.fetcher.Bitmap())
	if h.id == s.owner {
		h.seeder = h.roster.Seeder()
		h.parent = h.id
	}
}

// leaderOf returns the host to which h sends its first registration. In the owner's zone, that is the owner. Each other
// zone uses its first live host as a gateway, and only the gateway registers with the owner.
func (s *sim) leaderOf(h *host) int32 {
	if h.zone == s.hosts[s.owner].zone {
		return s.owner
	}
	for id := int32(h.zone); id < h.id; id += int32(s.cfg.Zones) {
		if !s.hosts[id].dead {
			return id
		}
	}
	return s.owner
}

// join sends h's registration to parent.
func (s *sim) join(h *host, parent int32, now time.Duration) {
	h.parent = parent
	if s.hosts[parent].zone != h.zone {
		h.seeder = h.roster.Seeder()
	}
	id, m := s.newMessage(msgJoin, h.id, parent)
	m.bitmap = h.fetcher.Bitmap()
	m.piece = int32(max(4, 24-h.fetcher.Peers()-len(h.offered)))
	s.send(id, now)
}

// learnMidstates records that h has the midstates for the first n pieces, and forwards them to the hosts registered
// with h.
func (s *sim) learnMidstates(h *host, n int, now time.Duration) {
	if n <= h.knownMidstates {
		return
	}
	h.knownMidstates = n
	h.fetcher.SetKnown(n)
	for _, child := range slices.Concat(h.tree.Children(), h.gateways) {
		id, _ := s.newMessage(msgMidstates, h.id, child)
		s.send(id, now)
	}
}

// updateWanted gives priority to the pieces that the host's client reads next.
func (s *sim) updateWanted(h *host) {
	if !s.cfg.InOrder {
		return
	}
	for h.readOffset < s.pieces && h.fetcher.Has(h.readOffset) {
		h.readOffset++
	}
	h.fetcher.SetWanted(h.readOffset, min(h.readOffset+4, s.pieces))
}

// readUpstream starts downloading the next piece in s.upstreamQueue that the owner lacks. It does nothing if the queue
// is empty or the owner is dead.
func (s *sim) readUpstream(now time.Duration) {
	if len(s.upstreamQueue) == 0 || s.hosts[s.owner].dead {
		return
	}
	next := s.upstreamQueue[0]
	s.upstreamQueue = s.upstreamQueue[1:]
	if s.hosts[s.owner].fetcher.Has(int(next)) {
		s.readUpstream(now)
		return
	}
	s.hosts[s.owner].fetcher.Expect(int(next), now)
	s.startFlow(s.upstream, s.owner, next, false, now)
}

// pieceStored updates h's seeder, read position and completion time after h stores a new piece. If h is the owner, it
// also applies any faults that are due.
func (s *sim) pieceStored(h *host, piece int, fromUpstream bool, now time.Duration) {
	if h.id == s.owner {
		if fromUpstream {
			s.learnMidstates(h, piece+1, now)
		}
		h.seeder.Add(piece)
		s.applyFaults(now)
	} else if h.seeder != nil {
		h.seeder.Add(piece)
	}

	if piece == h.readOffset {
		s.updateWanted(h)
	}
	if piece == 0 {
		h.first = now
	}

	if h.fetcher.Complete() && h.done == never {
		h.done = now
		if !h.sendsCorrupt && !h.dead { // applyFault already removed faulty hosts from the count
			s.unfinished--
		}
	}
}

// act runs h's scheduler, sends the resulting messages and schedules the next wake-up. It does nothing if h is dead or
// has not started.
func (s *sim) act(h *host, now time.Duration) {
	if h.dead || h.fetcher == nil {
		return
	}

	if h.seeder != nil {
		s.seed(h, now)
	}

	for _, r := range h.fetcher.Next(now, 2*s.cfg.Outstanding) {
		id, m := s.newMessage(msgRequest, h.id, int32(r.Peer))
		m.piece = int32(r.Piece)
		m.flag = r.Urgent()
		m.lastResort = r.LastResort
		if r.Duplicate {
			s.stats.duplicates++
		}
		s.addHaves(m)
		s.send(id, now)
	}

	for _, r := range h.fetcher.Cancels() {
		id, m := s.newMessage(msgCancel, h.id, int32(r.Peer))
		m.piece = int32(r.Piece)
		s.send(id, now)
	}

	for _, b := range h.fetcher.Haves(now) {
		id, m := s.newMessage(msgHave, h.id, int32(b.Peer))
		m.haves = append(m.haves, b.Pieces...)
		s.send(id, now)
	}

	s.requestNeighbours(h, now)
	s.scheduleWake(h, now)
}

// seed starts the scatters (unrequested piece uploads) chosen by h's seeder and cancels overdue scatters. When seeding
// finishes, it notifies h's neighbours.
func (s *sim) seed(h *host, now time.Duration) {
	for _, p := range h.seeder.Next(now, s.cfg.Slots) {
		h.uploads.Force(p.Peer)
		id, m := s.newMessage(msgScatter, h.id, int32(p.Peer))
		m.piece = int32(p.Piece)
		s.addHaves(m)
		s.send(id, now)
		s.startFlow(h.id, int32(p.Peer), int32(p.Piece), true, now)
		s.stats.scatters++
	}

	for _, p := range h.seeder.Overdue() {
		if s.stopFlow(h.id, int32(p.Peer), int32(p.Piece), true) {
			h.uploads.Done(p.Peer)
		}
	}

	if !h.announcedSeedingEnd && h.seeder.Done() {
		h.announcedSeedingEnd = true
		for _, p := range s.neighbours(h) {
			id, _ := s.newMessage(msgHave, h.id, p)
			s.send(id, now)
		}
	}
}

// neighbours returns the hosts that h exchanges pieces with.
func (s *sim) neighbours(h *host) []int32 {
	var list []int32
	for i := range s.hosts[:s.cfg.Hosts] {
		if h.fetcher.HasPeer(swarm.Peer(i)) {
			list = append(list, int32(i))
		}
	}
	return list
}

// requestNeighbours asks h's parent for more neighbours if h has too few.
func (s *sim) requestNeighbours(h *host, now time.Duration) {
	if h.id == s.owner || !h.fetcher.NeedsPeers(now) {
		return
	}
	id, m := s.newMessage(msgMore, h.id, h.parent)
	m.piece = int32(max(4, 24-h.fetcher.Peers()))
	s.send(id, now)
}

// scheduleWake queues an event for the next time h's scheduler needs to run, unless an earlier wake-up is already
// queued.
func (s *sim) scheduleWake(h *host, now time.Duration) {
	at, ok := h.fetcher.NextWake(now)
	if h.seeder != nil {
		if a, k := h.seeder.NextWake(now); k {
			at = min(at, a)
			ok = true
		}
	}
	if !ok {
		return
	}

	at = max(at, now+10*time.Microsecond)
	if at < h.wakeAt {
		h.wakeAt = at
		s.queue.push(event{at: at, kind: evWake, a: h.id})
	}
}
