package mirror

import (
	"cmp"
	"context"
	"encoding/json"
	"log/slog"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/hosted/access"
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
	Raw       []byte // the unchanged bytes; may be nil when only the size was asked for
	Stale     bool   // the last known digest of the tag, because the upstream or the catalog gave no answer
}

const (
	// maxNamedTypes bounds the namedTypes in memory.
	maxNamedTypes = 10_000
	// typeRecord is the kind of record under which the store keeps namedTypes.
	typeRecord = "type"
)

// A namedType is the media type that an upstream has named in one repository, for a manifest without the field mediaType.
type namedType struct {
	MediaType string   `json:"media_type"`
	Via       []string `json:"via,omitempty"` // the nodes that have passed the answer on
}

// via implements answer.
func (t namedType) via() []string { return t.Via }

// Manifest returns the manifest with the tag or digest ref in repo. accept lists the media types that the client accepts;
// only a tag's answer depends on it. If headOnly is true, the client does not need the content, and Raw may be nil. Otherwise
// Manifest remembers the image's layers for prefetching. It fails with oci.ErrNotFound when repo has no such manifest, and
// with oci.ErrUnavailable when neither the farm nor the upstream can deliver it now.
func (m *Mirror) Manifest(ctx context.Context, repo oci.Repository, ref oci.Reference, accept []string, headOnly bool) (Manifest, error) {
	ref = m.followPin(ctx, repo, ref)
	found, err := m.readManifest(ctx, repo, ref, accept, headOnly)
	return found, m.reportFailure(ctx, repo, ref.Digest, err)
}

// readManifest returns the manifest with the tag or digest ref in repo, and ignores pins. It fails with oci.ErrNotFound when there is
// none, and with oci.ErrUnavailable when nobody can deliver it now. Manifest explains the parameters.
func (m *Mirror) readManifest(ctx context.Context, repo oci.Repository, ref oci.Reference, accept []string, headOnly bool) (Manifest, error) {
	if m.hosts(repo) {
		return m.hostedManifest(ctx, repo, ref, headOnly)
	}
	start, out := time.Now(), Manifest{Digest: ref.Digest}
	if ref.Tag != "" {
		key := newTagKey(repo, ref.Tag, accept)
		t, err := m.resolveTag(ctx, key)
		m.tags.cache.claim(key, blobstore.Farm)
		if err != nil {
			return Manifest{}, err
		}
		out = Manifest{MediaType: t.Descriptor.MediaType, Digest: t.Descriptor.Digest, Size: t.Descriptor.Size, Stale: t.stale}
		if headOnly && out.MediaType != "" && out.Size >= 0 {
			return out, nil
		}
	}
	var err error
	if out.MediaType, out.Raw, err = m.manifest(ctx, repo, out.Digest); err != nil {
		return Manifest{}, padRefusal(ctx, start, err)
	}
	if out.Size = int64(len(out.Raw)); !headOnly {
		m.prefetch.remember(repo, out.Digest, out.MediaType, out.Raw)
	}
	return out, nil
}

// manifest returns a manifest of an upstream by its digest. It takes it from this node's disk if repo links it, and otherwise
// from the node that owns the digest. It fails with oci.ErrNotFound when repo does not have the manifest, and with
// oci.ErrUnavailable when nobody can deliver it now.
func (m *Mirror) manifest(ctx context.Context, repo oci.Repository, d oci.Digest) (mediaType string, raw []byte, err error) {
	if a, ok := m.storedManifest(repo, d); ok && a.Linked {
		return a.MediaType, a.Body, nil
	}
	return m.manifestFromOwner(ctx, repo, d, func(ctx context.Context) (tracker.Answer, error) {
		return m.answerManifest(ctx, localReader(repo), d)
	})
}

