package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer"
)

// Images reads and removes content on behalf of operators. Its results must not be exposed to clients.
type Images struct{ m *Mirror }

// Images returns the operator interface to m.
func (m *Mirror) Images() Images { return Images{m} }

// An imageBackend is the subset of a backend that Images uses. It reads content with the farm's credentials.
type imageBackend interface {
	isPublic(ctx context.Context) bool                     // see Images.IsPublic
	currentDigest(ctx context.Context) (oci.Digest, error) // see Images.Current
	allowFarm(ctx context.Context) error                   // see Images.Allow
	allowPeer(ctx context.Context) error                   // see Images.FetchForPeer
	readManifest(ctx context.Context) (Manifest, error)    // see Images.Manifest
	blobSize(ctx context.Context) (int64, error)           // see Images.Size
	// confirmRepoLink checks that the upstream repository contains the blob, and caches the result.
	confirmRepoLink(ctx context.Context) error
	// wantBlob returns the transfer request for the backend's blob. inManifest is the blob's size according to its
	// manifest.
	wantBlob(ctx context.Context, inManifest int64) (transfer.BlobRequest, error)
}

// Source returns the repository from which the manifest d is served. This is repo, unless d was imported into a hosted
// repository.
func (c Images) Source(ctx context.Context, repo oci.Repository, d oci.Digest) oci.Repository {
	return c.m.backendFor(ctx, record.DigestKey(repo, d)).repository()
}

// IsBlocked reports whether the farm blocks the manifest or blob d in repo.
func (c Images) IsBlocked(repo oci.Repository, d oci.Digest) bool {
	return c.m.CheckBlocked(repo, d) != nil
}

// ImportedTag returns the most recently imported digest for an upstream tag, or the zero digest if there is none.
func (c Images) ImportedTag(ctx context.Context, repo oci.Repository, tag string) (d oci.Digest) {
	if src, ok := c.m.backendFor(ctx, record.ManifestKey(repo, oci.Reference{Tag: tag}, nil)).(importBackend); ok {
		d, _ = src.currentDigest(ctx)
	}
	return d
}

// IsPublic reports whether an upstream manifest can be read without client credentials. It may query the upstream, and
// returns false if the query fails. Unlike [Mirror.Allow], it does not report the failure as a failed pull.
func (c Images) IsPublic(ctx context.Context, repo oci.Repository, d oci.Digest) bool {
	return c.m.backendFor(ctx, record.DigestKey(repo, d)).isPublic(ctx)
}

// ConfirmPublic reports whether the upstream supplies the image's manifest without credentials. It asks the upstream
// itself, because a compromised server could have forged the cached entry. It therefore returns false during an outage
// and on a node without egress, as well as for a manifest that is not cached.
func (c Images) ConfirmPublic(ctx context.Context, image oci.Image) bool {
	k := record.DigestKey(image.Repository, image.Digest)
	client, err := c.m.upstreams.client(k.Repo)
	if err != nil || !c.m.names.hasEgress || !c.m.upstreams.wasPublic(k) {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, timing.DirectRequestWait)
	defer cancel()
	_, err = probe(ctx, client.As(upstream.Anonymous()), k)
	return err == nil || (isRateLimited(err) && client.IsPublic(ctx, k.Repo.Path))
}

// WasOpen reports whether an upstream manifest is readable by all clients, according to the latest entry on this node
// or a server. It does not contact the upstream, and returns false for an unknown manifest.
func (c Images) WasOpen(ctx context.Context, repo oci.Repository, d oci.Digest) bool {
	k := record.DigestKey(repo, d)
	if _, isImported := c.m.backendFor(ctx, k).(importBackend); isImported {
		return true
	}
	if _, err := c.m.upstreams.client(repo); err != nil { // this node does not mirror the upstream
		return false
	}

	if e, ok := c.m.cache.Get(k); ok && c.m.names.isFresh(k, e) {
		return c.m.names.permits(withoutCredentials, repo, e)
	}
	_, isOpen := c.m.names.latest(ctx, k, withoutCredentials)
	return isOpen
}

