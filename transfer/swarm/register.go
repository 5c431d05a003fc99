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
	// Neighbours is how many neighbours a new node gets, default 12 for a large blob. Later nodes get it as a
	// neighbour, and it can request more.
	Neighbours int
	// MostNeighbours is the number above which a node is no longer given to others, default 32. It is exceeded when all
	// nodes have so many.
	MostNeighbours int
	// Connected reports whether two nodes are connected already, for example by another swarm. Such pairs are
	// preferred. Nil means that no nodes are.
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

// A Register is a node's list of the nodes that have registered with it, and of holders that it knows. JoinOwner adds
// the node itself, so that others get it as a neighbour.
type Register struct {
	cfg     RegisterConfig
	rng     *rand.Rand
	members map[Peer]*member
	all     []*member
	holders []Peer
	had     []int32 // for each piece the number of members, without the owner, that have announced it
	owner   *member // nil until JoinOwner
	seeder  *Seeder
	result  []Peer // of introduce
}

type member struct {
	id         Peer
	have       *piece.Bitmap
	neighbours []Peer // its neighbours
	index      int    // in Register.all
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

// JoinOwner adds the owner itself, with the pieces that it has. Others get it as a neighbour. It gets none, since they
// contact it.
func (r *Register) JoinOwner(p Peer, have *piece.Bitmap) {
	r.owner = r.enter(p)
	r.noteAll(r.owner, have)
}

// Join adds a node with the pieces that it has (nil means none), and returns the neighbours that it should contact: at
// most want and at most RegisterConfig.Neighbours. They learn of the node by its first message. A node that joins again
// keeps its neighbours, adds pieces and gets new neighbours. The result is valid until the next call.
//
// isTarget says whether pieces are scattered to a new node. It should be false outside of the owner's zone, because a
// scattered piece can coincide with a request for it and would then cross zones twice.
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

// note records that a member has piece i. A member that has all pieces now is added to Holders.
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

// Leave removes a node that has left, died or sent wrong pieces from the swarm and from its neighbours' lists. Pieces
// that no other node is known to have are scattered again. It does nothing when p is the owner or not in the swarm.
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

// without removes p from list, which it changes, and returns the rest in another order.
func without(list []Peer, p Peer) []Peer {
	for i, q := range list {
		if q == p {
			list[i] = list[len(list)-1]
			return list[:len(list)-1]
		}
	}
	return list
}

// Have records that a member has these pieces now. The driver calls it for the owner, for
// acknowledged scatters and for neighbours of the owner, so that Missing and Holders are right.
// Members need not report each piece to the owner.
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

// More returns up to n new neighbours for a member, at most RegisterConfig.MostNeighbours, and nil for a node that is
// not one. The result is valid until the next call.
func (r *Register) More(p Peer, n int) []Peer {
	m, ok := r.members[p]
	if !ok {
		return nil
	}
	return r.introduce(m, min(n, r.cfg.MostNeighbours), true)
}

// introduce pairs m with up to about n new neighbours and returns them: up to two members with the whole blob, and then
// random ones. It prefers members that m has a connection to. With level, it also prefers members with few neighbours.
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
	for _, k := range r.rng.Perm(len(r.all)) { // random draws find few that are left, so look at each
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
