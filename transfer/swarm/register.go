package swarm

import (
	"math/rand/v2"
	"slices"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

// A RegisterConfig holds the settings of a Register.
type RegisterConfig struct {
	// Pieces is the number of pieces of the blob; it has no default.
	Pieces int
	// Neighbours is the number of neighbours offered to a new node. It gains more on request and as other nodes join.
	// The default is 12 for a large blob.
	Neighbours int
	// MostNeighbours is the neighbour count at which a node is no longer offered to others, unless there are too few
	// alternatives. The default is 32.
	MostNeighbours int
	// Connected, if non-nil, reports whether two nodes already have a connection, for example from another swarm. Such
	// pairs are preferred.
	Connected func(a, b Peer) bool
	// Seeder configures the owner's seeding. Its zero value is DefaultSeeder(Pieces).
	Seeder SeederConfig
}

// DefaultRegister returns the default configuration for a blob with this number of pieces.
func DefaultRegister(pieces int) RegisterConfig {
	return RegisterConfig{
		Pieces: pieces, Neighbours: min(12, NeighboursFor(pieces)), MostNeighbours: 32, Seeder: DefaultSeeder(pieces),
	}
}

// A Register tracks the nodes that have registered with this node, as well as known holders of the blob. Use JoinOwner
// to offer this node itself as a neighbour.
type Register struct {
	cfg     RegisterConfig
	rng     *rand.Rand
	members map[Peer]*member
	all     []*member
	holders []Peer
	had     []int32 // number of members that have announced each piece, excluding the owner
	owner   *member // nil until JoinOwner
	seeder  *Seeder
	result  []Peer // reused by introduce
}

type member struct {
	id         Peer
	have       *piece.Bitmap
	neighbours []Peer
	index      int // in Register.all
}

// NewRegister returns a Register without members.
func NewRegister(cfg RegisterConfig, rng *rand.Rand) *Register {
	if cfg.Seeder == (SeederConfig{}) {
		cfg.Seeder = DefaultSeeder(cfg.Pieces)
	}
	return &Register{
		cfg: cfg, rng: rng, members: map[Peer]*member{},
		had: make([]int32, cfg.Pieces), seeder: NewSeeder(cfg.Seeder, rng),
	}
}

// Seeder returns the owner's Seeder. It scatters to the members of the register.
func (r *Register) Seeder() *Seeder { return r.seeder }

// JoinOwner adds the owner and its pieces. The owner is offered to other nodes but needs no introductions itself,
// because they connect to it.
func (r *Register) JoinOwner(p Peer, have *piece.Bitmap) {
	r.owner = r.enter(p)
	r.noteAll(r.owner, have)
}

// Join adds p with the pieces in have, which may be nil, and returns about min(want, RegisterConfig.Neighbours)
// neighbours for it to contact. They learn of p from its first message. Joining again adds to a node's existing pieces
// and neighbours. The result is valid until the next call.
//
// isTarget specifies whether to scatter pieces to a new node. It should be false outside the owner's zone, because a
// scatter can race with a request and send the same piece across zones twice.
func (r *Register) Join(p Peer, isTarget bool, have *piece.Bitmap, want int) []Peer {
	m, ok := r.members[p]
	if !ok {
		m = r.enter(p)
		if isTarget {
			r.seeder.AddTarget(p, nil)
		}
	}
	r.noteAll(m, have)
	r.seeder.MarkOut(have)
	return r.introduce(m, min(want, r.cfg.Neighbours), false)
}

func (r *Register) enter(p Peer) *member {
	m := &member{id: p, have: piece.NewBitmap(r.cfg.Pieces), index: len(r.all)}
	r.members[p] = m
	r.all = append(r.all, m)
	return m
}

func (r *Register) noteAll(m *member, have *piece.Bitmap) {
	if have == nil {
		return
	}
	for i := have.Next(0); i >= 0 && i < r.cfg.Pieces; i = have.Next(i + 1) {
		r.note(m, i)
	}
}

// note records that m has piece i, and adds m to r.holders once it has every piece.
func (r *Register) note(m *member, i int) {
	if m.have.Set(i) {
		if m != r.owner {
			r.had[i]++
		}
		if m.have.Full() {
			r.holders = append(r.holders, m.id)
		}
	}
}

// Leave removes a node from the swarm and from its neighbours' lists, for example after it fails or sends corrupt data.
// Pieces that no other node is known to have are scattered again. Leave does nothing if p is the owner or not a member.
func (r *Register) Leave(p Peer) {
	m, ok := r.members[p]
	if !ok || m == r.owner {
		return
	}
	delete(r.members, p)
	for i := m.have.Next(0); i >= 0; i = m.have.Next(i + 1) {
		r.had[i]--
		if r.had[i] == 0 {
			r.seeder.forgotten(i)
		}
	}
	if m.have.Full() {
		r.holders = without(r.holders, p)
	}
	for _, q := range m.neighbours {
		if o := r.members[q]; o != nil {
			o.neighbours = without(o.neighbours, p)
		}
	}
	last := r.all[len(r.all)-1]
	r.all[m.index], last.index = last, m.index
	r.all = r.all[:len(r.all)-1]
	r.seeder.RemoveTarget(p)
}

// without removes p from list in place, without preserving order.
func without(list []Peer, p Peer) []Peer {
	for i, q := range list {
		if q == p {
			list[i] = list[len(list)-1]
			return list[:len(list)-1]
		}
	}
	return list
}

// Have records that p has the given pieces. The driver calls it for the owner, its neighbours and acknowledged scatters
// to keep Missing and the holder list accurate. Members need not report every piece to the owner.
func (r *Register) Have(p Peer, pieces []uint32) {
	if m, ok := r.members[p]; ok {
		for _, i := range pieces {
			if int64(i) < int64(r.cfg.Pieces) {
				r.note(m, int(i))
			}
		}
	}
}

// Missing returns the pieces that no member has announced. An owner that has taken over reads only these from the
// upstream, once the members have joined.
func (r *Register) Missing() *piece.Bitmap {
	b := piece.NewBitmap(r.cfg.Pieces)
	for i, n := range r.had {
		if n == 0 && (r.owner == nil || !r.owner.have.Has(i)) {
			b.Set(i)
		}
	}
	return b
}

// More returns about n additional neighbours for p, or nil if p is not a member. n is capped at
// RegisterConfig.MostNeighbours. The result can exceed n, because up to two holders of the whole blob are added even if
// n is 1. The result is valid until the next call.
func (r *Register) More(p Peer, n int) []Peer {
	m, ok := r.members[p]
	if !ok {
		return nil
	}
	return r.introduce(m, min(n, r.cfg.MostNeighbours), true)
}

// introduce pairs m with about n new neighbours and returns them: up to two holders of the whole blob, followed by
// random members. It prefers members already connected to m and, if level is true, members with few neighbours.
func (r *Register) introduce(m *member, n int, level bool) []Peer {
	r.result = r.result[:0]
	if n <= 0 {
		return nil
	}
	if len(r.holders) > 0 {
		for range 2 {
			r.pair(m, r.members[r.holders[r.rng.IntN(len(r.holders))]])
		}
	}
	random := func() *member { return r.all[r.rng.IntN(len(r.all))] }
	for try := 0; len(r.result) < n && try < 6*n; try++ {
		o := random()
		if r.cfg.Connected != nil && !r.cfg.Connected(m.id, o.id) {
			if q := random(); r.cfg.Connected(m.id, q.id) {
				o = q
			}
		}
		if q := random(); level && len(q.neighbours) < len(o.neighbours) {
			o = q
		}
		if len(o.neighbours) < r.cfg.MostNeighbours || try >= 4*n {
			r.pair(m, o)
		}
	}
	if len(r.result) >= n || len(r.all) > 8*n {
		return r.result
	}
	for _, k := range r.rng.Perm(len(r.all)) { // sampling can miss the last few candidates, so try them all
		if len(r.result) < n {
			r.pair(m, r.all[k])
		}
	}
	return r.result
}

// pair makes m and o neighbours of each other and adds o to r.result, unless they are neighbours already.
func (r *Register) pair(m, o *member) {
	if m == o || slices.Contains(m.neighbours, o.id) {
		return
	}
	r.result = append(r.result, o.id)
	m.neighbours, o.neighbours = append(m.neighbours, o.id), append(o.neighbours, m.id)
}
