package auth

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
)

// A Permission is an upstream's decision on whether a credential may read a repository.
type Permission uint8

// Permission values. The zero value means that the upstream was not queried.
const (
	Granted      Permission = iota + 1
	Unauthorized            // 401: different credentials are required
	Denied                  // 403
	NotFound                // 404: many registries return this instead of 403
)

// Err returns the oci error that corresponds to p, or nil if p is Granted. For the zero Permission it returns
// oci.ErrUnavailable.
func (p Permission) Err() error {
	switch p {
	case Granted:
		return nil
	case Unauthorized:
		return oci.ErrUnauthorized
	case Denied:
		return oci.ErrDenied
	case NotFound:
		return oci.ErrNotFound
	}
	return oci.ErrUnavailable
}

// Permissions caches upstream authorization results by credential and repository. Grants and rejections have separate
// size limits, so a flood of invalid credentials cannot evict a grant.
type Permissions struct {
	granted, denied *lru.Cache[permissionKey, timedPermission]
}

type permissionKey struct {
	credential Key
	repo       oci.Repository
}

type timedPermission struct {
	permission Permission
	freshUntil time.Time
}

// NewPermissions returns a cache for up to limit grants and limit rejections. A limit below 1 is treated as 1.
func NewPermissions(limit int) *Permissions {
	limit = max(1, limit)
	return &Permissions{
		granted: lru.New[permissionKey, timedPermission](limit, 0),
		denied:  lru.New[permissionKey, timedPermission](limit, 0),
	}
}

// Get returns a credential's cached permission for repo. known reports whether there is a cache entry, and fresh
// reports whether the entry is within its TTL.
func (p *Permissions) Get(credential Key, repo oci.Repository) (permission Permission, fresh, known bool) {
	now := time.Now()
	key := permissionKey{credential, repo}
	found, ok := p.granted.Get(key)
	if !ok {
		found, ok = p.denied.Get(key)
	}
	return found.permission, ok && now.Before(found.freshUntil), ok
}

// Grant records that a credential may read repo. The cached result is fresh for ttl and expires after ttl+stale.
func (p *Permissions) Grant(credential Key, repo oci.Repository, ttl, stale time.Duration) {
	now := time.Now()
	key := permissionKey{credential, repo}
	p.granted.SetFor(key, timedPermission{Granted, now.Add(ttl)}, ttl+max(0, stale))
	p.denied.Remove(key)
}

// Deny records that the upstream rejected a credential for repo. The result is cached for ttl and replaces any earlier
// result. Deny panics if how == Granted.
func (p *Permissions) Deny(credential Key, repo oci.Repository, how Permission, ttl time.Duration) {
	if how == Granted {
		panic("auth: Deny must not be called with Granted")
	}
	until, key := time.Now().Add(ttl), permissionKey{credential, repo}
	p.granted.Remove(key)
	p.denied.SetFor(key, timedPermission{how, until}, ttl)
}

// Forget drops the cached permission of a credential for repo.
func (p *Permissions) Forget(credential Key, repo oci.Repository) {
	p.granted.Remove(permissionKey{credential, repo})
	p.denied.Remove(permissionKey{credential, repo})
}