// NeedsCredentials reports whether a client needs upstream credentials to read the image's manifest. Public, shared and
// imported images need none. It does not contact the upstream.
func (c Images) NeedsCredentials(ctx context.Context, image oci.Image) bool {
	m := c.m
	repo := image.Repository
	k := record.DigestKey(repo, image.Digest)
	if m.cfg.IsHosted(repo) || m.upstreams.wasOpen(k) {
		return false
	}
	return m.backendFor(ctx, k).repository() == repo
}

// Current queries the upstream or the catalog for the current digest of a tag. It ignores pins, and records the
// result for outages without changing LastKnown. It returns oci.ErrDenied when the farm's own credential cannot read
// the tag.
func (c Images) Current(ctx context.Context, repo oci.Repository, tag string) (oci.Digest, error) {
	return c.m.backendFor(ctx, record.ManifestKey(repo, oci.Reference{Tag: tag}, nil)).currentDigest(ctx)
}

// RecordTag is like Current, but reports only whether this node's record for outages now matches the upstream's
// response. It returns true for a hosted or imported tag, which needs no such record.
func (c Images) RecordTag(ctx context.Context, repo oci.Repository, tag string) bool {
	src, hasUpstream := c.m.backendFor(ctx, record.ManifestKey(repo, oci.Reference{Tag: tag}, nil)).(upstreamBackend)
	if !hasUpstream {
		return true
	}
	_, isRecorded, _ := src.poll(ctx)
	return isRecorded
}

// LastKnown returns the latest digest that this node has cached for a tag, and the age of the entry. It returns the
// zero digest if there is no entry or the tag has since been deleted.
//
// If forAll is true, it ignores digests that may be specific to one platform. An upstream may return such a digest to a
// client that does not accept both index types.
func (c Images) LastKnown(repo oci.Repository, tag string, forAll bool) (oci.Digest, time.Duration) {
	last, ok := c.newest(repo, c.m.cache.Classes(repo, tag), forAll)
	if !ok {
		return oci.Digest{}, 0
	}
	return last.Digest, time.Since(last.At())
}

// newest implements LastKnown, given a tag's entries for all client classes.
func (c Images) newest(repo oci.Repository, classes map[cacheKey]entry, forAll bool) (entry, bool) {
	indexes := record.AcceptClass([]string{oci.MediaTypeOCIIndex, oci.MediaTypeDockerList})
	var last entry
	for k, e := range classes {
		suitsAll := k.AcceptsAll(indexes) || oci.IsIndexType(e.MediaType)
		usable := suitsAll || !forAll
		if usable && !e.Digest.IsZero() && e.Compare(last) > 0 {
			last = e
		}
	}
	if last.Digest.IsZero() {
		return entry{}, false
	}

	for k, e := range classes {
		// Treat the tag as deleted only if the rejected request had access and accepted the media type. Otherwise, an
		// upstream may return "not found" for a tag that exists.
		hadAccess := e.IsGoneForAll() || c.m.upstreams.isOpen(repo, last)
		isRejection := e.IsAnonymousRejection() || e.Kind() == record.Withdrawn
		if isRejection && hadAccess && k.Accepts(last.MediaType) && e.Compare(last) >= 0 {
			return entry{}, false
		}
	}

	return last, true
}

// Allow returns nil if this node may fetch the image d. Call it before Manifest and Fetch.
//
// Hosted, imported, public and shared images are allowed. A private image is allowed if the farm's credentials can read
// it. For the next five minutes, this node then uses these credentials to obtain pull tokens for other nodes.
//
// Allow returns oci.ErrDenied if d is blocked or the farm's credentials cannot read it, and oci.ErrNotFound if the
// upstream reports that d does not exist.
func (c Images) Allow(ctx context.Context, repo oci.Repository, d oci.Digest) error {
	if err := c.m.CheckBlocked(repo, d); err != nil {
		return err
	}
	return c.m.backendFor(ctx, record.DigestKey(repo, d)).allowFarm(ctx)
}

// WasServed reports whether this node or any server has a record that repo contains the manifest d. It does not contact
// the upstream.
func (c Images) WasServed(ctx context.Context, repo oci.Repository, d oci.Digest) bool {
	return c.m.names.wasConfirmed(ctx, record.DigestKey(repo, d))
}

