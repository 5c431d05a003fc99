package mirror

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer"
)

// An upstreamBackend serves content from an external registry. All client reads go through accessControl.decide.
type upstreamBackend struct{ target }

// allow authorizes the caller. It saves the resulting cache entry in the request context for the subsequent read.
func (s upstreamBackend) allow(ctx context.Context, caller auth.Caller) error {
	e, err := s.m.access.authorize(ctx, caller, s.cacheKey)
	if err != nil {
		s.m.reportFailure(ctx, s.Repo, s.Ref.Digest, err)
		return err
	}
	request := requestOf(ctx)
	request.allowed = s.cacheKey
	request.entry = e
	return nil
}

func (s upstreamBackend) manifest(ctx context.Context, headOnly bool) (Manifest, error) {
	e, err := s.m.access.authorized(ctx, s.cacheKey)
	if err != nil {
		return Manifest{}, err
	}

	byTag := s.Ref.Tag != ""
	out := Manifest{MediaType: e.MediaType, Digest: e.Digest, Size: e.Size, Stale: byTag && e.IsStale()}
	if headOnly && e.MediaType != "" {
		s.m.access.markListed(ctx, s.cacheKey, e)
		return out, nil
	}

	open := s.m.upstreams.isOpen(s.Repo, e)
	isStale := e.IsStale()
	if byTag {
		if e, err = s.manifestOfTag(ctx, e); err != nil {
			return Manifest{}, err
		}
	}

	s.m.access.markListed(ctx, s.cacheKey, e)
	out.MediaType = e.MediaType
	out.Raw = e.Body
	out.Size = int64(len(e.Body))
	if !headOnly {
		s.m.served.record(s.Repo, out, open)
		s.m.upstreams.listings.record(s.Repo, e)
	}
	if !headOnly && !isStale {
		// A permission, even an expired one, indicates that the repository has become private since e was cached.
		isStillOpen := open && !s.m.access.hasPermission(auth.CallerOf(ctx), s.Repo)
		s.m.reports.start(ctx, record.DigestKey(s.Repo, out.Digest), isStillOpen)
	}
	return out, nil
}

// manifestOfTag returns the manifest that a tag's entry points to. A client that may read the tag may also read that
// manifest.
func (s upstreamBackend) manifestOfTag(ctx context.Context, tag entry) (entry, error) {
	k := record.DigestKey(s.Repo, tag.Digest)
	if e, ok := s.m.names.withStoredBody(k, tag); ok && e.MediaType != "" {
		return e, nil
	}
	if !s.m.upstreams.isOpen(s.Repo, tag) {
		return s.m.names.lookUp(ctx, k, withCredentials)
	}

	e, err := s.m.names.lookUp(ctx, k, withoutCredentials)
	if caller := auth.CallerOf(ctx); isRateLimited(err) && hasUpstreamCredentials(caller) {
		return s.m.access.authorize(ctx, caller, k)
	}
	return e, err
}

// blob pads a rejection once, after all steps. The steps depend on where the blob is cached, so padding each of them
// would still reveal that information.
func (s upstreamBackend) blob(ctx context.Context, ranged bool) (Blob, error) {
	start := time.Now()
	b, err := s.openBlob(ctx, ranged)
	padRejection(ctx, start, err)
	return b, err
}

// checkLink is like accessControl.authorized, but does not delay a rejection.
func (s upstreamBackend) checkLink(ctx context.Context) (entry, error) {
	if request := requestOf(ctx); request.allowed == s.cacheKey {
		return request.entry, nil
	}
	return s.m.access.authorizeUnpadded(ctx, auth.CallerOf(ctx), s.cacheKey)
}

func (s upstreamBackend) openBlob(ctx context.Context, ranged bool) (Blob, error) {
	m := s.m
	repo := s.Repo
	d := s.Ref.Digest
	want := s.want(m.served.sizeOf(repo, d))
	want.Anonymous = m.access.isAnonymous(ctx, repo)
	want.LikelyPrivate = m.served.isLikelyPrivate(repo, d)

	if !ranged && m.served.isListedInOpenManifest(repo, d) && !m.isStored(d) {
		b, err := s.openBeforeCheck(ctx, want)
		if err == nil {
			return s.checkOpened(ctx, b)
		}
		// If the layer requires the client's credentials, continue to the access check below, which supplies them.
		if !needsCredentials(ctx, err) {
			return nil, err
		}
	}

	repoLink, err := s.checkLink(ctx)
	if err != nil {
		return nil, err
	}

	want.Anonymous = m.upstreams.isOpen(repo, repoLink) && m.access.isAnonymous(ctx, repo)
	if !ranged {
		return s.openChecked(ctx, want)
	}

	if b, err := m.openStored(repo, d); !errors.Is(err, errNotStored) {
		return b, err
	}
	if want.Size, err = s.checkSize(ctx, repoLink.Size); err != nil {
		return nil, err
	}
	return m.newRangeBlob(want), nil
}

