package sim

import (
	"slices"
	"time"

	"github.com/pullonce/pullonce/transfer/swarm"
)

// deliver passes a message to its receiver and then runs the receiver's scheduler. If the receiver is dead or has not
// started, the message is dropped and the sender may get a connection reset.
func (s *sim) deliver(id int32, now time.Duration) {
	m := &s.messages[id]
	h := &s.hosts[m.to]
	if h.dead || h.fetcher == nil {
		s.resetConnection(m, now)
		s.freeMessages = append(s.freeMessages, id)
		return
	}

	now = h.process(now, s.cfg.MessageCost)
	from := swarm.Peer(m.from)
	h.fetcher.SetLoad(from, int(m.load))
	h.fetcher.SetSeeding(from, m.seeding)
	if len(m.haves) > 0 {
		if s.mayRequest(h, m.from) {
			h.fetcher.Have(from, m.haves)
		}
		h.roster.Have(from, m.haves)
		if h.seeder != nil && s.hosts[m.from].zone == h.zone {
			h.seeder.RecordPeerPieces(m.haves)
		}
	}

	s.handle(h, id, now)
	s.freeMessages = append(s.freeMessages, id)
	s.act(h, now)
}

// resetConnection replies to m with a connection reset if its receiver was killed. A partitioned host does not reply.
func (s *sim) resetConnection(m *message, now time.Duration) {
	h := &s.hosts[m.to]
	if !h.dead || !h.resets || m.kind == msgReset {
		return
	}
	id, _ := s.newMessage(msgReset, m.to, m.from)
	s.queue.push(event{at: now + s.cfg.RTT/2, kind: evMessage, b: id})
}

// handle processes the message with the given ID at host h and sends any response. It copies the message first, because
// creating a response may reallocate s.messages.
func (s *sim) handle(h *host, id int32, now time.Duration) {
	m := s.messages[id]
	from := swarm.Peer(m.from)
	switch m.kind {
	case msgJoin:
		s.handleJoin(h, m, now)
	case msgDelegate:
		if h.offered == nil {
			h.offered = slices.Clone(m.peers)
		}
		s.join(h, m.piece, now)
	case msgMidstates:
		s.learnMidstates(h, int(m.known), now)
	case msgJoined:
		s.learnMidstates(h, int(m.known), now)
		s.contactNeighbours(h, slices.Concat(m.peers, h.offered), now)
		h.offered = nil
	case msgMore:
		s.sendPeers(h, m.from, h.roster.More(from, int(m.piece)), now)
	case msgHello, msgHelloReply:
		s.addNeighbour(h, m, now)
	case msgRequest:
		s.handleRequest(h, m, now)
	case msgBusy:
		s.stats.busy++
		h.fetcher.Busy(from, int(m.piece), now, 0)
	case msgMissing:
		h.fetcher.Failed(from, int(m.piece), swarm.Gone, now)
	case msgCancel:
		if s.stopFlow(h.id, m.from, m.piece, false) {
			h.uploads.Done(from)
		}
	case msgScatter:
		if !h.fetcher.Expect(int(m.piece), now) {
			r, b := s.newMessage(msgReject, h.id, m.from)
			b.piece = m.piece
			b.flag = true
			s.send(r, now)
		}
	case msgReject:
		h.seeder.Rejected(from, int(m.piece), m.flag, now)
		if s.stopFlow(h.id, m.from, m.piece, true) {
			h.uploads.Done(from)
		}
	case msgAcked:
		h.seeder.Acked(from, int(m.piece), now)
		h.roster.Have(from, []uint32{uint32(m.piece)})
	case msgReportCorrupt:
		h.roster.Leave(swarm.Peer(m.piece))
	case msgReset:
		s.dropPeer(h, m.from, now)
	case msgHave, msgAccept:
	}
}

// handleJoin accepts a joining host and sends it a list of neighbours, or delegates it to one of h's children. After a
// takeover, the new owner starts its upstream download once all orphaned hosts have joined.
func (s *sim) handleJoin(h *host, m message, now time.Duration) {
	if s.admit(h, m.from, now) {
		sameZone := s.hosts[m.from].zone == h.zone
		s.sendPeers(h, m.from, h.roster.Join(swarm.Peer(m.from), sameZone, m.bitmap, int(m.piece)), now)
	}

	if h.id == s.owner && s.awaitedJoins > 0 {
		s.learnMidstates(h, int(m.known), now)
		s.awaitedJoins--
		if s.awaitedJoins == 0 {
			s.readMissing(h, now)
		}
	}
}

// admit reports whether h accepts the host that is registering. If not, admit redirects that host to one of h's
// children.
func (s *sim) admit(h *host, caller int32, now time.Duration) bool {
	if s.hosts[caller].zone != h.zone {
		h.gateways = append(h.gateways, caller)
		return true
	}

	parent, neighbours, delegated := h.tree.Admit(caller, func(int32) bool { return true })
	if !delegated {
		return true
	}

	id, a := s.newMessage(msgDelegate, h.id, caller)
	a.piece = parent
	for _, n := range neighbours {
		a.peers = append(a.peers, swarm.Peer(n))
	}
	s.send(id, now)
	return false
}

