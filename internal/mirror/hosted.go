package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// Hosted knows what the farm's own repositories contain; *hosted.Registry implements it and documents its errors. The bytes
// are served by this package, like those of an upstream.
type Hosted interface {
	ResolveTag(ctx context.Context, repo oci.Repository, tag string) (d oci.Digest, stale bool, err error)
	ResolveManifest(ctx context.Context, repo oci.Repository, d oci.Digest) (mediaType string, err error)
	ResolveBlob(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, err error)
	StatBlob(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, err error)
}

// hosts reports whether repo belongs to the farm itself.
func (m *Mirror) hosts(repo oci.Repository) bool {
	return m.cfg.HostedPrefix != "" && repo.Upstream == m.cfg.HostedPrefix
}

// hostedManifest returns a manifest of a hosted repository. It stores a manifest from another node on this node's disk.
// headOnly means that the client does not want the content, so no blobs are prefetched later. It fails with the catalog's
// error, such as oci.ErrNotFound, and with oci.ErrUnavailable when no reachable node has the content.
func (m *Mirror) hostedManifest(ctx context.Context, repo oci.Repository, ref oci.Reference, headOnly bool) (Manifest, error) {
	d, mediaType, stale := ref.Digest, "", false
	var err error
	if ref.Tag != "" {
		d, stale, err = m.hosted.ResolveTag(ctx, repo, ref.Tag)
	} else {
		mediaType, err = m.hosted.ResolveManifest(ctx, repo, d)
	}
	if err != nil {
		return Manifest{}, err
	}
	a, ok := m.storedManifest(repo, d)
	if !ok {
		a.MediaType, a.Body, err = m.manifestFromOwner(ctx, repo, d, func(ctx context.Context) (tracker.Answer, error) {
			return m.findHostedManifest(ctx, repo, d)
		})
		if err != nil {
			return Manifest{}, err
		}
	}
	mediaType = cmp.Or(mediaType, a.MediaType)
	if !headOnly {
		m.prefetch.remember(repo, d, mediaType, a.Body)
	}
	return Manifest{MediaType: mediaType, Digest: d, Size: int64(len(a.Body)), Raw: a.Body, Stale: stale}, nil
}

// answerHosted returns a hosted manifest, or the size of a hosted blob, to another node. That node has checked its client's
// permission. An ordinary member first waits for a slot in its share. answerHosted fails with oci.ErrUnsupported for other kinds of
// question, and with oci.ErrUnavailable when no reachable node has the manifest. For a blob it fails with the catalog's error.
func (m *Mirror) answerHosted(ctx context.Context, q tracker.Question) (tracker.Answer, error) {
	d, err := digestIn(q)
	if err != nil {
		return tracker.Answer{}, err
	}
	if q.Node != "" { // the answer needs calls to other nodes, and these must leave room for this node's own questions
		leave, err := m.upstreams.enterShare(ctx, q.Repository, q.Node)
		if err != nil {
			return tracker.Answer{}, err
		}
		defer leave()
	}
	switch q.Kind {
	case tracker.GetManifest:
		return m.findHostedManifest(ctx, q.Repository, d)
	case tracker.StatBlob:
		size, err := m.hosted.ResolveBlob(ctx, q.Repository, d)
		return tracker.Answer{Digest: d, Size: size, Linked: err == nil}, err
	}
	return tracker.Answer{}, fmt.Errorf("%w: question of kind %d about a hosted repository", oci.ErrUnsupported, q.Kind)
}

// findHostedManifest returns a hosted manifest from this node's disk or from any other node. It fails with
// oci.ErrUnavailable when no reachable node has it; that does not prove that the manifest does not exist.
func (m *Mirror) findHostedManifest(ctx context.Context, repo oci.Repository, d oci.Digest) (tracker.Answer, error) {
	if a, ok := m.storedManifest(repo, d); ok {
		return a, nil
	}
	q := tracker.Question{Kind: tracker.GetManifest, Repository: repo, Reference: oci.Reference{Digest: d}}
	if a, ok := m.owners.AskHolders(ctx, d, q, true); ok {
		return a, nil
	}
	return tracker.Answer{}, fmt.Errorf("no node that can be reached has hosted manifest %s: %w", d, oci.ErrUnavailable)
}

// hostedBlob opens a blob of a hosted repository. Unless ranged is true, it blocks until the first piece is there, and
// also starts to prefetch the image's other layers. It fails with oci.ErrNotFound when the repository does not have the
// blob, and with the error of the catalog, the fetch or ctx.
func (m *Mirror) hostedBlob(ctx context.Context, repo oci.Repository, d oci.Digest, ranged bool) (Blob, error) {
	size, err := m.hosted.ResolveBlob(ctx, repo, d)
	if err != nil {
		return nil, err
	}
	if !ranged {
		m.prefetch.start(ctx, repo, d)
	}
	if b, err := m.openStored(ctx, repo, d); !errors.Is(err, errNotStored) {
		return b, err
	}
	want := transfer.Want{Repository: repo, Digest: d, Size: size}
	if ranged {
		return m.newRangeBlob(want), nil
	}
	if err := m.awaitRing(ctx); err != nil {
		return nil, err
	}
	h, err := m.swarms.Get(want)
	if err != nil {
		return nil, err
	}
	if err := h.Ready(ctx, 0); err != nil {
		_ = h.Close()
		return nil, err
	}
	m.prefetch.served(d)
	return &arrivingBlob{m: m, handle: h, repo: repo, digest: d, size: size}, nil
}
