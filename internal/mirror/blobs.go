package mirror

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// Blob opens a blob of repo for one client. The bytes come from this node's disk, or from other nodes and the upstream while
// they arrive. It blocks until the first piece is there. If ranged is true, the client wants only a part of the blob: then
// nothing is fetched before a call of Ready or WriteRange. Otherwise Blob also starts to prefetch the image's other layers.
// ctx bounds this call only. The caller closes the Blob.
//
// It fails with oci.ErrNotFound when repo does not have the blob, and with oci.ErrUnavailable when neither the farm nor
// the upstream can deliver it now.
func (m *Mirror) Blob(ctx context.Context, repo oci.Repository, d oci.Digest, ranged bool) (Blob, error) {
	if m.hosts(repo) {
		b, err := m.hostedBlob(ctx, repo, d, ranged)
		return b, m.reportFailure(ctx, repo, d, err)
	}
	start := time.Now()
	if !ranged {
		m.prefetch.start(ctx, repo, d)
	}
	b, err := m.openStored(ctx, repo, d)
	if errors.Is(err, errNotStored) && ranged {
		b, err = m.openRanges(ctx, repo, d)
	} else if errors.Is(err, errNotStored) {
		b, err = m.openArriving(ctx, repo, d)
	}
	if err != nil {
		return nil, padRefusal(ctx, start, m.reportFailure(ctx, repo, d, err))
	}
	return b, nil
}

// errNotStored says that a blob is not whole on this node's disk, or not readable.
var errNotStored = errors.New("blob is not on this node")

// openStored opens a blob that is complete on this node's disk. It fails with errNotStored when the blob is not there or
// cannot be read. It fails with oci.ErrNotFound when repo does not have the blob, and with oci.ErrUnavailable when nobody can
// confirm that it does.
func (m *Mirror) openStored(ctx context.Context, repo oci.Repository, d oci.Digest) (Blob, error) {
	blob, err := m.store.Open(d)
	if err != nil {
		if !errors.Is(err, oci.ErrNotFound) {
			m.log.Warn("blob not readable, fetching it again", slog.String("digest", d.String()), slog.Any("error", err))
		}
		return nil, errNotStored
	}
	if err := m.confirm(ctx, repo, d); err != nil {
		_ = blob.Close()
		return nil, err
	}
	reader, err := blob.NewReader()
	if err != nil {
		_ = blob.Close()
		return nil, err
	}
	return &storedBlob{m: m, blob: blob, reader: reader, repo: repo}, nil
}

// openArriving starts or joins the fetch of a blob. It blocks until repo is confirmed to have the blob and the first
// piece has arrived. It fails with oci.ErrNotFound when repo does not have the blob, and with the error of the fetch or
// of ctx.
func (m *Mirror) openArriving(ctx context.Context, repo oci.Repository, d oci.Digest) (_ Blob, err error) {
	if err := m.awaitRing(ctx); err != nil {
		return nil, err
	}
	h, err := m.swarms.Get(transfer.Want{Repository: repo, Digest: d, Size: m.prefetch.sizeOf(repo, d)})
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			_ = h.Close()
		}
	}()
	if err := m.confirm(ctx, repo, d); err != nil {
		return nil, err
	}
	// If the piece list turns out to be false before the client has got an answer, it can be replaced.
	if err := h.Ready(ctx, 0); err != nil {
		return nil, err
	}
	size, err := h.Size(ctx)
	if err != nil {
		return nil, err
	}
	m.prefetch.served(d)
	return &arrivingBlob{m: m, handle: h, repo: repo, digest: d, size: size}, nil
}

// confirm returns nil when repo has the blob, and oci.ErrNotFound when it does not. Unless this node knows the link, it asks the
// blob's owner and stores the link. It fails with oci.ErrUnavailable when nobody can tell.
func (m *Mirror) confirm(ctx context.Context, repo oci.Repository, d oci.Digest) error {
	if _, linked := m.links.blob(repo, d); linked {
		return nil
	}
	_, err := m.statFromOwner(ctx, repo, d)
	return err
}

// ReportLink asks the trusted node that owns the blob whether repo has it, so that this trusted node stores the link. It does not block,
// and ignores errors.
func (m *Mirror) ReportLink(ctx context.Context, repo oci.Repository, d oci.Digest) {
	_ = start(ctx, &m.requests, "report "+link{repo, d}.String(), func(ctx context.Context) (int64, error) {
		return m.statFromOwner(ctx, repo, d)
	})
}

// StatBlob returns the size of a blob in bytes. It asks the blob's owner or the upstream if this node does not know the size.
// It fetches the whole blob only when nobody gives a size, or a manifest and the upstream disagree. It fails with
// oci.ErrNotFound when repo does not have the blob, and with oci.ErrUnavailable when neither the farm nor the upstream
// answers.
func (m *Mirror) StatBlob(ctx context.Context, repo oci.Repository, d oci.Digest) (int64, error) {
	if m.hosts(repo) {
		return m.hosted.StatBlob(ctx, repo, d)
	}
	start := time.Now()
	a, linked := m.links.blob(repo, d)
	size := a.Size
	var err error
	if !linked || size < 0 {
		if size, err = m.statFromOwner(ctx, repo, d); err == nil && size < 0 {
			size, err = m.upstreams.StatBlob(ctx, localReader(repo), d)
		}
	}
	if err != nil {
		return 0, padRefusal(ctx, start, err)
	}
	return m.checkSize(ctx, repo, d, size)
}

