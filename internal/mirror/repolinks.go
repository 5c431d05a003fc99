package mirror

import (
	"context"
	"log/slog"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// RepoLinks caches which hosted repository has which blob or manifest, so that pulls by digest work while the catalog
// is unavailable. It implements hosted.RepoLinks.
type RepoLinks struct {
	cache  *entryCache
	owners Owners
}

// NewRepoLinks returns a RepoLinks that uses the same cache as u, and queries the servers through owners.
func NewRepoLinks(u *Upstreams, owners Owners) RepoLinks { return RepoLinks{u.cache, owners} }

// Add records that repo has the blob or manifest d of size bytes.
func (l RepoLinks) Add(repo oci.Repository, d oci.Digest, size int64) {
	l.cache.set(blobKey(repo, d), entry{Digest: d, Size: size, At: time.Now()})
}

// Remove deletes the record that repo has the blob or manifest d.
func (l RepoLinks) Remove(repo oci.Repository, d oci.Digest) {
	l.cache.remove(blobKey(repo, d))
	if err := l.cache.store.RemoveRepoLink(repo, d); err != nil {
		l.cache.log.Warn("cannot remove the cached record that a blob or manifest belongs to a repository",
			slog.String("digest", d.String()), slog.Any("error", err))
	}
}

// Find returns the size of d in bytes if this node, or else a server, has a record that repo contains it.
func (l RepoLinks) Find(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, found bool) {
	k := blobKey(repo, d)
	e, found := l.cache.get(k)
	if !found {
		e, found = l.cache.latest(k, withCredentials, cachedOnServers(ctx, l.owners, k))
	}
	return e.Size, found
}
