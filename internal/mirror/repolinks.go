package mirror

import (
	"context"
	"log/slog"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
)

// RepoLinks caches which blobs and manifests belong to each hosted repository, so that pulls by digest work while the
// catalog is unavailable. It implements hosted.RepoLinks.
type RepoLinks struct {
	cache  *record.Cache
	store  *blobstore.Store
	owners Owners
	log    *slog.Logger
}

// NewRepoLinks returns a RepoLinks that uses the same cache as u, and queries the servers through owners.
func NewRepoLinks(u *Upstreams, owners Owners) RepoLinks {
	return RepoLinks{u.cache, u.store, owners, u.log}
}

// Add records that repo contains the blob or manifest d, which is size bytes long.
func (l RepoLinks) Add(repo oci.Repository, d oci.Digest, size int64) {
	link := record.NewFound(record.Content{Digest: d, Size: size}, record.Access{}, time.Now())
	l.cache.Set(record.BlobKey(repo, d), link)
}

// Remove deletes the link between repo and the blob or manifest d.
func (l RepoLinks) Remove(repo oci.Repository, d oci.Digest) {
	l.cache.Remove(record.BlobKey(repo, d))
	if err := l.store.RemoveRepoLink(repo, d); err != nil {
		l.log.Warn("cannot remove the cached record that a blob or manifest belongs to a repository",
			slog.String("digest", d.String()), slog.Any("error", err))
	}
}

// Find reports whether repo is known to contain d, and returns its size in bytes. It checks the local cache first and
// then the servers.
func (l RepoLinks) Find(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, found bool) {
	k := record.BlobKey(repo, d)
	e, found := l.cache.Get(k)
	if !found {
		e, found = l.cache.Latest(k, true, cachedOnServers(ctx, l.owners, k))
	}
	return e.Size, found
}
