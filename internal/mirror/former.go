package mirror

import (
	"cmp"
	"context"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A node that moves to another farm discards its entries, because a compromised server could have forged them. However,
// if the upstream has deleted a pinned image, its repository links can never be looked up again. A server therefore
// sets its links aside, and reinstates a link only if the new catalog pins the image and the upstream cannot confirm
// it. A reinstated link is public only if the pin records that the image was public (P6, P12).

const (
	formerRecord = "former" // record kind of a link from the previous farm
	// formerLinkTTL is how long the operator has to restore the pins. It keeps a later pin from reviving a forged link.
	formerLinkTTL = 7 * 24 * time.Hour
)

// ForgetFarm discards the records in store, except those of the kinds in keep. On a server, it sets the repository
// links aside. It is idempotent.
func ForgetFarm(store *blobstore.Store, isServer bool, keep ...string) {
	if !isServer {
		store.DropRecords(keep...)
		return
	}

	for _, kind := range []string{record.ManifestRecord, record.BlobRecord} {
		for _, key := range store.RecordKeys(kind) {
			if raw, stored, err := store.Record(kind, key); err == nil {
				store.DropRecord(kind, key) // make room first; the new record is valid if the old one was
				_ = store.PutRecordAt(formerRecord, kind+" "+key, raw, stored, time.Now().Add(formerLinkTTL))
			}
		}
	}
	store.DropRecords(append(keep, formerRecord)...)
}

// reinstatePinned is called after a lookup of k has failed with lookupErr. If k is part of a pinned image, it
// reinstates the previous farm's links for k and for everything that k lists, because other hosts may need other
// platforms.
func (n *resolver) reinstatePinned(ctx context.Context, k cacheKey, lookupErr error) {
	if !n.store.HasRecord(formerRecord, k.String()) {
		return
	}

	// A rejection that was recorded before the catalog was restored does not count, because it ignored the pin.
	known, _ := n.cache.Get(k)
	hasEntry := known.HasContent() || known.Kind() == record.Removed
	if hasEntry || !n.policy.IsPinned(k.Repo, k.Ref.Digest) {
		return
	}

	// The lookup may have been anonymous, and the farm's credentials may still be able to confirm the link.
	client, err := n.upstreams.client(k.Repo)
	if err != nil {
		return
	}
	if !isOutage(lookupErr) && client.HasCredentials(k.Repo.Path) {
		if _, err := probe(ctx, client.As(upstream.Farm()), k); !oci.IsRejection(err) && !isForbidden(k, err) {
			return
		}
	}

	if wasPublic, err := n.policy.IsPinnedAsPublic(ctx, k.Repo, k.Ref.Digest); err == nil {
		n.reinstate(ctx, k, wasPublic)
	}
}

// reinstate caches the previous farm's links for k and its descendants. They are private unless wasPublic is true.
func (n *resolver) reinstate(ctx context.Context, k cacheKey, wasPublic bool) {
	raw, _, err := n.store.Record(formerRecord, k.String())
	old, _ := record.Parse(k, raw)
	if err != nil || !old.HasContent() {
		return
	}

	access := old.Access()
	access.Private = access.Private || !wasPublic
	e := record.NewReinstated(record.Content{Digest: k.Ref.Digest, Size: old.Size}, access)

	if k.Kind == tracker.GetManifest {
		body, isHeld := n.findManifest(ctx, e.Digest, true)
		e.MediaType = cmp.Or(oci.DetectManifestType(body), old.MediaType)
		e.Size = int64(len(body))
		m, err := oci.ParseManifest(e.MediaType, body)
		if !isHeld || err != nil {
			return
		}

		// Reinstate the parts first, so that no client starts a pull that it cannot finish.
		for _, child := range m.Manifests {
			n.reinstate(ctx, record.DigestKey(k.Repo, child.Digest), wasPublic)
		}
		for _, blob := range m.Blobs() {
			n.reinstate(ctx, record.BlobKey(k.Repo, blob.Digest), wasPublic)
		}
	}

	n.cache.Set(k, e)
}

// isReinstatedPrivate reports whether k belongs to an image that the farm retains, and its newest entry is a private
// link from the previous farm. Operators may read such content although no credentials work for it.
func (n *resolver) isReinstatedPrivate(ctx context.Context, k cacheKey) bool {
	if !n.isKept(k) {
		return false
	}
	e, ok := n.latest(ctx, k, withCredentials)
	return ok && e.Kind() == record.Reinstated
}
