package mirror

import (
	"context"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A readKey identifies a credential's permission for one tag or manifest. Some registries have rules for individual
// tags, so a permission for the repository covers only its blobs and lists.
type readKey struct {
	credential auth.Key
	repo       oci.Repository
	ref        oci.Reference
}

// isReadable reports whether a credential that has a permission for k's repository may read k without another check.
func (a *accessControl) isReadable(credential auth.Key, k cacheKey) bool {
	if k.Kind != tracker.ResolveTag && k.Kind != tracker.GetManifest {
		return true
	}
	_, ok := a.readable.Get(readKey{credential, k.Repo, k.Ref})
	return ok
}

func (a *accessControl) markReadable(credential auth.Key, repo oci.Repository, ref oci.Reference) {
	a.readable.SetFor(readKey{credential, repo, ref}, struct{}{}, a.upstreams.config(repo).AuthTTL)
}

// markListed lets the caller in ctx read the manifests that the private entry e refers to, so that a pull needs only
// one check. The caller must have been authorized to read k. markListed does not mark k itself, because repeated reads
// could then extend the permission indefinitely.
func (a *accessControl) markListed(ctx context.Context, k cacheKey, e entry) {
	caller := auth.CallerOf(ctx)
	if a.upstreams.isOpen(k.Repo, e) || !a.hasPermission(caller, k.Repo) {
		return
	}

	credential := a.secret.KeyOf(caller.Authorization)
	if k.Kind == tracker.ResolveTag {
		a.markReadable(credential, k.Repo, oci.Reference{Digest: e.Digest})
	}
	if k.Kind != tracker.ListReferrers && !oci.IsIndexType(e.MediaType) {
		return
	}

	index, err := oci.ParseManifest(e.MediaType, e.Body)
	if err != nil { // its manifests are then checked individually
		return
	}
	for _, listed := range index.Manifests[:min(len(index.Manifests), maxListedBlobs)] {
		a.markReadable(credential, k.Repo, oci.Reference{Digest: listed.Digest})
	}
}