// Manifest fetches the manifest d of repo to this node's disk, and returns it. Write errors are ignored, because the
// store raises an alarm for them.
func (c Images) Manifest(
	ctx context.Context, repo oci.Repository, d oci.Digest,
) (mediaType string, raw []byte, err error) {
	found, source, err := c.readManifest(ctx, repo, d)
	if err != nil {
		return "", nil, err
	}

	_ = c.m.store.FlushManifest(d)
	_ = c.m.store.AddRepoLink(source, d) // lets Images.Known list the manifest
	return found.MediaType, found.Raw, nil
}

// HostedManifest is like Manifest, but does not write the manifest's repository to disk. repo must be hosted, so that
// the catalog lists the manifest.
func (c Images) HostedManifest(
	ctx context.Context, repo oci.Repository, d oci.Digest,
) (mediaType string, raw []byte, err error) {
	found, _, err := c.readManifest(ctx, repo, d)
	return found.MediaType, found.Raw, err
}

// readManifest returns the manifest d of repo, and the repository that supplied it; see Source.
func (c Images) readManifest(
	ctx context.Context, repo oci.Repository, d oci.Digest,
) (_ Manifest, source oci.Repository, _ error) {
	if err := c.m.CheckBlocked(repo, d); err != nil {
		return Manifest{}, source, err
	}

	src := c.m.backendFor(ctx, record.DigestKey(repo, d))
	found, err := src.readManifest(ctx)
	return found, src.repository(), err
}

// HeldManifest returns the manifest d from any node that has it. It does not contact the upstream or store the result.
func (c Images) HeldManifest(ctx context.Context, d oci.Digest) (mediaType string, raw []byte, err error) {
	raw, ok := c.m.names.findManifest(ctx, d, true)
	if !ok {
		return "", nil, fmt.Errorf("no reachable node has manifest %s: %w", d, oci.ErrUnavailable)
	}
	return cmp.Or(oci.DetectManifestType(raw), oci.MediaTypeOCIManifest), raw, nil
}

// Size returns the size in bytes of the blob d in repo, or -1 if the upstream does not report it. It does not download
// the blob.
func (c Images) Size(ctx context.Context, repo oci.Repository, d oci.Digest) (int64, error) {
	return c.m.backendFor(ctx, record.BlobKey(repo, d)).blobSize(ctx)
}

// Fetch blocks until this node has one of an image's blobs and its repository link, so that it can serve the blob in an
// outage.
//
// If an import also contains the blob, Fetch reads the imported copy. If that copy is unavailable and image is an
// upstream image, Fetch falls back to the upstream. This can happen after a restore, because backups omit blocked
// imports.
func (c Images) Fetch(ctx context.Context, image oci.Image, blob oci.Descriptor) error {
	repo := image.Repository
	k := record.BlobKey(repo, blob.Digest)
	src := c.m.backendFor(ctx, k)
	err := c.fetchFrom(ctx, src, blob)

	lacksImport := src.repository() != repo && errors.Is(err, oci.ErrUnavailable)
	if !lacksImport || c.Source(ctx, repo, image.Digest) != repo {
		return err
	}
	if c.fetchFrom(ctx, upstreamBackend{target{c.m, k}}, blob) != nil {
		return err // the import's servers may return, so the upstream's error is not final
	}
	return nil
}

func (c Images) fetchFrom(ctx context.Context, src backend, blob oci.Descriptor) error {
	if err := c.fetchBytes(ctx, src, blob); err != nil {
		return err
	}
	return src.confirmRepoLink(ctx)
}

// maxLinkChecks limits the concurrent lookups in ConfirmUpstreamLinks. Engines allow about as many layers per image.
const maxLinkChecks = 128

// ConfirmUpstreamLinks caches the upstream's repository links for the blobs of an upstream image. Fetch skips the
// upstream for a blob that an import also contains, but an outage needs the link once that import has been removed.
// ConfirmUpstreamLinks ignores failures, and waits at most timing.StaleWait.
func (c Images) ConfirmUpstreamLinks(ctx context.Context, image oci.Image, blobs []oci.Descriptor) {
	repo := image.Repository
	if !c.m.policy.HasImports(ctx, repo, false) || c.Source(ctx, repo, image.Digest) != repo {
		return
	}

	ctx, cancel := context.WithTimeoutCause(ctx, timing.StaleWait, errSlow)
	defer cancel()

	// Start the lookups together, because each may have to download its blob; see resolver.verify.
	var lookups errgroup.Group
	lookups.SetLimit(maxLinkChecks)
	for _, blob := range blobs {
		if ctx.Err() != nil {
			break
		}
		src := upstreamBackend{target{c.m, record.BlobKey(repo, blob.Digest)}}
		lookups.Go(func() error { return src.confirmRepoLink(ctx) })
	}
	_ = lookups.Wait()
}

