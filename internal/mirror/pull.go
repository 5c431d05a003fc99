package mirror

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A Manifest is a manifest as it is served to a client.
type Manifest struct {
	MediaType string
	Digest    oci.Digest
	Size      int64  // bytes
	Raw       []byte // original bytes; may be nil if only the size was requested
	Stale     bool   // Digest is the last known value; the upstream or catalog did not respond
}

// Allow returns nil if the client may read r.Target. Otherwise it returns the upstream's rejection: oci.ErrDenied,
// oci.ErrNotFound, or an *auth.UnauthorizedError that contains the upstream's challenge.
//
// The subsequent read uses the same cache entry that Allow checked. For lists, and for layers of public or shared
// manifests, the check is deferred until the read, which returns the same errors.
func (m *Mirror) Allow(ctx context.Context, r auth.Request) error {
	repo, target := r.Repository, r.Target
	if _, err := m.upstreams.client(repo); err != nil {
		return err
	}

	// Check for a blocked digest first, so that the client sees the reason even if the upstream has deleted the image.
	if err := m.CheckBlocked(repo, cmp.Or(target.Manifest.Digest, target.Blob)); err != nil {
		return err
	}

	if !m.ring.isOpen() { // pin and import lookups wait for this node to join
		defer extendTimeout(ctx, timing.JoinWait)()
	}

	switch {
	case target.Manifest != (oci.Reference{}):
		ref := m.followPin(ctx, repo, target.Manifest)
		return m.backendFor(ctx, record.ManifestKey(repo, ref, target.Accept)).allow(ctx, r.Caller)
	case target.Blob.IsZero(), m.served.isListedInOpenManifest(repo, target.Blob):
		return nil
	}
	return m.backendFor(ctx, record.BlobKey(repo, target.Blob)).allow(ctx, r.Caller)
}

// KnownPublic reports whether this host's clients have pulled only public content from repo since the node started. It
// returns false if they have pulled nothing. Use it to decide whether to display the repository's name, not to grant
// access.
func (m *Mirror) KnownPublic(repo oci.Repository) bool {
	public, _ := m.access.onlyPublic.Get(repo)
	return public
}

// Manifest returns the manifest identified by ref in repo, on behalf of the caller in ctx. accept lists the media types
// that the client accepts, and is used only for tags. If headOnly is true, Raw may be nil. Otherwise, Manifest also
// records the image's layers for prefetching.
func (m *Mirror) Manifest(
	ctx context.Context, repo oci.Repository, ref oci.Reference, accept []string, headOnly bool,
) (Manifest, error) {
	if ref.Tag == "" { // for tags, followPin waits for the policy
		m.policy.AwaitPlan(ctx)
	}

	pinned := m.followPin(ctx, repo, ref)
	src := m.backendFor(ctx, record.ManifestKey(repo, pinned, accept))
	out, err := src.manifest(ctx, headOnly)
	m.reportFailure(ctx, src.repository(), pinned.Digest, err)

	if blocked := m.CheckBlocked(repo, cmp.Or(ref.Digest, out.Digest)); blocked != nil {
		return Manifest{}, blocked
	}
	if err == nil {
		m.skipped.recordManifest(ctx, src.repository(), out.Digest)
	}
	return out, err
}