func (s *sim) sendPeers(h *host, to int32, peers []swarm.Peer, now time.Duration) {
	id, a := s.newMessage(msgJoined, h.id, to)
	a.peers = append(a.peers, peers...)
	s.send(id, now)
}

// contactNeighbours sends msgHello to each peer that is not yet a neighbour of h.
func (s *sim) contactNeighbours(h *host, peers []swarm.Peer, now time.Duration) {
	for _, p := range peers {
		if h.fetcher.HasPeer(p) || int32(p) == h.id {
			continue
		}
		id, hello := s.newMessage(msgHello, h.id, int32(p))
		hello.bitmap = h.fetcher.Bitmap()
		s.send(id, now)
	}
}

// addNeighbour adds the sender of a msgHello or msgHelloReply to h's neighbours. If the scheduler accepts the
// neighbour, a msgHello is answered with msgHelloReply.
func (s *sim) addNeighbour(h *host, m message, now time.Duration) {
	offered := m.bitmap
	if !s.mayRequest(h, m.from) {
		offered = nil
	}
	info := swarm.PeerInfo{OtherZone: s.hosts[m.from].zone != h.zone, Seeding: m.seeding}
	if !h.fetcher.AddPeer(swarm.Peer(m.from), info, offered) {
		return
	}

	if m.kind == msgHello {
		id, back := s.newMessage(msgHelloReply, h.id, m.from)
		back.bitmap = h.fetcher.Bitmap()
		s.send(id, now)
	}
}

// mayRequest reports whether h may request pieces from the given host. Only gateways may request pieces from another
// zone.
func (s *sim) mayRequest(h *host, from int32) bool {
	return s.hosts[from].zone == h.zone || s.hosts[h.parent].zone != h.zone
}

// handleRequest starts uploading the requested piece. It replies with msgMissing if h does not have the piece, or with
// msgBusy if no upload slot is free or the seeder rejects the request.
func (s *sim) handleRequest(h *host, m message, now time.Duration) {
	from := swarm.Peer(m.from)
	if !h.fetcher.Has(int(m.piece)) {
		id, r := s.newMessage(msgMissing, h.id, m.from)
		r.piece = m.piece
		s.send(id, now)
		return
	}

	admitted := h.uploads.Free() != 0
	if admitted && h.isSeeding() {
		admitted = h.seeder.Admit(from, int(m.piece), m.lastResort)
	}
	if !admitted || !h.uploads.Admit(from, m.flag, now) {
		id, r := s.newMessage(msgBusy, h.id, m.from)
		r.piece = m.piece
		s.addHaves(r)
		s.send(id, now)
		return
	}
	id, r := s.newMessage(msgAccept, h.id, m.from)
	s.addHaves(r)
	s.send(id, now)
	s.startFlow(h.id, m.from, m.piece, false, now)
}

// pieceArrived stores a fully received piece and then runs the receiver's scheduler. If the piece is corrupt, it
// discards the piece and reports the sender.
func (s *sim) pieceArrived(id int32, now time.Duration) {
	fl := s.flows[id]
	s.freeFlows = append(s.freeFlows, id)
	h := &s.hosts[fl.dst]
	if h.dead {
		return
	}

	now = h.process(now, s.cfg.MessageCost)
	from := swarm.Peer(fl.src)
	i := int(fl.piece)

	var isNew bool
	switch {
	case fl.corrupt:
		s.reportCorruptPeer(h, fl.src, now)
		h.fetcher.Failed(from, i, swarm.Mismatch, now)
		h.fetcher.Unexpect(i)
	case fl.src == s.upstream:
		isNew = h.fetcher.Stored(i, now)
	case fl.scatter:
		isNew = h.fetcher.Stored(i, now)
		ack, m := s.newMessage(msgAcked, h.id, fl.src)
		m.piece = fl.piece
		s.addHaves(m)
		s.send(ack, now)
	default:
		isNew = h.fetcher.Received(from, i, now)
	}

	if isNew {
		s.pieceStored(h, i, fl.src == s.upstream, now)
	} else {
		s.stats.wasted += s.cfg.Piece
	}
	s.act(h, now)
}

// flowSent is called after a flow's last packet is sent. For a host, it frees the upload slot. For the upstream, it
// starts the next piece.
func (s *sim) flowSent(fl *flow, at time.Duration) {
	if fl.src == s.upstream {
		s.readUpstream(at)
		return
	}
	s.hosts[fl.src].uploads.Done(swarm.Peer(fl.dst))
}

// packetArrived reports the progress of a flow to the schedulers of both hosts.
func (s *sim) packetArrived(fl *flow, at time.Duration) {
	if h := &s.hosts[fl.src]; fl.scatter && h.seeder != nil {
		h.seeder.Progress(swarm.Peer(fl.dst), int(fl.piece), at)
	}
	s.hosts[fl.dst].fetcher.Progress(swarm.Peer(fl.src), int(fl.piece), at)
}

// reportCorruptPeer tells the owner that a peer sent a corrupt piece. The owner removes that peer from its roster.
func (s *sim) reportCorruptPeer(h *host, sender int32, now time.Duration) {
	if h.id == s.owner {
		h.roster.Leave(swarm.Peer(sender))
		return
	}
	id, m := s.newMessage(msgReportCorrupt, h.id, s.owner)
	m.piece = sender
	s.send(id, now)
}