// FetchForPeer fetches a blob that another node has requested, and blocks until it is stored. It fetches a private blob
// only if the farm has already cached its repository link. Otherwise an agent could use this node's credentials to read
// any private blob (P12).
func (c Images) FetchForPeer(ctx context.Context, repo oci.Repository, blob oci.Descriptor) error {
	if c.m.isStored(blob.Digest) {
		return nil
	}
	src := c.m.backendFor(ctx, record.BlobKey(repo, blob.Digest))
	if err := src.allowPeer(ctx); err != nil {
		return err
	}
	return c.fetchBytes(ctx, src, blob)
}

// fetchBytes downloads a blob from src and blocks until it is stored on this node.
func (c Images) fetchBytes(ctx context.Context, src backend, blob oci.Descriptor) error {
	if err := c.m.CheckBlocked(src.repository(), blob.Digest); err != nil {
		return err
	}
	want, err := src.wantBlob(ctx, blob.Size)
	if err != nil {
		return err
	}
	return c.m.download(ctx, want)
}

// WriteBlob writes a blob from repo to w, even if the blob is too large to cache. It returns an error if the blob's
// size does not match the descriptor.
func (c Images) WriteBlob(ctx context.Context, w io.Writer, repo oci.Repository, blob oci.Descriptor) error {
	b, err := c.openBlob(ctx, repo, blob)
	if err != nil {
		return err
	}
	defer func() { _ = b.Close() }()

	if b.Size() != blob.Size {
		return fmt.Errorf("%w: a blob is listed as %d bytes, but its actual size is %d",
			oci.ErrManifestInvalid, blob.Size, b.Size())
	}
	if blob.Size == 0 {
		return nil
	}

	return b.WriteRange(ctx, w, 0, blob.Size)
}

func (c Images) openBlob(ctx context.Context, repo oci.Repository, blob oci.Descriptor) (Blob, error) {
	if err := c.m.CheckBlocked(repo, blob.Digest); err != nil {
		return nil, err
	}

	src := c.m.backendFor(ctx, record.BlobKey(repo, blob.Digest))
	// Check that the blob belongs to repo, because a manifest could reference another repository's private layer.
	if err := src.confirmRepoLink(ctx); err != nil {
		return nil, explainDenial(repo, err)
	}

	want, err := src.wantBlob(ctx, blob.Size)
	if err != nil {
		return nil, err
	}
	return c.m.openWhole(ctx, want)
}

// Referrers returns the manifests in repo whose subject is d. It does not resolve imported images, so repo should be
// the result of Source.
func (c Images) Referrers(ctx context.Context, repo oci.Repository, d oci.Digest) (_ []oci.Descriptor, err error) {
	var e entry
	if c.m.cfg.IsHosted(repo) {
		e.Body, err = c.m.hosted.ReferrersIndex(ctx, repo, d, "")
	} else {
		e, err = c.m.names.lookUp(ctx, record.ReferrersKey(repo, d, ""), withCredentials)
	}
	if err != nil {
		return nil, err
	}

	index, err := oci.ParseManifest(oci.MediaTypeOCIIndex, e.Body)
	return index.Manifests, err
}

// Signature resolves the signature tag of the public or shared manifest d, and caches the result for use during an
// outage. It returns the zero digest if the upstream has no such tag.
func (c Images) Signature(ctx context.Context, repo oci.Repository, d oci.Digest) (oci.Digest, error) {
	tag := oci.SignatureTag(d)
	if oci.CheckTag(tag) != nil {
		return oci.Digest{}, nil
	}

	// All hosts that warm an image look for its signature, and a lookup of a missing tag may count as a pull.
	k := record.ManifestKey(repo, oci.Reference{Tag: tag}, nil)
	last, _ := c.m.names.latest(ctx, k, withoutCredentials)
	if last.Kind() == record.Missing && time.Since(last.At()) < timing.HintTTL {
		return oci.Digest{}, nil
	}

	e, err := c.m.names.lookUp(ctx, k, withoutCredentials)
	if isMissing(err) {
		return oci.Digest{}, nil
	}
	return e.Digest, err
}

