package swarm

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

// A SeederConfig holds the settings of a Seeder.
type SeederConfig struct {
	// Pieces is the number of pieces of the blob; it has no default.
	Pieces int
	// Slots is how many scatters run at once, default 8.
	Slots int
	// PerPeer is how many of these go to one peer, default 4. It is more when there are too few peers to use all slots.
	PerPeer int
	// StallAfter is how long a scatter may make no progress while fewer than four scatters were measured, default 10 s.
	// Later it is four times the usual time, and at least 50 ms.
	StallAfter time.Duration
}

// DefaultSeeder returns the default configuration for a blob with this number of pieces.
func DefaultSeeder(pieces int) SeederConfig {
	return SeederConfig{Pieces: pieces, Slots: 8, PerPeer: 4, StallAfter: 10 * time.Second}
}

// A Scatter is a piece that is sent to a peer without a request.
type Scatter struct {
	Peer  Peer
	Piece int
}

// A Seeder distributes the pieces that no other node has. It scatters each piece to one peer, which passes it on. No
// piece is sent twice before all have been sent once, unless a scatter fails. The owner of a blob has a Seeder for the
// nodes in its Register; the gateway of a zone and a lone holder have one for their neighbours.
type Seeder struct {
	cfg      SeederConfig
	rng      *rand.Rand
	mine     *piece.Bitmap // pieces that are here
	out      *piece.Bitmap // pieces that were scattered or that others have
	heard    *piece.Bitmap // pieces that others have announced
	to       []Peer        // for each piece the peer that it was scattered to, or none
	again    *piece.Bitmap // pieces whose scatter failed; they are scattered next
	queue    []int32       // pieces in the order of Add
	head     int           // all pieces before this index of queue are in out
	targets  []target
	indexOf  map[Peer]int
	cursor   int // index in targets at which the search for the next target starts
	scatters []scatter
	result   []Scatter // of Next
	lost     []Scatter // result of Overdue
	usual    estimate
	slack    time.Duration // see SetSlack

	delivered bool // a scatter has been acknowledged
}

type scatter struct {
	Scatter
	sent, touched time.Duration
}

// NewSeeder returns a Seeder that has no pieces to scatter and no targets. Add and AddTarget add them.
func NewSeeder(cfg SeederConfig, rng *rand.Rand) *Seeder {
	s := &Seeder{
		cfg: cfg, rng: rng, indexOf: map[Peer]int{}, to: make([]Peer, cfg.Pieces),
		mine: piece.NewBitmap(cfg.Pieces), out: piece.NewBitmap(cfg.Pieces), heard: piece.NewBitmap(cfg.Pieces),
		again: piece.NewBitmap(cfg.Pieces),
	}
	for i := range s.to {
		s.to[i] = none
	}
	return s
}

// Add records that this node has a new, verified piece. Pieces are scattered in the order in which
// they were added.
func (s *Seeder) Add(piece int) {
	if s.mine.Set(piece) {
		s.queue = append(s.queue, int32(piece))
	}
}

// SetSlack extends the wait for each scatter, like Fetcher.SetSlack.
func (s *Seeder) SetSlack(slack time.Duration) { s.slack = slack }

// SetSlots changes SeederConfig.Slots. Scatters in flight go on.
func (s *Seeder) SetSlots(slots int) { s.cfg.Slots = slots }

// requeue makes Next scatter piece i again, unless another node is known to have it.
func (s *Seeder) requeue(i int) {
	s.to[i] = none
	if !s.heard.Has(i) {
		s.again.Set(i)
	}
}

// forgotten tells the seeder that no other node has piece i any more. The piece is scattered again, or as soon as this
// node has it. It does nothing if no other node was known to have the piece.
func (s *Seeder) forgotten(i int) {
	if !s.out.Has(i) || !s.heard.Clear(i) {
		return
	}
	if s.mine.Has(i) {
		s.requeue(i)
	} else {
		s.out.Clear(i)
	}
}

// Elsewhere records that another node has these pieces, so they need not be scattered.
func (s *Seeder) Elsewhere(pieces []uint32) {
	for _, i := range pieces {
		if int64(i) < int64(s.cfg.Pieces) {
			s.out.Set(int(i))
			s.heard.Set(int(i))
			s.again.Clear(int(i))
		}
	}
}