// manifestFromOwner gets a manifest from the node that owns its digest, and stores it on this node's disk. If this node
// is the owner, or no other can answer, it calls own instead. It fails with the owner's error, such as oci.ErrNotFound,
// or with that of ctx.
func (m *Mirror) manifestFromOwner(ctx context.Context, repo oci.Repository, d oci.Digest, own func(context.Context) (tracker.Answer, error)) (mediaType string, raw []byte, err error) {
	a, err := share(ctx, &m.requests, manifestKey(repo, d), func(ctx context.Context) (tracker.Answer, error) {
		a, err := m.askOwner(ctx, tracker.Question{Kind: tracker.GetManifest, Repository: repo, Reference: oci.Reference{Digest: d}}, own)
		if err == nil {
			m.storeManifest(repo, a)
		}
		return a, err
	})
	return a.MediaType, a.Body, err
}

// storedManifest returns a manifest that is on this node's disk, whichever repository it came from. Linked says whether repo
// has it. It returns false for a blob that is not known to be a manifest.
//
// For a manifest without the field mediaType, Linked is true only after the upstream of repo has named its type. Otherwise a member
// could choose the type. Hosted repositories need no such answer.
func (m *Mirror) storedManifest(repo oci.Repository, d oci.Digest) (tracker.Answer, bool) {
	mediaType, raw, err := m.store.Manifest(d)
	if err != nil || !isManifestType(mediaType) {
		return tracker.Answer{}, false
	}
	a, _ := m.links.manifest(repo, d, raw)
	a.Digest, a.MediaType, a.Size, a.Body = d, mediaType, int64(len(raw)), raw
	if !m.hosts(repo) && !namesMediaType(raw) {
		named, ok := m.types.get(link{repo, d})
		a.MediaType, a.Linked = cmp.Or(named.MediaType, mediaType), a.Linked && ok
	}
	return a, true
}

// namesMediaType reports whether the manifest raw has the field mediaType.
func namesMediaType(raw []byte) bool {
	var fields struct{ MediaType string }
	return json.Unmarshal(raw, &fields) == nil && fields.MediaType != ""
}

// impliesManifest reports whether the fields of raw imply a type of manifest that the farm serves.
func impliesManifest(raw []byte) bool {
	return slices.Contains(oci.ManifestTypes(), oci.DetectManifestType(raw))
}

// storeManifest stores the manifest in a on disk, links it to repo, and announces it to the owner of its digest. The caller
// has checked the digest and that repo has the manifest, at least according to the nodes in a.Via. Disk errors are only logged,
// because the manifest can still be served. Unless a is stale or hosted, its media type counts as the namedType in repo.
// It stores no hosted content that is no manifest: a member with a login can give the catalog the digest of any layer.
func (m *Mirror) storeManifest(repo oci.Repository, a tracker.Answer) {
	if m.hosts(repo) && !impliesManifest(a.Body) {
		return
	}
	if key := (link{repo, a.Digest}); !a.Stale && !m.hosts(repo) && !namesMediaType(a.Body) {
		if named, _ := m.types.get(key); named.MediaType != a.MediaType {
			m.types.set(key, namedType{a.MediaType, a.Via})
			m.types.write(key, namedType{a.MediaType, a.Via})
		}
	}
	info, _ := m.store.Stat(a.Digest)
	if isManifestType(info.MediaType) && m.links.has(repo, a.Digest) {
		return
	}
	origin := blobstore.Origin{MediaType: cmp.Or(info.MediaType, a.MediaType)} // a replica keeps the type of its push
	if info.MediaType == "" && !m.hosts(repo) {
		// All repositories use this type, and an upstream may name any.
		origin.MediaType = cmp.Or(oci.DetectManifestType(a.Body), oci.MediaTypeOCIManifest)
	}
	if len(a.Via) == 0 {
		origin.Repository = repo // stores the link at once
	}
	if err := m.store.PutManifest(a.Digest, a.Body, origin); err != nil {
		m.log.Warn("manifest not stored", slog.String("digest", a.Digest.String()), slog.Any("error", err))
	} else {
		m.owners.BlobChanged(a.Digest)
	}
	m.links.addManifest(repo, a.Digest, int64(len(a.Body)), a.Via)
}