// openChecked opens a blob for an authorized client. If an anonymous download is rejected, it retries with the client's
// credentials. This is necessary if a public blob was evicted and has since become private.
func (s upstreamBackend) openChecked(ctx context.Context, want transfer.BlobRequest) (Blob, error) {
	b, err := s.m.openWhole(ctx, want)
	if !want.Anonymous || !needsCredentials(ctx, err) {
		return b, err
	}
	if _, err := s.m.access.logIn(ctx, auth.CallerOf(ctx), s.cacheKey, err); err != nil {
		return nil, err
	}
	want.Anonymous = false
	return s.m.openWhole(ctx, want)
}

// needsCredentials reports whether a request that failed with err should be retried with client credentials. If the
// client sent none, a true result means that it should be challenged.
func needsCredentials(ctx context.Context, err error) bool {
	if hasUpstreamCredentials(auth.CallerOf(ctx)) {
		return credentialMayHelp(err)
	}
	return errors.Is(err, oci.ErrUnauthorized)
}

// openBeforeCheck opens a layer of a public or shared manifest, and defers the access check until the first piece
// arrives. The check needs the repository link. If a server owns the blob, it caches the link while downloading, which
// saves an upstream request. If an agent owns the blob, the link is looked up in parallel with the download. The
// caller must pass the blob to checkOpened.
func (s upstreamBackend) openBeforeCheck(ctx context.Context, want transfer.BlobRequest) (Blob, error) {
	s.m.names.startLinkCheck(ctx, s.cacheKey)
	return s.m.openStreaming(ctx, want)
}

// checkOpened returns a blob from openBeforeCheck if the client may read it, and closes it otherwise. The check is
// required because a manifest can reference any digest.
func (s upstreamBackend) checkOpened(ctx context.Context, b Blob) (Blob, error) {
	if _, err := s.checkLink(ctx); err != nil {
		_ = b.Close()
		return nil, err
	}
	return b, nil
}

func (s upstreamBackend) statBlob(ctx context.Context) (int64, error) {
	repoLink, err := s.m.access.authorized(ctx, s.cacheKey)
	if err != nil {
		return 0, err
	}
	return s.checkSize(ctx, repoLink.Size)
}

// checkSize returns a blob's size in bytes. announced is the size that the upstream reported, or -1. If the upstream
// and the manifest disagree, or neither gives a size, checkSize downloads the blob to measure it.
func (s upstreamBackend) checkSize(ctx context.Context, announced int64) (int64, error) {
	if info, err := s.m.store.Stat(s.Ref.Digest); err == nil {
		return info.Size, nil
	}

	inManifest := s.m.served.sizeOf(s.Repo, s.Ref.Digest)
	switch {
	case inManifest == announced:
		return announced, nil
	case inManifest == 0 && announced >= 0:
		return announced, nil
	case inManifest > 0 && announced < 0:
		return inManifest, nil
	}

	want := s.want(inManifest)
	want.Anonymous = s.m.access.isAnonymous(ctx, s.Repo)
	h, err := s.m.joinSwarm(ctx, want)
	if err != nil {
		return 0, err
	}
	defer func() { _ = h.Close() }()

	if err := h.Done(ctx); err != nil {
		return 0, err
	}
	return h.Size(ctx)
}

func (s upstreamBackend) referrers(ctx context.Context) (Page, error) {
	waiting, cancel := context.WithTimeoutCause(ctx, timing.ReferrersWait, errSlow)
	defer cancel()

	page, err := s.m.list(waiting, s.cacheKey)
	if !isOutage(err) && !errors.Is(err, oci.ErrInconclusive) {
		return page, err
	}
	if auth.CallerOf(ctx).CopiesReferrers {
		if !isOutage(err) { // after a 404, the client would look for a referrers tag, and find none
			err = fmt.Errorf("%w: %v", oci.ErrUnavailable, err) //nolint:errorlint // the cause must have no effect
		}
		return Page{}, err
	}

	// Before returning an empty list, check that the client may read the subject manifest (P6).
	if _, err := s.m.access.authorized(ctx, record.DigestKey(s.Repo, s.Ref.Digest)); err != nil {
		return Page{}, err
	}
	return s.m.noReferrers(), nil
}

// The remaining methods implement imageBackend.

func (s upstreamBackend) isPublic(ctx context.Context) bool {
	if _, err := s.m.upstreams.client(s.Repo); err != nil {
		return false
	}
	_, err := s.m.names.lookUp(ctx, s.cacheKey, withoutCredentials)
	return err == nil
}

