package swarm

// Importer returns the member that fetches for a zone from other zones. It returns false for the owner's zone and for a
// zone without members.
func (r *Register) Importer(zone string) (Peer, bool) {
	if zone == r.cfg.Zone {
		return none, false
	}
	if m := r.importer(zone); m != nil {
		return m.id, true
	}
	return none, false
}

// importer returns the member that fetches pieces from other zones for the zone called name: the one that
// RegisterConfig.Importer names or, if that is not a member of the zone, the last importer or the first member. It remembers
// its choice. It returns nil for a zone without members.
func (r *Register) importer(name string) *member {
	z := r.zones[name]
	if z == nil {
		return nil
	}
	if r.cfg.Importer != nil {
		if p, ok := r.cfg.Importer(name); ok {
			if m := r.members[p]; m != nil && m.zone == name {
				z.importer = m
			}
		}
	}
	if z.importer == nil && len(z.members) > 0 {
		z.importer = z.members[0]
	}
	return z.importer
}

// retarget updates which nodes the seeder pushes pieces to, after the members of the zone called name have changed. The
// seeder pushes to members of the owner's own zone. Only if that has no members does it push to the importers of the
// other zones: otherwise a piece might cross the border between zones twice.
func (r *Register) retarget(name string) {
	if z := r.zones[name]; name != r.cfg.Zone && z != nil {
		r.pushTo(z, r.importer(name))
		return
	}
	for other, z := range r.zones {
		if other != r.cfg.Zone {
			r.pushTo(z, r.importer(other))
		}
	}
}

// pushTo makes importer the only node in the remote zone z that the owner pushes pieces to, replacing the previous one.
// The owner pushes to nobody in z when importer is nil, or when the owner's zone has members besides the owner.
func (r *Register) pushTo(z *zone, importer *member) {
	to := none
	if r.home == 0 && importer != nil {
		to = importer.id
	}
	if z.target == to {
		return
	}
	if z.target != none {
		r.seeder.RetireTarget(z.target)
	}
	z.target = to
	if to != none {
		r.seeder.AddTarget(to, nil)
	}
}

// crossesZones reports whether a member may have neighbours in other zones.
func (r *Register) crossesZones(m *member) bool {
	return m.zone == r.cfg.Zone || m.stalled || r.importer(m.zone) == m
}

// introduce links m to up to about n new neighbours and returns them. It first chooses the importer of m's zone and up to two
// members with the whole blob. It fills half of n from m's own zone, and the rest from all zones that m may connect to. With
// level, it prefers members with few neighbours. It returns nil when n is 0 or less.
func (r *Register) introduce(m *member, n int, level bool) []Peer {
	r.result = r.result[:0]
	clear(r.seen)
	r.seen[m.id] = struct{}{}
	if n <= 0 {
		return nil
	}
	for _, q := range m.links {
		r.seen[q] = struct{}{}
	}
	if imp := r.importer(m.zone); imp != nil && m.zone != r.cfg.Zone {
		r.link(m, imp)
	}
	if len(r.holders) > 0 {
		for range 2 {
			r.link(m, r.members[r.holders[r.rng.IntN(len(r.holders))]])
		}
	}
	own := r.zones[m.zone].members
	half := n / 2
	if !r.crossesZones(m) || len(r.all) == len(own) {
		half = n
	}
	r.draw(m, own, half, level)
	if r.crossesZones(m) {
		r.draw(m, r.all, n, level)
	}
	r.draw(m, own, n, level)
	return r.result
}

// draw links m to random members of from until r.result has n new neighbours, or until there are no more. It prefers
// members that m has a connection to. With level, it also prefers members with few neighbours.
func (r *Register) draw(m *member, from []*member, n int, level bool) {
	for try := 0; len(r.result) < n && try < 6*n; try++ {
		o := from[r.rng.IntN(len(from))]
		if r.cfg.Connected != nil && !r.cfg.Connected(m.id, o.id) {
			// Try once more for a pair that is connected already.
			if q := from[r.rng.IntN(len(from))]; r.cfg.Connected(m.id, q.id) {
				o = q
			}
		}
		if q := from[r.rng.IntN(len(from))]; level && q.degree < o.degree {
			o = q
		}
		if o.degree < r.cfg.MostNeighbours || try >= 4*n {
			r.link(m, o)
		}
	}
	if len(r.result) >= n || len(from) > 8*n {
		return
	}
	for _, k := range r.rng.Perm(len(from)) { // random draws find few that are left, so look at each
		if len(r.result) < n {
			r.link(m, from[k])
		}
	}
}

// link makes m and o neighbours of each other and adds o to r.result, the new neighbours of m. It does nothing when
// they are neighbours already, or when they are in different zones and may not connect across zones.
func (r *Register) link(m, o *member) {
	if _, ok := r.seen[o.id]; ok {
		return
	}
	if m.zone != o.zone && !m.stalled {
		if !r.crossesZones(m) || !r.crossesZones(o) {
			return
		}
	}
	r.seen[o.id] = struct{}{}
	r.result = append(r.result, o.id)
	m.links, o.links = append(m.links, o.id), append(o.links, m.id)
	m.degree++
	o.degree++
}