// answerManifest answers GetManifest for a digest that this node owns: from its disk, from another node that has the
// manifest, or from the upstream. It fails with oci.ErrNotFound when repo does not have the manifest, and with
// oci.ErrUnavailable when nobody can deliver it now.
func (m *Mirror) answerManifest(ctx context.Context, r transfer.Reader, d oci.Digest) (tracker.Answer, error) {
	repo := r.Repository
	if a, ok := m.storedManifest(repo, d); ok && a.Linked {
		return a, nil
	}
	return readUpstream(ctx, m, r, manifestKey(repo, d), func(ctx context.Context) (tracker.Answer, error) {
		a, err := m.findManifest(ctx, r, d)
		if err == nil {
			m.storeManifest(repo, a)
		}
		return a, err
	})
}

// manifestKey returns the key for shared requests about manifest d of repo.
func manifestKey(repo oci.Repository, d oci.Digest) string {
	return "manifest " + link{repo, d}.String()
}

// askAndLearnPublic returns an asker for the manifest d that calls Upstreams.ask. When an anonymous request succeeds in a repository
// of unknown visibility, the asker also caches that the repository is public.
func (m *Mirror) askAndLearnPublic(d oci.Digest) asker {
	return func(ctx context.Context, r transfer.Reader, request func(identity, *upstream.Client) error) error {
		repo, target := r.Repository, access.Target{Manifest: oci.Reference{Digest: d}}
		return m.upstreams.ask(ctx, r, func(who identity, c *upstream.Client) error {
			asked := time.Now()
			err := request(who, c)
			if _, _, known := m.upstreams.visibilities.getFor(repo, target); err == nil && who.anonymous && !known {
				m.upstreams.visibilities.setFor(repo, target, visibility{Kind: tracker.Public, At: asked})
			}
			return err
		})
	}
}

// findManifest returns a manifest that this node owns, from the farm's caches or from the upstream. If the manifest is cached
// but repo is not known to have it, the upstream must confirm that. While the upstream does not answer, all nodes are asked
// for the manifest, and the trusted ones for that confirmation. It fails with oci.ErrNotFound when repo does not have the
// manifest, and with oci.ErrUnavailable when nobody can tell.
func (m *Mirror) findManifest(ctx context.Context, r transfer.Reader, d oci.Digest) (tracker.Answer, error) {
	repo := r.Repository
	held, found := m.heldManifest(ctx, repo, d)
	if found && held.Linked {
		m.notePrivateRead(repo, held, nil)
		return held, nil
	}
	a, err := m.getManifest(ctx, r, d, held, found, m.askAndLearnPublic(d))
	if !isUnreachable(err) {
		return a, err
	}
	if !found {
		q := tracker.Question{Kind: tracker.GetManifest, Repository: repo, Reference: oci.Reference{Digest: d}}
		held, found = m.owners.AskHolders(ctx, d, q, true)
	}
	if found && !held.Linked {
		if !m.links.has(repo, d) {
			m.findLinkElsewhere(ctx, repo, d, err)
		}
		link, linked := m.links.manifest(repo, d, held.Body)
		held.Linked, held.Via = linked, slices.Concat(held.Via, link.Via) // caches may share the slices
		held.Stale = true                                                 // the link does not confirm the media type
	}
	if found && held.Linked {
		m.notePrivateRead(repo, held, err)
		return held, nil
	}
	return tracker.Answer{}, err
}

