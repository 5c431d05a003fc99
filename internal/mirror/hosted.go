package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/search"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// Hosted provides metadata for the farm's hosted repositories. This package serves their content in the same way as
// upstream content. *hosted.Registry implements Hosted and documents its errors.
type Hosted interface {
	ResolveTag(ctx context.Context, repo oci.Repository, tag string) (d oci.Digest, stale bool, err error)
	ResolveManifest(ctx context.Context, repo oci.Repository, d oci.Digest) (mediaType string, err error)
	ResolveBlob(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, err error)
	StatBlob(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, err error)
	Holds(ctx context.Context, d oci.Digest) (bool, error)
	ConfirmLoss(ctx context.Context, d oci.Digest) bool
	CheckImage(ctx context.Context, repo oci.Repository, d oci.Digest) error
	ReferrersIndex(ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string) ([]byte, error)
	LastKnownReferrersIndex(ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string) ([]byte, error)
	Tags(ctx context.Context, repo oci.Repository, n int, last string) (tags []string, more bool, err error)
}

// A hostedBackend serves content from a hosted repository. It does not check permissions, because the Registry API has
// already authorized the client against the farm's users.
type hostedBackend struct{ target }

// allow always fails, because only the farm's access policy can grant access to a hosted repository.
func (hostedBackend) allow(context.Context, auth.Caller) error { return oci.ErrNameUnknown }

// manifest returns oci.ErrNotFound for a HEAD request if the manifest is lost, because clients send that request before
// a push and give up on status 503. The loss must be certain, or a pipeline could overwrite a release that it believes
// does not exist.
//
// A client that would skip its push also gets an error if a layer is missing, or if the manifest survives only in a
// cache. Container engines do not, because they may already have the layer.
func (s hostedBackend) manifest(ctx context.Context, headOnly bool) (Manifest, error) {
	out, err := s.readManifest(ctx)
	if err == nil && !headOnly {
		s.m.served.record(s.Repo, out, false)
	}

	_, isImport := oci.ImportedAt(s.Repo.Path)
	isResolved := !out.Digest.IsZero() && !out.Stale
	switch mayPrecedePush := headOnly && !isImport && isResolved; {
	case !mayPrecedePush:
	case err == nil && auth.CallerOf(ctx).SkipsKnownImages:
		err = s.m.hosted.CheckImage(ctx, s.Repo, out.Digest)
	case err != nil && s.m.hosted.ConfirmLoss(ctx, out.Digest):
		err = fmt.Errorf("manifest %s is lost: %w", out.Digest, oci.ErrNotFound)
	}
	if err != nil {
		return Manifest{}, err
	}
	return out, nil
}

// readManifest resolves and fetches the manifest. If only the fetch fails, the result still has its digest. The error
// for a lost manifest is not oci.ErrNotFound, which would make a backup skip the image.
func (s hostedBackend) readManifest(ctx context.Context) (out Manifest, err error) {
	m := s.m
	out.Digest = s.Ref.Digest
	if s.Ref.Tag != "" {
		out.Digest, out.Stale, err = m.hosted.ResolveTag(ctx, s.Repo, s.Ref.Tag)
	} else {
		out.MediaType, err = m.hosted.ResolveManifest(ctx, s.Repo, s.Ref.Digest)
	}
	if err != nil {
		return Manifest{}, err
	}

	mediaType, raw, err := m.store.Manifest(out.Digest)
	if err != nil {
		reply, err := m.fetchHostedManifest(ctx, record.DigestKey(s.Repo, out.Digest))
		if err != nil {
			return out, err
		}
		mediaType = reply.MediaType
		raw = reply.Body
	}

	out.MediaType = cmp.Or(out.MediaType, mediaType)
	out.Raw = raw
	out.Size = int64(len(raw))

	m.repoLinks.Add(s.Repo, out.Digest, out.Size)
	return out, nil
}

