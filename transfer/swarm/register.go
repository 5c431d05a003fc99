package swarm

import (
	"math/rand/v2"

	"github.com/pullonce/pullonce/transfer/piece"
)

// A RegisterConfig says how an owner brings the nodes of a swarm together.
type RegisterConfig struct {
	// Pieces is the number of pieces of the blob; it has no default.
	Pieces int
	// Neighbours is how many neighbours a new node gets, default 12. Later nodes get it as a neighbour, and it asks for
	// more. In the end it has 24 to 32.
	Neighbours int
	// MostNeighbours is the number above which a node is no longer given to others, default 32. It is exceeded when all
	// nodes have so many.
	MostNeighbours int
	// Zone is the owner's zone.
	Zone string
	// Importer returns the node that fetches for a zone. When it is nil or returns false, the register takes the node
	// of that zone that joined first.
	Importer func(zone string) (Peer, bool)
	// Connected reports whether two nodes are connected already, for example by another swarm. Such pairs are
	// preferred. Nil means that no nodes are.
	Connected func(a, b Peer) bool
	// Seeder configures the owner's seeding. Its zero value is DefaultSeeder(Pieces).
	Seeder SeederConfig
}

// DefaultRegister returns the default configuration for a blob with this number of pieces.
func DefaultRegister(pieces int) RegisterConfig {
	return RegisterConfig{
		Pieces: pieces, Neighbours: 12, MostNeighbours: 32, Seeder: DefaultSeeder(pieces),
	}
}

// A Register is the owner's list of the nodes that fetch or have its blob. JoinOwner adds the owner itself, so that
// others get it as a neighbour.
type Register struct {
	cfg     RegisterConfig
	rng     *rand.Rand
	members map[Peer]*member
	zones   map[string]*zone
	all     []*member
	holders []Peer
	home    int     // members of the owner's zone, without the owner
	had     []int32 // for each piece the number of members, without the owner, that have announced it
	owner   *member // nil until JoinOwner
	seeder  *Seeder
	seen    map[Peer]struct{} // members that introduce has looked at
	result  []Peer            // of introduce
}

type member struct {
	id      Peer
	zone    string
	have    *piece.Bitmap
	degree  int    // number of neighbours
	links   []Peer // its neighbours
	atAll   int    // index in Register.all
	atZone  int    // index in zone.members
	stalled bool   // it may have neighbours in all zones
	owner   bool
}

type zone struct {
	members  []*member
	importer *member
	target   Peer // the member that the owner pushes to, or none; not used in the owner's zone
}

// NewRegister returns a Register without members.
func NewRegister(cfg RegisterConfig, rng *rand.Rand) *Register {
	if cfg.Seeder == (SeederConfig{}) {
		cfg.Seeder = DefaultSeeder(cfg.Pieces)
	}
	return &Register{
		cfg: cfg, rng: rng, members: map[Peer]*member{}, zones: map[string]*zone{},
		had: make([]int32, cfg.Pieces), seeder: NewSeeder(cfg.Seeder, rng), seen: map[Peer]struct{}{},
	}
}

// Seeder returns the owner's Seeder. It pushes to the members of the register.
func (r *Register) Seeder() *Seeder { return r.seeder }

// JoinOwner adds the owner itself, with the pieces that it has. Others get it as a neighbour. It gets none, since they
// contact it.
func (r *Register) JoinOwner(p Peer, have *piece.Bitmap) {
	r.join(p, r.cfg.Zone, have, 0, true)
}

// Join adds a node with the pieces that it has (nil means none), and returns the neighbours that it should contact: at
// most want and at most RegisterConfig.Neighbours. They learn of the node by its first message. A node that joins again
// keeps its neighbours, adds pieces and gets new neighbours. After the loss of an owner, a node has neighbours already
// and wants few. The result is valid until the next call.
func (r *Register) Join(p Peer, zone string, have *piece.Bitmap, want int) []Peer {
	return r.join(p, zone, have, min(want, r.cfg.Neighbours), false)
}

