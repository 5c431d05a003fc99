package sim

import (
	"time"
)

const packetsPerPiece = 8

// maxWindow is the maximum number of unacknowledged packets per flow.
const maxWindow = 8

// flow is the transfer of one piece between two hosts.
type flow struct {
	src, dst, piece int32
	sent            uint8
	scatter         bool
	corrupt         bool
	acks            [maxWindow]time.Duration // ring buffer of packet acknowledgement times
}

// uplink sends the packets of a host's flows round-robin.
type uplink struct {
	flows      []int32
	next       int
	packetTime time.Duration
	busy       bool // an evUplink event is queued
}

// startFlow starts sending a piece from src to dst. The source may be the upstream. Set scatter if dst did not request
// the piece.
func (s *sim) startFlow(src, dst, piece int32, scatter bool, now time.Duration) {
	id := s.newFlow()
	s.flows[id] = flow{
		src:     src,
		dst:     dst,
		piece:   piece,
		scatter: scatter,
		corrupt: src < s.upstream && s.hosts[src].sendsCorrupt,
	}

	u := &s.hosts[src].up
	u.flows = append(u.flows, id)
	s.startUplink(src, now)
}

// newFlow returns the ID of an unused flow. The caller must initialize it.
func (s *sim) newFlow() int32 {
	if n := len(s.freeFlows); n > 0 {
		id := s.freeFlows[n-1]
		s.freeFlows = s.freeFlows[:n-1]
		return id
	}
	s.flows = append(s.flows, flow{})
	return int32(len(s.flows) - 1)
}

// startUplink schedules an evUplink event for host h unless one is already queued.
func (s *sim) startUplink(h int32, now time.Duration) {
	if u := &s.hosts[h].up; !u.busy {
		u.busy = true
		s.queue.push(event{at: now, kind: evUplink, a: h})
	}
}

// sendNext sends one packet on host h's uplink and schedules the next evUplink event. It takes flows round-robin,
// skipping any with a full window.
func (s *sim) sendNext(h int32, now time.Duration) {
	u := &s.hosts[h].up
	u.busy = false
	if s.hosts[h].dead || len(u.flows) == 0 {
		return
	}

	earliest := never
	for k := range u.flows {
		i := (u.next + k) % len(u.flows)
		fl := &s.flows[u.flows[i]]
		if open := fl.acks[int(fl.sent)%s.window]; open > now {
			earliest = min(earliest, open)
			continue
		}

		u.next = i + 1
		u.busy = true
		s.queue.push(event{at: now + u.packetTime, kind: evUplink, a: h})
		s.sendPacket(u, i, now)
		return
	}

	if earliest != never {
		u.busy = true
		s.queue.push(event{at: earliest, kind: evUplink, a: h})
	}
}

// sendPacket sends the next packet of u.flows[i]. After the last packet, it removes the flow and schedules the piece's
// arrival. Packets to a dead host are never acknowledged, so the flow stalls.
func (s *sim) sendPacket(u *uplink, i int, now time.Duration) {
	id := u.flows[i]
	fl := &s.flows[id]
	d := &s.hosts[fl.dst]
	arrive := now + u.packetTime + s.cfg.RTT/2
	if d.dead {
		fl.acks[int(fl.sent)%s.window] = never
		fl.sent++
		return
	}

	done := max(arrive, d.downFree+s.packetTime)
	d.downFree = done
	fl.acks[int(fl.sent)%s.window] = done + s.cfg.RTT/2
	fl.sent++
	s.countPacket(fl)
	if s.reportProgress {
		s.packetArrived(fl, done)
	}
	if int(fl.sent) < packetsPerPiece {
		return
	}

	u.flows = append(u.flows[:i], u.flows[i+1:]...)
	if u.next > i {
		u.next--
	}

	if s.cfg.Loss > 0 && s.rng.Float64() < s.cfg.Loss {
		done += s.cfg.RTT
	}
	s.queue.push(event{at: done, kind: evPiece, b: id})
	s.flowSent(fl, now+u.packetTime)
}

func (s *sim) countPacket(fl *flow) {
	q := s.cfg.Piece / packetsPerPiece
	s.stats.bytes += q
	if fl.src == s.upstream {
		s.stats.upstreamBytes += q
	} else if s.hosts[fl.src].zone != s.hosts[fl.dst].zone {
		s.stats.crossBytes += q
	}
}

// stopFlow cancels the upload of a piece from src to dst, and reports whether such an upload was in progress. The
// scatter argument selects a scattered upload instead of a requested one.
func (s *sim) stopFlow(src, dst, piece int32, scatter bool) bool {
	u := &s.hosts[src].up
	for i, id := range u.flows {
		if fl := &s.flows[id]; fl.dst == dst && fl.piece == piece && fl.scatter == scatter {
			s.removeFlow(u, i)
			return true
		}
	}
	return false
}

// removeFlow aborts the uplink's flow i and counts the bytes already sent as wasted.
func (s *sim) removeFlow(u *uplink, i int) {
	id := u.flows[i]
	u.flows = append(u.flows[:i], u.flows[i+1:]...)
	if u.next > i {
		u.next--
	}
	s.stats.wasted += int64(s.flows[id].sent) * (s.cfg.Piece / packetsPerPiece)
	s.freeFlows = append(s.freeFlows, id)
}
