package swarm

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

// A SeederConfig holds the settings of a Seeder.
type SeederConfig struct {
	// Pieces is the number of pieces in the blob. It is required.
	Pieces int
	// Slots limits how many pieces the Seeder sends concurrently. The default is 8.
	Slots int
	// PerPeer limits how many pieces are sent concurrently to one peer. It is raised if there are too few peers to fill
	// all slots. The default is 4.
	PerPeer int
	// StallAfter is the initial timeout for a piece transfer that makes no progress. After four transfers, the timeout
	// is derived from their durations instead. The default is 10 s.
	StallAfter time.Duration
}

// DefaultSeeder returns the default configuration for a blob with the given number of pieces.
func DefaultSeeder(pieces int) SeederConfig {
	return SeederConfig{Pieces: pieces, Slots: 8, PerPeer: 4, StallAfter: 10 * time.Second}
}

// A Scatter is a piece that is sent to a peer without a request.
type Scatter struct {
	Peer  Peer
	Piece int
}

// A Seeder distributes the pieces that no other node has. It sends each piece to one peer without waiting for a
// request, and that peer passes it on. This is called scattering. Unless a transfer fails, no piece is sent twice until
// all have been sent once.
//
// A blob's owner uses a Seeder for the nodes in its Roster. A zone's gateway and a blob's only holder each use one for
// their neighbours.
type Seeder struct {
	cfg         SeederConfig
	rng         *rand.Rand
	local       *piece.Bitmap // pieces stored locally
	distributed *piece.Bitmap // pieces that were scattered or that other nodes have
	announced   *piece.Bitmap // pieces that other nodes have announced
	to          []Peer        // the peer that each piece was scattered to, or none
	retry       *piece.Bitmap // pieces that failed to arrive; they are sent next
	queue       []int32       // pieces in the order they were added
	head        int           // queue[:head] has been distributed
	targets     []target
	indexOf     map[Peer]int
	cursor      int // where the next search through targets starts
	scatters    []scatter
	result      []Scatter // reused by Next
	overdue     []Scatter // result of Overdue
	scatterTime estimate
	slack       time.Duration // see SetSlack

	delivered bool // a peer has acknowledged at least one piece
}

type scatter struct {
	Scatter
	sent, touched time.Duration
}

// NewSeeder returns an empty Seeder. Use Add and AddTarget to populate it.
func NewSeeder(cfg SeederConfig, rng *rand.Rand) *Seeder {
	s := &Seeder{
		cfg:         cfg,
		rng:         rng,
		indexOf:     map[Peer]int{},
		to:          make([]Peer, cfg.Pieces),
		local:       piece.NewBitmap(cfg.Pieces),
		distributed: piece.NewBitmap(cfg.Pieces),
		announced:   piece.NewBitmap(cfg.Pieces),
		retry:       piece.NewBitmap(cfg.Pieces),
	}

	for i := range s.to {
		s.to[i] = none
	}

	return s
}

// Add records that this node has a new, verified piece. Pieces are scattered in the order in which
// they were added.
func (s *Seeder) Add(piece int) {
	if s.local.Set(piece) {
		s.queue = append(s.queue, int32(piece))
	}
}

// SetSlack extends the timeout for sending each piece by slack. See Fetcher.SetSlack.
func (s *Seeder) SetSlack(slack time.Duration) { s.slack = slack }

// SetSlots changes SeederConfig.Slots without affecting pieces in flight.
func (s *Seeder) SetSlots(slots int) { s.cfg.Slots = slots }

// requeue makes Next scatter piece i again, unless another node is known to have it.
func (s *Seeder) requeue(i int) {
	s.to[i] = none
	if !s.announced.Has(i) {
		s.retry.Set(i)
	}
}

// markLost records that the last known remote copy of piece i is gone, so the piece must be scattered again.
func (s *Seeder) markLost(i int) {
	if !s.distributed.Has(i) || !s.announced.Clear(i) {
		return
	}
	if s.local.Has(i) {
		s.requeue(i)
	} else {
		s.distributed.Clear(i)
	}
}

// RecordPeerPieces records that another node has these pieces, so they need not be scattered.
func (s *Seeder) RecordPeerPieces(pieces []uint32) {
	for _, i := range pieces {
		if int64(i) < int64(s.cfg.Pieces) {
			s.distributed.Set(int(i))
			s.announced.Set(int(i))
			s.retry.Clear(int(i))
		}
	}
}

// RecordPeerBitmap is like RecordPeerPieces but takes a bitmap, which may be nil.
func (s *Seeder) RecordPeerBitmap(pieces *piece.Bitmap) {
	if pieces == nil {
		return
	}
	for i := pieces.Next(0); i >= 0 && i < s.cfg.Pieces; i = pieces.Next(i + 1) {
		s.distributed.Set(i)
		s.announced.Set(i)
		s.retry.Clear(i)
	}
}

// Next returns the pieces to send and their recipients, limited to the given number of slots. The caller must send all
// of them. The result is valid until the next call. Next also expires stalled transfers; see Overdue.
func (s *Seeder) Next(now time.Duration, slots int) []Scatter {
	s.result = s.result[:0]
	s.expire(now)

	slots = min(slots, s.cfg.Slots-len(s.scatters))
	for len(s.result) < slots {
		p, retry, ok := s.nextWaiting()
		if !ok {
			break
		}
		t := s.target(now)
		if t == nil {
			break
		}

		if retry {
			s.retry.Clear(p)
		}
		s.distributed.Set(p)
		s.to[p] = t.id
		t.unacked++
		s.scatters = append(s.scatters, scatter{Scatter{t.id, p}, now, now})
		s.result = append(s.result, Scatter{t.id, p})
	}

	return s.result
}

