package swarm

import (
	"math/rand/v2"
	"slices"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

// A RosterConfig holds the settings of a Roster.
type RosterConfig struct {
	// Pieces is the number of pieces in the blob. It is required.
	Pieces int
	// Neighbours is the number of neighbours offered to a new node. The node gains more as others join, or by
	// requesting them. The default is 12 for a large blob.
	Neighbours int
	// MaxNeighbours is a soft limit on the neighbours per node. A node at the limit is not offered to other nodes
	// unless there are too few alternatives. The default is 32.
	MaxNeighbours int
	// Connected, if non-nil, reports whether two nodes already have a connection, for example from another swarm. Such
	// pairs are preferred.
	Connected func(a, b Peer) bool
	// Seeder configures the owner's Seeder. If zero, DefaultSeeder(Pieces) is used.
	Seeder SeederConfig
}

// DefaultRoster returns the default configuration for a blob with the given number of pieces.
func DefaultRoster(pieces int) RosterConfig {
	return RosterConfig{
		Pieces:        pieces,
		Neighbours:    min(12, NeighboursFor(pieces)),
		MaxNeighbours: 32,
		Seeder:        DefaultSeeder(pieces),
	}
}

// A Roster tracks the nodes that have registered with this node and the known holders of the blob, and offers them to
// each other as neighbours. Call JoinOwner to include this node itself.
type Roster struct {
	cfg          RosterConfig
	rng          *rand.Rand
	members      map[Peer]*member
	all          []*member
	holders      []Peer
	availability []int32 // number of members that have announced each piece, excluding the owner
	owner        *member // nil until JoinOwner
	seeder       *Seeder
	result       []Peer // result buffer for Roster.introduce
}

type member struct {
	id         Peer
	have       *piece.Bitmap
	neighbours []Peer
	index      int // position in Roster.all
}

// NewRoster returns an empty Roster.
func NewRoster(cfg RosterConfig, rng *rand.Rand) *Roster {
	if cfg.Seeder == (SeederConfig{}) {
		cfg.Seeder = DefaultSeeder(cfg.Pieces)
	}

	return &Roster{
		cfg:          cfg,
		rng:          rng,
		members:      map[Peer]*member{},
		availability: make([]int32, cfg.Pieces),
		seeder:       NewSeeder(cfg.Seeder, rng),
	}
}

// Seeder returns the owner's Seeder, which scatters pieces to the roster's members.
func (r *Roster) Seeder() *Seeder { return r.seeder }

// Waiting returns how many members, other than the owner, are not known to have every piece.
func (r *Roster) Waiting() int {
	count := len(r.all) - len(r.holders)
	if r.owner != nil && !r.owner.have.Full() {
		count--
	}
	return count
}

// JoinOwner adds the owner p and its pieces to the roster. Unlike Join, it returns no neighbours, because other nodes
// connect to the owner.
func (r *Roster) JoinOwner(p Peer, have *piece.Bitmap) {
	r.owner = r.addMember(p)
	r.recordPieces(r.owner, have)
}

// Join adds p and its pieces (which may be nil) to the roster. It returns about min(want, RosterConfig.Neighbours)
// neighbours for p to contact. If p joins again, it keeps its existing pieces and neighbours. The result is valid until
// the next call.
//
// If p is a new member, isTarget specifies whether to scatter pieces to it. Pass false if p is outside the owner's
// zone. Otherwise the Seeder could send a piece that p is also requesting, and the piece would cross zones twice.
func (r *Roster) Join(p Peer, isTarget bool, have *piece.Bitmap, want int) []Peer {
	m, ok := r.members[p]
	if !ok {
		m = r.addMember(p)
		if isTarget {
			r.seeder.AddTarget(p, nil)
		}
	}

	r.recordPieces(m, have)
	r.seeder.RecordPeerBitmap(have)
	return r.introduce(m, min(want, r.cfg.Neighbours), false)
}

func (r *Roster) addMember(p Peer) *member {
	m := &member{id: p, have: piece.NewBitmap(r.cfg.Pieces), index: len(r.all)}
	r.members[p] = m
	r.all = append(r.all, m)
	return m
}

func (r *Roster) recordPieces(m *member, have *piece.Bitmap) {
	if have == nil {
		return
	}
	for i := have.Next(0); i >= 0 && i < r.cfg.Pieces; i = have.Next(i + 1) {
		r.recordPiece(m, i)
	}
}

// recordPiece records that m has piece i, and adds m to r.holders once it has every piece.
func (r *Roster) recordPiece(m *member, i int) {
	if m.have.Set(i) {
		if m != r.owner {
			r.availability[i]++
		}
		if m.have.Full() {
			r.holders = append(r.holders, m.id)
		}
	}
}

// Leave removes a node from the swarm and from its neighbours' lists, for example after it fails or sends corrupt data.
// Pieces that no other node is known to have are scattered again. Leave does nothing if p is the owner or not a member.
func (r *Roster) Leave(p Peer) {
	m, ok := r.members[p]
	if !ok || m == r.owner {
		return
	}

	delete(r.members, p)
	for i := m.have.Next(0); i >= 0; i = m.have.Next(i + 1) {
		r.availability[i]--
		if r.availability[i] == 0 {
			r.seeder.markLost(i)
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
	r.all[m.index] = last
	last.index = m.index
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

// Have records that p has the given pieces. The driver calls it when the owner or one of the owner's neighbours gains a
// piece, and when a peer acknowledges a piece from the Seeder. Other members do not need to report every piece.
func (r *Roster) Have(p Peer, pieces []uint32) {
	if m, ok := r.members[p]; ok {
		for _, i := range pieces {
			if int64(i) < int64(r.cfg.Pieces) {
				r.recordPiece(m, int(i))
			}
		}
	}
}

// Missing returns the pieces that no member has announced. After a failover, the new owner waits for the members to
// join and then downloads only these pieces from the upstream.
func (r *Roster) Missing() *piece.Bitmap {
	b := piece.NewBitmap(r.cfg.Pieces)
	for i, n := range r.availability {
		if n == 0 && (r.owner == nil || !r.owner.have.Has(i)) {
			b.Set(i)
		}
	}
	return b
}

// More returns about n additional neighbours for p, or nil if p is not a member. n is capped at
// RosterConfig.MaxNeighbours. The result is valid until the next call.
func (r *Roster) More(p Peer, n int) []Peer {
	m, ok := r.members[p]
	if !ok {
		return nil
	}
	return r.introduce(m, min(n, r.cfg.MaxNeighbours), true)
}

// introduce pairs m with about n new neighbours and returns them. It selects up to two holders first and then random
// members, preferring members already connected to m. If balance is true, it also prefers members with few neighbours.
func (r *Roster) introduce(m *member, n int, balance bool) []Peer {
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
	for attempt := 0; len(r.result) < n && attempt < 6*n; attempt++ {
		o := random()
		if r.cfg.Connected != nil && !r.cfg.Connected(m.id, o.id) {
			if q := random(); r.cfg.Connected(m.id, q.id) {
				o = q
			}
		}
		if q := random(); balance && len(q.neighbours) < len(o.neighbours) {
			o = q
		}

		if len(o.neighbours) < r.cfg.MaxNeighbours || attempt >= 4*n {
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
func (r *Roster) pair(m, o *member) {
	if m == o || slices.Contains(m.neighbours, o.id) {
		return
	}
	r.result = append(r.result, o.id)
	m.neighbours = append(m.neighbours, o.id)
	o.neighbours = append(o.neighbours, m.id)
}