// Known lists the images recorded on this node, possibly with duplicates. It uses only local state.
//
// It starts with the cached tags, newest first, even if their manifests are not on this node. It then lists the
// manifests on disk, once per repository. A tag is omitted if its digest may be platform-specific, because an operator
// might pin that digest for all hosts.
func (c Images) Known() []oci.Image {
	names := c.knownTags()
	for _, k := range c.m.cache.StoredKeys(record.ManifestRecord) {
		name := oci.Image{Repository: k.Repo, Digest: k.Ref.Digest}
		if c.hasManifest(name) {
			names = append(names, name)
		}
	}

	for _, d := range c.m.store.Manifests() {
		repos := c.m.store.RepoLinks(d)
		// For a replica of a hosted manifest, only the catalog knows the repository. Known uses only local state, so
		// list the manifest under a placeholder name.
		if info, _ := c.m.store.Stat(d); info.Hosted && len(repos) == 0 {
			repos = []oci.Repository{{Upstream: c.m.cfg.HostedPrefix, Path: "replica"}}
		}
		for _, repo := range repos {
			names = append(names, oci.Image{Repository: repo, Digest: d})
		}
	}

	return names
}

func (c Images) knownTags() []oci.Image {
	type resolvedTag struct {
		name oci.Image
		at   time.Time
	}

	var tags []resolvedTag
	for name, classes := range c.m.cache.AllTags {
		if e, ok := c.newest(name.Repository, classes, true); ok {
			tags = append(tags, resolvedTag{name.At(e.Digest), e.At()})
		}
	}
	slices.SortFunc(tags, func(a, b resolvedTag) int { return b.at.Compare(a.at) })

	names := make([]oci.Image, len(tags))
	for i, tag := range tags {
		names[i] = tag.name
	}
	return names
}

// isManifest reports whether d is a manifest on this node's disk. The store records a media type only for manifests.
func (c Images) isManifest(d oci.Digest) bool {
	info, err := c.m.store.Stat(d)
	return err == nil && info.MediaType != ""
}

// hasManifest reports whether this node has both the manifest of image and its repository link.
func (c Images) hasManifest(image oci.Image) bool {
	if !c.isManifest(image.Digest) {
		return false
	}
	e, _ := c.m.cache.Get(record.DigestKey(image.Repository, image.Digest))
	return e.HasContent()
}

// ForgetTags deletes this node's cached entries for image.Tag and for every tag in the repository that last resolved to
// image.Digest. The next request for these tags goes to the owning server or the upstream. If removedAt is not zero,
// it keeps the entries that are newer.
func (c Images) ForgetTags(image oci.Image, removedAt time.Time) {
	if image.Tag != "" {
		c.forgetTag(image.Repository, image.Tag, removedAt)
	}

	for name, classes := range c.m.cache.AllTags {
		if name.Repository != image.Repository {
			continue
		}
		for _, forAll := range []bool{true, false} {
			if e, ok := c.newest(name.Repository, classes, forAll); ok && e.Digest == image.Digest {
				c.forgetTag(name.Repository, name.Tag, removedAt)
			}
		}
	}
}

func (c Images) forgetTag(repo oci.Repository, tag string, removedAt time.Time) {
	for k, e := range c.m.cache.Classes(repo, tag) {
		if removedAt.IsZero() || !e.StampTime().After(removedAt) {
			c.m.cache.Remove(k)
		}
	}
}

// ExpireTag makes the next request resolve image.Tag again. It caches image.Digest, with the given timestamp, as a
// fallback in case the upstream is unavailable. It keeps newer entries and ignores hosted tags. The timestamp must come
// from a server's clock.
func (c Images) ExpireTag(image oci.Image, at time.Time) {
	if !c.m.cfg.IsHosted(image.Repository) {
		c.m.cache.NoteWarm(image, at)
	}
}

