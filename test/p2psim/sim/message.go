package sim

import (
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/transfer/swarm"
)

type messageKind uint8

const (
	msgJoin          messageKind = iota // a host registers with the owner, a gateway or a parent
	msgDelegate                         // reply: register with the given child instead
	msgMidstates                        // a parent sends new midstates to its children
	msgJoined                           // reply: midstates and neighbours
	msgMore                             // a host requests more neighbours from its parent
	msgHello                            // greeting between neighbours, with a bitmap
	msgHelloReply                       // reply to the greeting, with a bitmap
	msgHave                             // announces the sender's new pieces
	msgRequest                          // request for a piece
	msgBusy                             // reply: no free upload slot
	msgMissing                          // reply: the sender does not have the piece
	msgCancel                           // cancels a request
	msgScatter                          // a scattered piece follows
	msgReject                           // reply: the scattered piece is not needed
	msgAcked                            // reply: a scattered piece has arrived
	msgReset                            // the connection was reset
	msgAccept                           // reply: the requested piece follows
	msgReportCorrupt                    // a peer sent a corrupt piece
	messageKinds
)

// message is a control message between two hosts. Every message also carries the sender's upload load and midstate
// count (known), and may list newly stored pieces (haves).
type message struct {
	kind       messageKind
	flag       bool // msgRequest: urgent; msgReject: already stored
	lastResort bool
	seeding    bool
	from, to   int32
	piece      int32
	load       int32
	known      int32
	haves      []uint32
	peers      []swarm.Peer
	bitmap     *piece.Bitmap
}

// delayedMessages holds a lost message and the messages queued behind it on the same connection.
type delayedMessages struct {
	until      time.Duration
	messages   []int32
	connection uint64
}

// newMessage allocates a message, fills in the sender's current state, and returns the message with its ID. The pointer
// is valid only until the next call.
func (s *sim) newMessage(kind messageKind, from, to int32) (int32, *message) {
	var id int32
	if n := len(s.freeMessages); n > 0 {
		id = s.freeMessages[n-1]
		s.freeMessages = s.freeMessages[:n-1]
	} else {
		s.messages = append(s.messages, message{})
		id = int32(len(s.messages) - 1)
	}

	m := &s.messages[id]
	*m = message{kind: kind, from: from, to: to, haves: m.haves[:0], peers: m.peers[:0]}
	if h := &s.hosts[from]; h.fetcher != nil {
		m.load = int32(h.uploads.Load())
		m.known = int32(h.knownMidstates)
		m.seeding = h.isSeeding()
	}
	return id, m
}

// addHaves adds to m the pieces that the sender has not yet announced to the receiver.
func (s *sim) addHaves(m *message) {
	if h := &s.hosts[m.from]; h.fetcher != nil {
		m.haves = append(m.haves, h.fetcher.TakeHaves(swarm.Peer(m.to))...)
	}
}

// send schedules a message's arrival and updates s.stats. With probability Config.Loss, the message is lost and must be
// retransmitted, which also delays later messages on the same connection.
func (s *sim) send(id int32, now time.Duration) {
	m := &s.messages[id]
	s.stats.sent[m.kind]++
	s.stats.messageBytes += 60 + 2*int64(len(m.haves)) + 4*int64(len(m.peers))
	if m.bitmap != nil {
		s.stats.messageBytes += int64(m.bitmap.Len() / 8)
	}

	arrive := now + s.cfg.RTT/2
	if s.cfg.Loss > 0 {
		key := uint64(m.from)<<32 | uint64(m.to)
		if h, ok := s.delayedByConn[key]; ok {
			hd := &s.delayed[h]
			hd.messages = append(hd.messages, id)
			if again := now + 3*s.cfg.RTT/2; again < hd.until {
				hd.until = again
				s.queue.push(event{at: again, kind: evRelease, b: h})
			}
			return
		}

		if s.rng.Float64() < s.cfg.Loss {
			s.delay(key, id, arrive+s.cfg.RTO)
			return
		}
	}

	s.queue.push(event{at: arrive, kind: evMessage, b: id})
}

// delay queues a lost message until its retransmission.
func (s *sim) delay(key uint64, id int32, until time.Duration) {
	s.stats.lostMessages++
	s.delayed = append(s.delayed, delayedMessages{until: until, messages: []int32{id}, connection: key})
	h := int32(len(s.delayed) - 1)
	s.delayedByConn[key] = h
	s.queue.push(event{at: until, kind: evRelease, b: h})
}

// deliverDelayed delivers the messages in s.delayed[h] if their retransmission is due.
func (s *sim) deliverDelayed(h int32, now time.Duration) {
	hd := &s.delayed[h]
	if now < hd.until || hd.messages == nil {
		return
	}

	delete(s.delayedByConn, hd.connection)
	list := hd.messages
	hd.messages = nil
	for _, id := range list {
		s.queue.push(event{at: now, kind: evMessage, b: id})
	}
}