// Blob opens a blob in repo for the caller in ctx. The data is read from disk or streamed from other nodes and the
// upstream. If ranged is true, fetching is deferred until Ready or WriteRange is called. Otherwise, Blob waits for the
// first piece and starts prefetching the image's next layers. ctx applies only to this call. The caller must close the
// Blob.
func (m *Mirror) Blob(ctx context.Context, repo oci.Repository, d oci.Digest, ranged bool) (Blob, error) {
	if err := m.CheckBlocked(repo, d); err != nil {
		return nil, err
	}

	start := time.Now()
	src := m.backendFor(ctx, record.BlobKey(repo, d))
	layer := transfer.BlobRequest{Repository: src.repository(), Digest: d, Anonymous: m.access.isAnonymous(ctx, repo)}
	if !ranged {
		m.prefetch.onRequest(ctx, layer)
	}

	endResponse := m.prefetch.beginResponse(layer.Repository)
	b, err := src.blob(ctx, ranged)
	if err != nil {
		endResponse(true)
		if isOutage(err) {
			m.names.failing.Add(layer.Repository.Upstream)
		}
		m.reportFailure(ctx, src.repository(), d, err)
		return nil, err
	}

	m.skipped.recordBlob(ctx, src.repository(), d)
	if !ranged {
		layer.Anonymous = m.access.isAnonymous(ctx, repo) // opening the blob may have verified the client's credentials
		m.prefetch.onFirstPiece(ctx, layer, time.Since(start))
	}

	return &watchedBlob{Blob: b, end: endResponse}, nil
}

// BlobLocation returns the URL to which the upstream redirects requests for the blob d, so that the client can follow a
// redirect that this node has rejected. cause is the error from the failed download. BlobLocation never uses the farm's
// credentials, so the upstream checks the client's own access.
func (m *Mirror) BlobLocation(
	ctx context.Context, method string, repo oci.Repository, d oci.Digest, cause error,
) (string, error) {
	client, err := m.upstreams.client(repo)
	if err := cmp.Or(err, m.CheckBlocked(repo, d)); err != nil {
		return "", err
	}

	location, err := client.As(upstream.Anonymous()).Location(ctx, method, repo.Path, d)
	if errors.Is(cause, oci.ErrUntrustedStorage) { // a client that skips TLS checks could leak a private signed URL
		return location, err
	}

	if caller := auth.CallerOf(ctx); credentialMayHelp(err) && hasUpstreamCredentials(caller) && !caller.Granted {
		creds := upstream.ClientIdentity(upstream.Secret(caller.Authorization))
		return client.As(creds).Location(ctx, method, repo.Path, d)
	}
	return location, err
}

func (m *Mirror) isStored(d oci.Digest) bool {
	_, err := m.store.Stat(d)
	return err == nil
}

// errNotStored indicates that a blob is missing, incomplete or unreadable on this node.
var errNotStored = errors.New("blob is not on this node")

// openStored opens a blob on this node's disk, or returns errNotStored.
func (m *Mirror) openStored(repo oci.Repository, d oci.Digest) (Blob, error) {
	blob, err := m.store.Open(d)
	if err != nil {
		if !errors.Is(err, oci.ErrNotFound) {
			m.log.Warn("cannot read a stored blob; downloading it again", slog.String("digest", d.String()),
				slog.Any("error", err))
		}
		return nil, errNotStored
	}

	reader, err := blob.NewReader()
	if err != nil {
		_ = blob.Close()
		return nil, err
	}
	return &storedBlob{m: m, blob: blob, reader: reader, repo: repo}, nil
}

// openWhole opens a blob from this node's disk or, if it is not there, from its swarm.
func (m *Mirror) openWhole(ctx context.Context, want transfer.BlobRequest) (Blob, error) {
	b, err := m.openStored(want.Repository, want.Digest)
	if errors.Is(err, errNotStored) {
		return m.openStreaming(ctx, want)
	}
	return b, err
}

// download blocks until a blob is stored on this node's disk. It has a lower priority than client pulls.
func (m *Mirror) download(ctx context.Context, want transfer.BlobRequest) error {
	if m.isStored(want.Digest) {
		return nil
	}

	want.Prefetch = true
	h, err := m.joinSwarm(ctx, want)
	if err != nil {
		return err
	}
	defer func() { _ = h.Close() }()

	return h.Stored(ctx)
}