// Overdue returns the piece transfers that have timed out since the last call. The driver may let them continue while
// the pieces are also scattered to other peers. The slice is valid until the next call to Next.
func (s *Seeder) Overdue() []Scatter {
	l := s.overdue
	s.overdue = s.overdue[:0]
	return l
}

// nextWaiting returns the next piece to scatter and whether it is a retry. ok is false if nothing is queued.
func (s *Seeder) nextWaiting() (i int, retry, ok bool) {
	if i := s.retry.Next(0); i >= 0 {
		return i, true, true
	}

	for s.head < len(s.queue) && s.distributed.Has(int(s.queue[s.head])) {
		s.head++
	}
	if s.head == len(s.queue) {
		return 0, false, false
	}
	return int(s.queue[s.head]), false, true
}

// Acked records that p has received and verified a scattered piece. It ends any pause for p, because the completed
// transfer has freed capacity on both nodes.
func (s *Seeder) Acked(p Peer, piece int, now time.Duration) {
	s.delivered = true
	if j := s.find(p, piece); j >= 0 {
		s.scatterTime.add(now - s.scatters[j].sent)
		s.drop(j)
	}
	if i, ok := s.indexOf[p]; ok {
		s.targets[i].failures = 0
		s.targets[i].blockedUntil = 0
	}
}

// Rejected records that p rejected a piece that the Seeder sent. The had argument is true if p already has the piece or
// is receiving it. Otherwise p or this node's send window is at capacity, so Rejected requeues the piece and briefly
// stops scattering to p.
func (s *Seeder) Rejected(p Peer, piece int, had bool, now time.Duration) {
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
		s.targets[i].blockedUntil = now + max(5*time.Millisecond, s.scatterTime.mean/2)
	}
}

// Failed records that sending a piece to p was interrupted. It requeues the piece and applies exponential backoff to p.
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

// Progress resets the stall timer for a piece being sent to p. Drivers must call it if sending a piece can take longer
// than SeederConfig.StallAfter.
func (s *Seeder) Progress(p Peer, piece int, now time.Duration) {
	if j := s.find(p, piece); j >= 0 {
		s.scatters[j].touched = now
	}
}

// expire marks stalled transfers as failed and adds them to Overdue. A transfer expires only if another target is idle.
// If all targets are busy, this node's own link may be the bottleneck, and resending would waste bandwidth.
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

		s.overdue = append(s.overdue, p.Scatter)
		s.scatterTime.add(now - p.sent)
		s.Failed(p.Peer, p.Piece, now)
	}
}

// hasIdleTarget reports whether there is a target other than p to which no piece is being sent.
func (s *Seeder) hasIdleTarget(p Peer) bool {
	return slices.ContainsFunc(s.targets, func(t target) bool { return t.id != p && t.unacked == 0 })
}

// deadline returns the time at which the piece transfer p is considered stalled, unless it makes further progress. The
// after argument is the timeout from stallAfter.
func (s *Seeder) deadline(p scatter, after time.Duration) time.Duration {
	return p.touched + after + s.slack
}

// stallAfter returns the timeout for a piece transfer that makes no progress. The timeout grows each time a transfer
// expires.
func (s *Seeder) stallAfter() time.Duration {
	if s.scatterTime.n < 4 {
		return s.cfg.StallAfter
	}
	return max(4*s.scatterTime.mean, s.scatterTime.limit(), 50*time.Millisecond)
}

// NextWake returns the time at which the driver should call Next again, unless an event occurs first. It returns false
// if no wakeup is needed.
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

// Admit reports whether this node may serve p's request for a piece. The caller must also get a slot from Uploads.
//
// While it is scattering, the Seeder rejects requests to save bandwidth for pieces that no other node has. There are
// two exceptions:
//
//   - lastResort is set, meaning that p has no other source.
//   - p is a target and the piece has yet to be scattered. The piece is then recorded as scattered to p.
func (s *Seeder) Admit(p Peer, piece int, lastResort bool) bool {
	isWaiting := !s.distributed.Has(piece) || s.retry.Has(piece)
	if s.IsTarget(p) && isWaiting {
		s.retry.Clear(piece)
		s.distributed.Set(piece)
		s.to[piece] = p
		return true
	}

	if lastResort || s.Done() || len(s.targets) == 0 {
		return true
	}

	_, _, waiting := s.nextWaiting()
	return !waiting && len(s.scatters) == 0
}

// HasTargets reports whether the Seeder has any peers to send new pieces to.
func (s *Seeder) HasTargets() bool { return len(s.targets) > 0 }

// Done reports whether every piece has reached at least one other node. From then on, this node acts as an ordinary
// peer.
func (s *Seeder) Done() bool {
	if len(s.scatters) > 0 || !s.distributed.Full() {
		return false
	}
	_, _, waiting := s.nextWaiting()
	return !waiting
}

func (s *Seeder) find(p Peer, piece int) int {
	return slices.IndexFunc(s.scatters, func(other scatter) bool { return other.Scatter == Scatter{p, piece} })
}

// drop removes s.scatters[j], moving the last entry into its place.
func (s *Seeder) drop(j int) {
	if i, ok := s.indexOf[s.scatters[j].Peer]; ok {
		s.targets[i].unacked--
	}
	last := len(s.scatters) - 1
	s.scatters[j] = s.scatters[last]
	s.scatters = s.scatters[:last]
}
