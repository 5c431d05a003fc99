package auth

// Len returns the number of permissions that have not expired.
func (p *Permissions) Len() int { return len(p.granted.Keys()) + len(p.denied.Keys()) }