// openStreaming starts or joins the download of a blob. It waits for the first piece, so that an incorrect piece list
// can be replaced before the response starts. The wait is limited, so that the client does not time out before
// receiving the headers.
func (m *Mirror) openStreaming(ctx context.Context, want transfer.BlobRequest) (Blob, error) {
	h, err := m.joinSwarm(ctx, want)
	if err != nil {
		return nil, err
	}

	b := &streamingBlob{m: m, handle: h, repo: want.Repository, digest: want.Digest}
	if b.size, err = awaitSize(ctx, h); err != nil {
		_ = h.Close()
		return nil, err
	}

	m.prefetch.recordReceived(want.Digest)
	return b, nil
}

// awaitSize waits up to timing.FirstPieceWait for the first piece, and then returns the blob's size.
func awaitSize(ctx context.Context, h *transfer.Handle) (int64, error) {
	waiting, cancel := context.WithTimeout(ctx, timing.FirstPieceWait)
	defer cancel()
	if err := h.Ready(waiting, 0); err != nil && waiting.Err() == nil {
		return 0, err
	}

	size, err := h.Size(ctx)
	if err == nil && size == 0 { // an empty response cannot be aborted later, so verify the digest now
		err = h.Done(ctx)
		if err == nil {
			return h.Size(ctx)
		}
	}
	return size, err
}

// joinSwarm waits until this node has joined the ring, and then starts or joins the download of a blob. The caller must
// close the handle.
func (m *Mirror) joinSwarm(ctx context.Context, want transfer.BlobRequest) (*transfer.Handle, error) {
	if err := m.ring.await(ctx); err != nil {
		return nil, err
	}
	return m.swarms.Get(want)
}

// StatBlob returns a blob's size in bytes for the caller in ctx. In rare cases it must fetch the blob; see checkSize.
func (m *Mirror) StatBlob(ctx context.Context, repo oci.Repository, d oci.Digest) (int64, error) {
	if err := m.CheckBlocked(repo, d); err != nil {
		return 0, err
	}
	return m.backendFor(ctx, record.BlobKey(repo, d)).statBlob(ctx)
}

// A Page is a page of tags, or the index of all referrers, as returned by the upstream.
type Page struct {
	Raw        []byte
	LinkHeader string // the upstream's Link header to the next page; "" on the last page
	Filtered   bool   // referrers are filtered by artifact type
	Stale      bool   // the last known page, because the upstream did not respond
}

// Tags returns up to n tags of repo for the caller in ctx, starting after last, in the upstream's order. If n is 0, the
// upstream chooses the page size.
func (m *Mirror) Tags(ctx context.Context, repo oci.Repository, n int, last string) (Page, error) {
	k := cacheKey{Kind: tracker.ListTags, Repo: repo, N: n, Last: last}
	if m.policy.HasImports(ctx, repo, false) {
		return m.tagsWithImports(ctx, k)
	}
	return m.list(ctx, k)
}

// Referrers returns an index of the manifests in repo whose subject is d, for the caller in ctx. A non-empty
// artifactType filters the result if the upstream supports filtering. During an outage, Referrers returns an empty,
// stale list if the farm has none cached, unless the caller copies referrers.
func (m *Mirror) Referrers(ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string) (Page, error) {
	return m.backendFor(ctx, record.ReferrersKey(repo, d, artifactType)).referrers(ctx)
}

// noReferrers returns an empty referrers list for use when the real list is unavailable, because Docker 29 fails the
// pull on an error. The result is never cached.
func (m *Mirror) noReferrers() Page {
	m.metrics.staleResponses.Inc()
	const index = `{"schemaVersion":2,"mediaType":"` + oci.MediaTypeOCIIndex + `","manifests":[]}`
	return Page{Raw: []byte(index), Stale: true}
}

func (m *Mirror) list(ctx context.Context, k cacheKey) (Page, error) {
	e, err := m.access.authorized(ctx, k)
	if err == nil {
		m.access.markListed(ctx, k, e)
	}
	return Page{Raw: e.Body, LinkHeader: e.NextPage, Filtered: e.Filtered, Stale: e.IsStale()}, err
}