// heldManifest returns a manifest from this node's disk, or from a node that has announced it, whichever repository it came from.
// Linked says whether repo is known to have it, with this media type. It returns false when none of these nodes delivers the manifest.
func (m *Mirror) heldManifest(ctx context.Context, repo oci.Repository, d oci.Digest) (tracker.Answer, bool) {
	if a, ok := m.storedManifest(repo, d); ok {
		return a, true
	}
	a, ok := m.owners.AskHolders(ctx, d, tracker.Question{Kind: tracker.GetManifest, Repository: repo, Reference: oci.Reference{Digest: d}}, false)
	if known, linked := m.links.manifest(repo, d, a.Body); linked && !a.Linked && namesMediaType(a.Body) {
		a.Linked, a.Via = true, known.Via
		a.Visibility, a.FarmMayRead = tracker.UnknownVisibility, false // the holder's answer covers only its own links
	}
	return a, ok
}

// An asker calls request with one identity after another until one succeeds, and returns the last error. Upstreams.ask and
// Upstreams.askForList are askers.
type asker func(ctx context.Context, r transfer.Reader, request func(who identity, c *upstream.Client) error) error

// getManifest returns the manifest d from the upstream, and does not store it. If found is true, held has its content already. Then a
// HEAD request, which upstreams do not count against a limit, confirms that the repository has it and gives its media type. ask
// selects the identities for the request. getManifest fails with the upstream's error.
func (m *Mirror) getManifest(ctx context.Context, r transfer.Reader, d oci.Digest, held tracker.Answer, found bool, ask asker) (tracker.Answer, error) {
	repo, a := r.Repository, held
	a.Via = nil // the upstream itself confirms the link
	err := ask(ctx, r, func(who identity, c *upstream.Client) (err error) {
		if found {
			head, _, err := c.Resolve(ctx, repo.Path, d.String(), oci.ManifestTypes())
			a.MediaType = head.MediaType
			return err
		}
		a, err = m.fetchManifest(ctx, who, c, repo, d)
		return err
	})
	return a, err
}

// fetchManifest requests a manifest from the upstream through c, which has the identity who. For an anonymous request
// it uses the farm's own credential if there is one, because upstreams usually allow more pulls with a credential. So
// that this reveals nothing private, it first checks by an anonymous HEAD request that the manifest is public. It fails
// with the upstream's error.
func (m *Mirror) fetchManifest(ctx context.Context, who identity, c *upstream.Client, repo oci.Repository, d oci.Digest) (tracker.Answer, error) {
	if farm := c.As(upstream.Farm()); who.anonymous && farm.HasCredentials(repo.Path) {
		v, _, _ := m.upstreams.visibilities.getFor(repo, access.Target{Manifest: oci.Reference{Digest: d}})
		if !v.public() || age(v.At) > publicFor || !m.links.has(repo, d) { // an outage keeps an old answer fresh, but proves nothing
			if _, _, err := c.Resolve(ctx, repo.Path, d.String(), oci.ManifestTypes()); err != nil {
				return tracker.Answer{}, err
			}
		}
		c = farm
	}
	mediaType, raw, _, err := c.Manifest(ctx, repo.Path, d.String(), oci.ManifestTypes())
	return tracker.Answer{Digest: d, MediaType: mediaType, Size: int64(len(raw)), Body: raw}, err
}

// visibilityAtHolder gets the manifest d from this node's disk or from another node, with the repository's visibility
// as that node knows it. If that proves that repo was public recently and has the manifest, it stores both and returns
// the visibility and true. A new owner of the manifest then need not ask the upstream again. In all other cases it
// returns false.
func (m *Mirror) visibilityAtHolder(ctx context.Context, repo oci.Repository, d oci.Digest) (visibility, bool) {
	if d.IsZero() {
		return visibility{}, false
	}
	a, ok := m.heldManifest(ctx, repo, d)
	v := visibilityIn(a)
	if !ok || !a.Linked || !v.public() || age(v.At) >= publicFor {
		return visibility{}, false
	}
	m.storeManifest(repo, a)
	m.upstreams.visibilities.set(repo, v)
	return v, true
}