// NotePin records that image.Tag has been pinned to image.Digest. Once the pin has ended, LastKnown returns that
// digest, because hosts last pulled it. However, an outage resolves the tag to it only if the upstream did so too. The
// tag does not revert to the upstream's earlier digest either, because the pin may have rolled that version back.
func (c Images) NotePin(image oci.Image) {
	if !c.m.cfg.IsHosted(image.Repository) {
		c.m.cache.NotePin(image)
	}
}

// LinkedAt returns when the upstream last confirmed the link between repo and the blob or manifest d, according to this
// node's entries. It returns the zero time if there is no link.
func (c Images) LinkedAt(repo oci.Repository, d oci.Digest) (at time.Time) {
	for _, k := range []cacheKey{record.DigestKey(repo, d), record.BlobKey(repo, d)} {
		if e, _ := c.m.cache.Get(k); e.HasContent() && e.SuppliedAt().After(at) {
			at = e.SuppliedAt()
		}
	}
	return at
}

// LinkedSince reports whether the upstream has supplied the image's manifest after the given time, according to the
// newest link on this node or any server. isOpen reports whether that link is also public or shared.
func (c Images) LinkedSince(ctx context.Context, image oci.Image, since time.Time) (isLinked, isOpen bool) {
	e, ok := c.m.names.latest(ctx, record.DigestKey(image.Repository, image.Digest), withCredentials)
	isLinked = ok && e.SuppliedAt().After(since)
	return isLinked, isLinked && c.m.upstreams.isOpen(image.Repository, e)
}

// RemoveRepoLink removes the link between repo and the blob or manifest d. It also clears the repository's list of
// recently served manifests.
func (c Images) RemoveRepoLink(repo oci.Repository, d oci.Digest) {
	c.m.repoLinks.Remove(repo, d)
	c.m.cache.Remove(record.DigestKey(repo, d))
	c.m.served.recent.Remove(repo)
}

// RetainRepoLink keeps the link between repo and the blob or manifest d while one of the images that use d is removed.
// If makePrivate is true, this node treats d as private until the upstream serves it anonymously again. If this node is
// a server, it immediately checks in the background whether d is still public, because other images may need d during a
// later outage.
func (c Images) RetainRepoLink(ctx context.Context, repo oci.Repository, d oci.Digest, makePrivate bool) {
	if c.m.cfg.IsHosted(repo) {
		return
	}

	for _, k := range []cacheKey{record.DigestKey(repo, d), record.BlobKey(repo, d)} {
		// Check even a private or removed link, which may be a copy from a server that ran the command first.
		if c.m.cache.KeepLink(k, makePrivate) && c.m.cfg.Server {
			_, _ = c.m.requests.join(ctx, "check "+k.String(), func(ctx context.Context) (any, error) {
				return c.m.names.resolve(ctx, k, withoutCredentials)
			})
		}
	}
}

// RestorePublicAccess looks up, without credentials, each of an image's manifests and blobs that this node has marked
// as private. Lookups with credentials accept such a mark, so anonymous clients could otherwise not read the part
// during an outage. It does nothing unless the image itself is public or shared, and stops if the upstream is
// unavailable or slow.
func (c Images) RestorePublicAccess(ctx context.Context, image oci.Image, parts iter.Seq[oci.Digest]) {
	repo := image.Repository
	if !c.m.upstreams.wasOpen(record.DigestKey(repo, image.Digest)) {
		return
	}

	for d := range parts {
		for _, k := range []cacheKey{record.DigestKey(repo, d), record.BlobKey(repo, d)} {
			if e, _ := c.m.cache.Get(k); !e.IsPrivate() || c.m.upstreams.isOpen(repo, e) {
				continue
			}

			waiting, cancel := context.WithTimeoutCause(ctx, timing.StaleWait, errSlow)
			_, err := c.m.names.lookUp(waiting, k, withoutCredentials)
			cancel()
			if isOutage(err) {
				return
			}
		}
	}
}

// Remove deletes the cached blob or manifest d from this node, along with its link to repo. It does not delete replicas
// of hosted blobs.
func (c Images) Remove(repo oci.Repository, d oci.Digest) error {
	c.RemoveRepoLink(repo, d)
	err := c.m.store.DeleteCached(d)
	if !c.m.isStored(d) {
		c.m.swarms.Deleted(d)
	}
	return err
}
