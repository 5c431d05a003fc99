package mirror

import (
	"context"
	"log/slog"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
)

// storeEmbedded stores the blobs and manifests that the manifest in e.Body embeds, and links them to repo. containerd
// never requests them, but other engines need them during an outage (P15).
func (n *resolver) storeEmbedded(ctx context.Context, repo oci.Repository, e entry) {
	for _, part := range oci.EmbeddedIn(e.Body) {
		n.linkEmbedded(repo, part, e)
		if part.IsManifest() {
			n.storeManifest(repo, part.Digest, manifestTypeOf(part.Data), part.Data)
		} else {
			n.storeEmbeddedBlob(ctx, repo, part)
		}
	}
}

// linkEmbedded gives part a repository link with the visibility of the manifest that embeds it. This exposes nothing,
// because any client that can read the manifest has the data (P6). An existing link changes only to admit more clients.
func (n *resolver) linkEmbedded(repo oci.Repository, part oci.Embedded, manifest entry) {
	k := record.BlobKey(repo, part.Digest)
	content := record.Content{Digest: part.Digest, Size: int64(len(part.Data))}
	if part.IsManifest() {
		k = record.DigestKey(repo, part.Digest)
		content.MediaType = part.MediaType
	}

	known, _ := n.cache.Get(k)
	link := record.NewEmbedded(content, manifest, known)
	isForbidden := part.IsManifest() && known.Kind() == record.Withdrawn
	opens := n.upstreams.isOpen(repo, link) && !n.upstreams.isOpen(repo, known)
	if !isForbidden && (!known.HasContent() || opens) {
		n.cache.Set(k, link)
	}
}

// storeEmbeddedBlob stores part and announces it to the digest's owner. Disk errors are only logged, because the
// manifest can still be served.
func (n *resolver) storeEmbeddedBlob(ctx context.Context, repo oci.Repository, part oci.Embedded) {
	if _, err := n.store.Stat(part.Digest); err == nil && n.store.HasRepoLink(repo, part.Digest) {
		return
	}

	// The link is already cached, so store the blob even if the client has disconnected.
	err := n.store.Put(context.WithoutCancel(ctx), part.Digest, part.Data, blobstore.Origin{Repository: repo})
	if err != nil {
		n.log.Warn("cannot store a blob that a manifest embeds", slog.String("digest", part.Digest.String()),
			slog.Any("error", err))
		return
	}

	n.owners.BlobChanged(part.Digest)
}