// join adds a node with the pieces that it has (nil means none), and returns up to want new neighbours that it should contact.
// owner says that the node is the owner itself. A known node keeps its pieces and neighbours, unless its zone or its role as
// owner has changed. The pieces of a node other than the owner are no longer pushed.
func (r *Register) join(p Peer, zoneName string, have *piece.Bitmap, want int, owner bool) []Peer {
	if old, ok := r.members[p]; ok && (old.zone != zoneName || old.owner != owner) {
		r.Leave(p)
	}
	m, ok := r.members[p]
	if !ok {
		m = r.enter(p, zoneName, owner)
	}
	if have != nil {
		for i := have.Next(0); i >= 0 && i < r.cfg.Pieces; i = have.Next(i + 1) {
			r.note(m, i)
		}
		r.seeder.MarkOut(r.elsewhere(m, have))
	}
	if m.zone != r.cfg.Zone {
		r.retarget(m.zone)
	}
	return r.introduce(m, want, false)
}

// elsewhere returns have, the pieces that the seeder need not push because m has them. For the
// owner itself it returns nil.
func (r *Register) elsewhere(m *member, have *piece.Bitmap) *piece.Bitmap {
	if m.owner {
		return nil
	}
	return have
}

// enter adds p, which must not be a member yet, and returns the new member without pieces and neighbours. If owner is true,
// enter records p as the owner. Otherwise p becomes a target for pushes if it is in the owner's zone. The first such target
// ends the pushes to other zones.
func (r *Register) enter(p Peer, zoneName string, owner bool) *member {
	z := r.zones[zoneName]
	if z == nil {
		z = &zone{target: none}
		r.zones[zoneName] = z
	}
	m := &member{
		id: p, zone: zoneName, owner: owner, have: piece.NewBitmap(r.cfg.Pieces),
		atAll: len(r.all), atZone: len(z.members),
	}
	if owner {
		r.owner = m
	}
	r.members[p] = m
	r.all = append(r.all, m)
	z.members = append(z.members, m)
	if zoneName == r.cfg.Zone && !owner {
		r.seeder.AddTarget(p, nil)
		r.home++
		if r.home == 1 {
			r.retarget(zoneName)
		}
	}
	return m
}

// note records that a member has piece i. A member that has all pieces now is added to Holders.
func (r *Register) note(m *member, i int) {
	if m.have.Set(i) {
		if !m.owner {
			r.had[i]++
		}
		if m.have.Full() {
			r.holders = append(r.holders, m.id)
		}
	}
}

// Leave removes a node that has left, died or sent wrong pieces from the swarm and from its neighbours' lists. Pieces
// that no other node is known to have are pushed again. It does nothing when p is not in the swarm.
func (r *Register) Leave(p Peer) {
	m, ok := r.members[p]
	if !ok {
		return
	}
	delete(r.members, p)
	if m.owner {
		r.owner = nil
	}
	for i := m.have.Next(0); !m.owner && i >= 0; i = m.have.Next(i + 1) {
		r.had[i]--
		if r.had[i] == 0 {
			r.seeder.forgotten(i)
		}
	}
	if m.have.Full() {
		r.holders = without(r.holders, p)
	}
	for _, q := range m.links {
		if o := r.members[q]; o != nil {
			o.degree--
			o.links = without(o.links, p)
		}
	}
	last := r.all[len(r.all)-1]
	r.all[m.atAll], last.atAll = last, m.atAll
	r.all = r.all[:len(r.all)-1]
	z := r.zones[m.zone]
	last = z.members[len(z.members)-1]
	z.members[m.atZone], last.atZone = last, m.atZone
	z.members = z.members[:len(z.members)-1]
	r.seeder.RemoveTarget(p)
	if z.importer == m {
		z.importer = nil
	}
	if z.target == p {
		z.target = none
	}
	if len(z.members) == 0 {
		delete(r.zones, m.zone)
	}
	if m.zone != r.cfg.Zone {
		r.retarget(m.zone)
	} else if !m.owner {
		r.home--
		if r.home == 0 {
			r.retarget(m.zone)
		}
	}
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
// acknowledged pushes and for neighbours of the owner, so that Missing and Holders are right.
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

// Holders returns the members that have the whole blob. The slice is valid until the next call.
func (r *Register) Holders() []Peer { return r.holders }

// Len returns the number of members.
func (r *Register) Len() int { return len(r.all) }

// More returns up to n new neighbours for a member, at most RegisterConfig.MostNeighbours, and nil for a node that is not one.
// With stalled, the member may have neighbours in any zone from then on. The result is valid until the next call.
func (r *Register) More(p Peer, n int, stalled bool) []Peer {
	m, ok := r.members[p]
	if !ok {
		return nil
	}
	m.stalled = m.stalled || stalled
	return r.introduce(m, min(n, r.cfg.MostNeighbours), true)
}