func (s upstreamBackend) currentDigest(ctx context.Context) (oci.Digest, error) {
	d, _, err := s.poll(ctx)
	return d, err
}

// poll resolves the tag at the upstream. isRecorded is the result of resolver.recordPoll.
func (s upstreamBackend) poll(ctx context.Context) (_ oci.Digest, isRecorded bool, _ error) {
	client, err := s.m.upstreams.client(s.Repo)
	if err != nil {
		return oci.Digest{}, false, err
	}

	d, _, anonymousErr := client.As(upstream.Anonymous()).Resolve(ctx, s.Repo.Path, s.Ref.Tag, oci.ManifestTypes())
	err = anonymousErr
	isOpen := err == nil
	if err != nil && client.HasCredentials(s.Repo.Path) {
		d, _, err = client.As(upstream.Farm()).Resolve(ctx, s.Repo.Path, s.Ref.Tag, oci.ManifestTypes())
		isOpen = err == nil && s.m.upstreams.isShared(s.Repo)
	}

	isRecorded = s.m.names.recordPoll(ctx, s.cacheKey, d, anonymousErr, err)
	if isOpen {
		s.m.names.recheckDenials(ctx, s.cacheKey, d)
	}
	return d.Digest, isRecorded, explainDenial(s.Repo, upstream.TrimRequest(err))
}

func (s upstreamBackend) allowFarm(ctx context.Context) error {
	client, err := s.m.upstreams.client(s.Repo)
	if err != nil {
		return err
	}

	_, err = s.m.names.lookUp(ctx, s.cacheKey, withoutCredentials)
	if err != nil && s.m.names.isReinstatedPrivate(ctx, s.cacheKey) {
		return nil
	}

	mayBePrivate := credentialMayHelp(err) || isOutage(err)
	if !mayBePrivate || !client.HasCredentials(s.Repo.Path) {
		return explainDenial(s.Repo, err)
	}

	// Check the farm's credentials, but tolerate an outage, because the image may still be cached in the farm.
	_, err = probe(ctx, client.As(upstream.Farm()), s.cacheKey)
	isKept := isMissing(err) && s.m.names.isKept(s.cacheKey)
	if err != nil && !isOutage(err) && !isKept {
		return explainDenial(s.Repo, err)
	}

	s.m.upstreams.credentials.warmed.Set(s.Repo, struct{}{})
	return nil
}

func (s upstreamBackend) allowPeer(ctx context.Context) error {
	_, err := s.m.names.lookUp(ctx, s.cacheKey, withoutCredentials)
	if err != nil && !s.m.names.wasConfirmed(ctx, s.cacheKey) {
		return err
	}
	return nil
}

// lookUpForFarm looks up the backend's repository link, with credentials if necessary. It first tries without them if
// the link was public, or is unknown and belongs to a public manifest. If the repository has become private,
// credentials would make that link private while the image's other parts stay public, and an anonymous pull would fail
// halfway.
func (s upstreamBackend) lookUpForFarm(ctx context.Context) (entry, error) {
	_, isKnown := s.m.cache.Get(s.cacheKey)
	isListed := !isKnown && !s.m.upstreams.listings.listedIn(s.cacheKey).IsZero()
	if s.m.upstreams.wasPublic(s.cacheKey) || isListed {
		if e, err := s.m.names.lookUp(ctx, s.cacheKey, withoutCredentials); err == nil {
			return e, nil
		}
	}
	return s.m.names.lookUp(ctx, s.cacheKey, withCredentials)
}

func (s upstreamBackend) readManifest(ctx context.Context) (Manifest, error) {
	e, err := s.lookUpForFarm(ctx)
	if err == nil {
		s.m.upstreams.listings.record(s.Repo, e)
	}
	return Manifest{MediaType: e.MediaType, Raw: e.Body}, err
}

func (s upstreamBackend) blobSize(ctx context.Context) (int64, error) {
	if info, err := s.m.store.Stat(s.Ref.Digest); err == nil {
		return info.Size, nil
	}
	repoLink, err := s.lookUpForFarm(ctx)
	return repoLink.Size, err
}

func (s upstreamBackend) confirmRepoLink(ctx context.Context) error {
	_, err := s.lookUpForFarm(ctx)
	return err
}

func (s upstreamBackend) wantBlob(_ context.Context, inManifest int64) (transfer.BlobRequest, error) {
	return s.want(inManifest), nil
}

// explainDenial converts an upstream 401 or 403 into an oci.ErrDenied with advice for the operator. Other errors are
// returned unchanged.
func explainDenial(repo oci.Repository, err error) error {
	if !oci.IsDenial(err) {
		return err
	}
	return fmt.Errorf("%w: %s is private or does not exist, and no entry in upstreams.%s.credentials grants access",
		oci.ErrDenied, repo, repo.Upstream)
}
