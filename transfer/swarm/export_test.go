package swarm

// Holders returns the members that have the whole blob. The slice is valid until the next call.
func (r *Roster) Holders() []Peer { return r.holders }

// Len returns the number of members.
func (r *Roster) Len() int { return len(r.all) }