// fetchHostedManifest fetches and stores a hosted manifest. It queries the server that owns the digest, and falls back
// to any node that has the manifest. Concurrent callers share one request.
func (m *Mirror) fetchHostedManifest(ctx context.Context, k cacheKey) (tracker.Response, error) {
	return share(ctx, m.requests, "hosted "+k.String(), func(ctx context.Context) (tracker.Response, error) {
		if err := m.ring.await(ctx); err != nil {
			return tracker.Response{}, err
		}

		searched := false
		queryLocal := func(ctx context.Context, _ search.Attempt) (tracker.Response, error) {
			searched = true
			return m.findHostedManifest(ctx, k)
		}

		reply, err := m.owners.QueryOwner(ctx, k.Ref.Digest.String(), k.Query(), queryLocal)
		if isOutage(err) && !searched { // QueryOwner may skip queryLocal if upstream fallback is disabled
			reply, err = queryLocal(ctx, search.Attempt{})
		}

		if err == nil {
			m.names.storeManifest(k.Repo, reply.Digest, reply.MediaType, reply.Body)
		}
		return reply, err
	})
}

// findHostedManifest returns a hosted manifest from this node's disk or from any other node. The requesting node has
// already checked its client's permission.
func (m *Mirror) findHostedManifest(ctx context.Context, k cacheKey) (tracker.Response, error) {
	d := k.Ref.Digest
	if k.Kind != tracker.GetManifest {
		return tracker.Response{}, fmt.Errorf(
			"%w: hosted repositories accept only manifest queries, but this query has type %d",
			oci.ErrUnsupported, k.Kind)
	}

	if mediaType, raw, err := m.store.Manifest(d); err == nil {
		return tracker.Response{Digest: d, MediaType: mediaType, Size: int64(len(raw)), Body: raw}, nil
	}

	raw, ok := m.owners.FetchManifest(ctx, d, true)
	if !ok {
		return tracker.Response{}, oci.FarmError("no reachable node has the manifest " + d.String())
	}

	// Prefer the media type from the catalog, because a manifest without a mediaType field does not identify its own
	// type.
	pushedAs, _ := m.hosted.ResolveManifest(ctx, k.Repo, d)
	return tracker.Response{
		Digest:    d,
		MediaType: cmp.Or(pushedAs, oci.DetectManifestType(raw)),
		Size:      int64(len(raw)),
		Body:      raw,
	}, nil
}

func (s hostedBackend) blob(ctx context.Context, ranged bool) (Blob, error) {
	want, err := s.wantBlob(ctx, 0)
	if err != nil {
		return nil, err
	}

	if !ranged {
		return s.m.openWhole(ctx, want)
	}
	if b, err := s.m.openStored(s.Repo, s.Ref.Digest); !errors.Is(err, errNotStored) {
		return b, err
	}
	return s.m.newRangeBlob(want), nil
}

func (s hostedBackend) statBlob(ctx context.Context) (int64, error) {
	return s.m.hosted.StatBlob(ctx, s.Repo, s.Ref.Digest)
}

func (s hostedBackend) referrers(ctx context.Context) (Page, error) {
	raw, err := s.m.hosted.ReferrersIndex(ctx, s.Repo, s.Ref.Digest, s.Last)
	return Page{Raw: raw, Filtered: true}, err
}

// The remaining methods implement imageBackend.

func (hostedBackend) isPublic(context.Context) bool         { return false }
func (hostedBackend) allowFarm(context.Context) error       { return nil }
func (hostedBackend) allowPeer(context.Context) error       { return nil }
func (hostedBackend) confirmRepoLink(context.Context) error { return nil } // wantBlob performs this check

func (s hostedBackend) currentDigest(ctx context.Context) (oci.Digest, error) {
	d, _, err := s.m.hosted.ResolveTag(ctx, s.Repo, s.Ref.Tag)
	return d, err
}

func (s hostedBackend) blobSize(ctx context.Context) (int64, error) {
	return s.m.hosted.ResolveBlob(ctx, s.Repo, s.Ref.Digest)
}

// wantBlob gets the blob's size from the catalog. It does not trust the manifest, because an incorrect size could
// disrupt downloads of the same blob from other repositories.
func (s hostedBackend) wantBlob(ctx context.Context, _ int64) (transfer.BlobRequest, error) {
	size, err := s.blobSize(ctx)
	return s.want(size), err
}