// MarkOut marks pieces that another node is known to have, so that they are not scattered. It is the same as Elsewhere,
// for a bitmap. A nil bitmap contains no pieces.
func (s *Seeder) MarkOut(pieces *piece.Bitmap) {
	if pieces == nil {
		return
	}
	for i := pieces.Next(0); i >= 0 && i < s.cfg.Pieces; i = pieces.Next(i + 1) {
		s.out.Set(i)
		s.heard.Set(i)
		s.again.Clear(i)
	}
}

// Next returns the scatters to start now, at most slots, and counts them as running: the caller must start all of them.
// It returns none when no piece waits or no target can accept one. It also gives up scatters that have stalled, see
// Overdue. The slice is valid until the next call.
func (s *Seeder) Next(now time.Duration, slots int) []Scatter {
	s.result = s.result[:0]
	s.expire(now)
	slots = min(slots, s.cfg.Slots-len(s.scatters))
	for len(s.result) < slots {
		p, again, ok := s.nextWaiting()
		if !ok {
			break
		}
		t := s.target(now)
		if t == nil {
			break
		}
		if again {
			s.again.Clear(p)
		}
		s.out.Set(p)
		s.to[p] = t.id
		t.unacked++
		s.scatters = append(s.scatters, scatter{Scatter{t.id, p}, now, now})
		s.result = append(s.result, Scatter{t.id, p})
	}
	return s.result
}

// Overdue returns the scatters that were given up since the last call, because nobody has acknowledged them in time.
// The driver may go on sending them, while the pieces are scattered to other peers too. The slice is valid until the
// next call of Next.
func (s *Seeder) Overdue() []Scatter {
	l := s.lost
	s.lost = s.lost[:0]
	return l
}

// nextWaiting returns the number of the piece to scatter next. again is true when the piece was scattered
// before and must be sent once more. ok is false when no piece waits.
func (s *Seeder) nextWaiting() (i int, again, ok bool) {
	if i := s.again.Next(0); i >= 0 {
		return i, true, true
	}
	for s.head < len(s.queue) && s.out.Has(int(s.queue[s.head])) {
		s.head++
	}
	if s.head == len(s.queue) {
		return 0, false, false
	}
	return int(s.queue[s.head]), false, true
}

// Acked records that p has received and verified a scattered piece.
func (s *Seeder) Acked(p Peer, piece int, now time.Duration) {
	s.delivered = true
	if j := s.find(p, piece); j >= 0 {
		s.usual.add(now - s.scatters[j].sent)
		s.drop(j)
	}
	if i, ok := s.indexOf[p]; ok {
		s.targets[i].failures = 0
	}
}

// Refused ends a scatter that p did not accept. If had is true, p has the piece or is receiving it already. Otherwise p
// has no capacity now: the piece is scattered to another peer, and p gets no scatter for a short time. It does nothing
// when there is no such scatter.
func (s *Seeder) Refused(p Peer, piece int, had bool, now time.Duration) {
	j := s.find(p, piece)
	if j < 0 {
		return
	}
	s.drop(j)
	if had {
		return
	}
	s.requeue(piece)
	if i, ok := s.indexOf[p]; ok {
		s.targets[i].blockedUntil = now + max(5*time.Millisecond, s.usual.mean/2)
	}
}

// Failed records that a scatter was interrupted. The piece goes to another peer, and p gets no scatter
// for a time that grows with each failure in a row.
func (s *Seeder) Failed(p Peer, piece int, now time.Duration) {
	if j := s.find(p, piece); j >= 0 {
		s.requeue(piece)
		s.drop(j)
	}
	s.block(p, now)
}

func (s *Seeder) block(p Peer, now time.Duration) {
	if i, ok := s.indexOf[p]; ok {
		t := &s.targets[i]
		t.blockedUntil = now + (100*time.Millisecond)<<min(t.failures, 6)
		t.failures++
	}
}

// Progress records that bytes of a scatter are leaving, so it has not stalled. Drivers must call it
// when a piece can take longer than SeederConfig.StallAfter.
func (s *Seeder) Progress(p Peer, piece int, now time.Duration) {
	if j := s.find(p, piece); j >= 0 {
		s.scatters[j].touched = now
	}
}