// checkSize returns the size of a blob in bytes. announced is the size according to the upstream, or -1. If a recent manifest gives
// another size, or neither gives one, checkSize returns the size of the verified blob. It then fetches the whole blob into the cache if
// necessary, and fails when that fetch fails or ctx ends.
func (m *Mirror) checkSize(ctx context.Context, repo oci.Repository, d oci.Digest, announced int64) (int64, error) {
	claimed := m.prefetch.sizeOf(repo, d)
	switch {
	case claimed == announced || claimed == 0 && announced >= 0:
		return announced, nil
	case announced < 0 && claimed > 0:
		return claimed, nil
	}
	if info, err := m.store.Stat(d); err == nil {
		return info.Size, nil
	}
	if err := m.awaitRing(ctx); err != nil {
		return 0, err
	}
	h, err := m.swarms.Get(transfer.Want{Repository: repo, Digest: d, Size: claimed})
	if err != nil {
		return 0, err
	}
	defer func() { _ = h.Close() }()
	if err := h.Done(ctx); err != nil {
		return 0, err
	}
	return h.Size(ctx)
}

// statFromOwner asks the node that owns the blob whether repo has it. If so, it stores the link between repository and blob on
// this node. It returns the blob's size in bytes, or -1 if the owner does not know the size. It fails with oci.ErrNotFound
// when repo does not have the blob, and with oci.ErrUnavailable when nobody can tell.
func (m *Mirror) statFromOwner(ctx context.Context, repo oci.Repository, d oci.Digest) (int64, error) {
	return share(ctx, &m.requests, "stat "+link{repo, d}.String(), func(ctx context.Context) (int64, error) {
		q := tracker.Question{Kind: tracker.StatBlob, Repository: repo, Reference: oci.Reference{Digest: d}}
		a, err := m.askOwner(ctx, q, func(ctx context.Context) (tracker.Answer, error) { return m.answerStat(ctx, localReader(repo), d) })
		if err != nil {
			return 0, err
		}
		m.links.addFrom(repo, d, a.Size, a.Via)
		return a.Size, nil
	})
}

// answerStat answers a StatBlob question about a blob that this node owns: it returns the digest and the size (-1 if
// unknown). It sends the upstream a HEAD request unless this node knows that repo has the blob. While the upstream does
// not answer, it accepts the word of another trusted node, or its own link to d as a manifest. It fails with oci.ErrNotFound when
// repo does not have the blob.
func (m *Mirror) answerStat(ctx context.Context, r transfer.Reader, d oci.Digest) (tracker.Answer, error) {
	repo := r.Repository
	if a, ok := m.links.blob(repo, d); ok {
		return a, nil
	}
	return readUpstream(ctx, m, r, "stat "+link{repo, d}.String(), func(ctx context.Context) (tracker.Answer, error) {
		if a, ok := m.links.blob(repo, d); ok { // another request has ended since the first look
			return a, nil
		}
		size, err := m.upstreams.StatBlob(ctx, r, d)
		if isUnreachable(err) {
			if a, ok := m.findLinkElsewhere(ctx, repo, d, err); ok {
				return a, nil
			}
			if a, ok := m.links.answer(repo, d); ok { // a member can make a node store a layer that looks like a manifest as one
				return a, nil
			}
		}
		return tracker.Answer{Digest: d, Size: size}, err
	})
}

// findLinkElsewhere asks all other trusted nodes whether repo has the blob. If one says so, it stores that link between
// repository and blob on this node, and returns the answer and true. The Size in it is -1 if no node knows it.
// cause is the error of the request to the upstream, or nil; see notePrivateRead.
func (m *Mirror) findLinkElsewhere(ctx context.Context, repo oci.Repository, d oci.Digest, cause error) (found tracker.Answer, ok bool) {
	q := tracker.Question{Kind: tracker.StatBlob, Repository: repo, Reference: oci.Reference{Digest: d}}
	for _, a := range m.owners.AskMembers(ctx, q) {
		if a.Linked && a.Digest == d && (!ok || a.Size > found.Size) {
			found, ok = a, true
		}
	}
	if ok {
		m.notePrivateRead(repo, found, cause)
		m.links.addFrom(repo, d, found.Size, found.Via)
	}
	return found, ok
}

// notePrivateRead records a private read in repo unless a, the cached answer of another node, is open to every client. Call it before
// storing a, so that an old visibility does not cover it. cause is the error of the request to the upstream, or nil. An answer without
// a visibility counts as private only after an errWithCredential: nodes of v0.1.0 send none with a tag or a link.
func (m *Mirror) notePrivateRead(repo oci.Repository, a tracker.Answer, cause error) {
	if v := visibilityIn(a); !m.upstreams.isOpen(repo, v) && (v.Kind != tracker.UnknownVisibility || errors.Is(cause, errWithCredential)) {
		m.upstreams.visibilities.addPrivateRead(repo)
	}
}