// expire gives up scatters that have made no progress for stallAfter. Overdue returns them, and the pieces are
// scattered again. Their peers get no scatter for a while, as after Failed. Nothing expires while all other targets are
// waiting too, because this node's own network link may be the cause, and starting over would only waste bandwidth.
func (s *Seeder) expire(now time.Duration) {
	after := s.stallAfter()
	for j := len(s.scatters) - 1; j >= 0; j-- {
		p := s.scatters[j]
		if now < s.deadline(p, after) {
			continue
		}
		if !s.hasIdleTarget(p.Peer) {
			s.scatters[j].touched = now
			continue
		}
		s.lost = append(s.lost, p.Scatter)
		s.usual.add(now - p.sent)
		s.Failed(p.Peer, p.Piece, now)
	}
}

// hasIdleTarget reports whether a target other than p has no scatter.
func (s *Seeder) hasIdleTarget(p Peer) bool {
	return slices.ContainsFunc(s.targets, func(t target) bool { return t.id != p && t.unacked == 0 })
}

// deadline returns the time at which a scatter has stalled. after is the result of stallAfter.
func (s *Seeder) deadline(p scatter, after time.Duration) time.Duration {
	return p.touched + after + s.slack
}

// stallAfter returns how long a scatter may make no progress. It grows with each scatter that is given up, since the
// time until then counts as its duration.
func (s *Seeder) stallAfter() time.Duration {
	if s.usual.n < 4 {
		return s.cfg.StallAfter
	}
	return max(4*s.usual.mean, s.usual.limit(), 50*time.Millisecond)
}

// NextWake returns the time at which to call Next again if nothing happens until then. It returns false when no such
// call is necessary.
func (s *Seeder) NextWake(now time.Duration) (time.Duration, bool) {
	at := never
	after := s.stallAfter()
	for _, p := range s.scatters {
		at = min(at, s.deadline(p, after))
	}
	if _, _, ok := s.nextWaiting(); ok && len(s.scatters) < s.cfg.Slots {
		for i := range s.targets {
			if b := s.targets[i].blockedUntil; b > now {
				at = min(at, b)
			}
		}
	}
	return at, at != never
}

// Admit reports whether this node may serve p's request for a piece; the caller must also get a slot from Uploads. It
// saves upload bandwidth for pieces that no other node has: while there are targets and scatters are in flight or
// queued, it rejects requests, unless lastResort says that p has no other source.
//
// A target may always have a piece that waits for a scatter, which Admit then records as scattered to it.
func (s *Seeder) Admit(p Peer, piece int, lastResort bool) bool {
	isWaiting := !s.out.Has(piece) || s.again.Has(piece)
	if s.Target(p) && isWaiting {
		s.again.Clear(piece)
		s.out.Set(piece)
		s.to[piece] = p
		return true
	}
	if lastResort || s.Done() || len(s.targets) == 0 {
		return true
	}
	_, _, waiting := s.nextWaiting()
	return !waiting && len(s.scatters) == 0
}

// HasTargets reports whether any peer accepts scatters.
func (s *Seeder) HasTargets() bool { return len(s.targets) > 0 }

// Done reports whether every piece of the blob has reached at least one other node. The node is
// then a peer like any other.
func (s *Seeder) Done() bool {
	if len(s.scatters) > 0 || !s.out.Full() {
		return false
	}
	_, _, waiting := s.nextWaiting()
	return !waiting
}

// find returns the index in s.scatters of the scatter of a piece to p, and -1 when there is none.
func (s *Seeder) find(p Peer, piece int) int {
	return slices.IndexFunc(s.scatters, func(other scatter) bool { return other.Scatter == Scatter{p, piece} })
}

// drop removes the scatter with index j from s.scatters. Another one takes its index.
func (s *Seeder) drop(j int) {
	if i, ok := s.indexOf[s.scatters[j].Peer]; ok {
		s.targets[i].unacked--
	}
	last := len(s.scatters) - 1
	s.scatters[j] = s.scatters[last]
	s.scatters = s.scatters[:last]
}
