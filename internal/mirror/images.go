package mirror

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// Pins knows the pinned tags. *rollout.Agent implements it.
type Pins interface {
	// Pinned returns the digest at which a tag is pinned, and false when it is not. It may block for two seconds.
	Pinned(ctx context.Context, repo oci.Repository, tag string) (oci.Digest, bool)
	// PullFailed reports that a client did not get a manifest or a blob.
	PullFailed(repo oci.Repository, d oci.Digest, err error)
}

// A clientRequest holds what Allow has checked for one request of a client, so that Manifest reads the same.
type clientRequest struct {
	followed oci.Reference // the result of followPin; zero before the first call
	tag      resolvedTag   // the answer that Allow has found open to every client; zero if there is none
}

// clientRequestKey is the context key of a *clientRequest.
type clientRequestKey struct{}

// requestOf returns the request that WithRequest has put into ctx, or else a new one.
func requestOf(ctx context.Context) *clientRequest {
	if r, ok := ctx.Value(clientRequestKey{}).(*clientRequest); ok {
		return r
	}
	return &clientRequest{}
}

// WithRequest returns the context for one request of the client c. With it, Manifest uses the same pin and checked digest as Allow, even
// if they change in between. Use it for one tag only, and in one goroutine at a time.
func WithRequest(ctx context.Context, c access.Caller) context.Context {
	return context.WithValue(access.WithCaller(ctx, c), clientRequestKey{}, &clientRequest{})
}

// followPin returns the pinned digest when ref is a pinned tag, and ref otherwise. With a context from WithRequest, it repeats its
// first result. Otherwise a client could read another manifest than Allow has checked. It may block as Pins.Pinned does.
func (m *Mirror) followPin(ctx context.Context, repo oci.Repository, ref oci.Reference) oci.Reference {
	if ref.Tag == "" || m.pins == nil {
		return ref
	}
	r := requestOf(ctx)
	if r.followed != (oci.Reference{}) {
		return r.followed
	}
	if d, ok := m.pins.Pinned(ctx, repo, ref.Tag); ok {
		ref = oci.Reference{Digest: d}
	}
	r.followed = ref
	return ref
}

// reportFailure returns err, and reports it to Pins as a failed pull of d. It reports nothing when err is nil, the client has given
// up, or the client's connection has failed.
func (m *Mirror) reportFailure(ctx context.Context, repo oci.Repository, d oci.Digest, err error) error {
	if err == nil || m.pins == nil || errors.Is(context.Cause(ctx), context.Canceled) {
		return err
	}
	if _, ofClient := errors.AsType[*net.OpError](err); !ofClient || isUnreachable(err) {
		m.pins.PullFailed(repo, d, err)
	}
	return err
}

// Images reads and removes content for operators instead of clients. Nothing that it returns may reach a client.
type Images struct{ m *Mirror }

// Images returns the methods for operators.
func (m *Mirror) Images() Images { return Images{m} }

// IsPublic reports whether clients without a login may read a manifest of an upstream. It may ask the upstream, and reports false
// when that fails. Unlike in Allow, such a failure does not count as a failed pull.
func (c Images) IsPublic(ctx context.Context, repo oci.Repository, d oci.Digest) bool {
	if _, err := c.m.upstreams.client(repo); err != nil {
		return false
	}
	v, err := c.m.visibilityFor(ctx, repo, access.Target{Manifest: oci.Reference{Digest: d}})
	return err == nil && c.m.upstreams.isOpen(repo, v)
}

// Current asks the upstream or the catalog for the digest of a tag now. It ignores pins, and leaves the cache of tags unchanged. It
// fails with oci.ErrDenied when the farm's own credential cannot read the tag, and otherwise with the upstream's error.
func (c Images) Current(ctx context.Context, repo oci.Repository, tag string) (oci.Digest, error) {
	if c.m.hosts(repo) {
		d, _, err := c.m.hosted.ResolveTag(ctx, repo, tag)
		return d, err
	}
	client, err := c.m.upstreams.client(repo)
	if err != nil {
		return oci.Digest{}, err
	}
	d, _, err := client.As(upstream.Anonymous()).Resolve(ctx, repo.Path, tag, oci.ManifestTypes())
	if err != nil && client.HasCredentials(repo.Path) {
		d, _, err = client.As(upstream.Farm()).Resolve(ctx, repo.Path, tag, oci.ManifestTypes())
	}
	return d.Digest, explainRefusal(repo, err)
}

// explainRefusal returns err. For a refusal of the upstream, it returns an oci.ErrDenied that says what the operator can do.
func explainRefusal(repo oci.Repository, err error) error {
	if !isRefused(err) {
		return err
	}
	return fmt.Errorf("%w: %s is private or does not exist, and upstreams.%s.credentials has no login that can read it", oci.ErrDenied, repo, repo.Upstream)
}

// LastKnown returns the latest digest that this node has cached for a tag, and its age. The digest is zero when there is none, or when
// the tag was deleted later. With forAll, it ignores an image manifest that was cached for clients that do not accept both index types.
// Such a manifest may suit only one platform.
//
// A later "not found" counts as a deletion only if its request accepted the manifest's media type. Upstreams also answer "not found" when
// a client does not accept that type.
func (c Images) LastKnown(repo oci.Repository, tag string, forAll bool) (oci.Digest, time.Duration) {
	var answers []tracker.Answer
	indexes := acceptClass([]string{oci.MediaTypeOCIIndex, oci.MediaTypeDockerList})
	classes := c.m.tags.classes(repo, tag)
	for key, t := range classes {
		if t.exists() && (!forAll || key.class&indexes == indexes || oci.IsIndexType(t.Descriptor.MediaType)) {
			answers = append(answers, t.answer())
		}
	}
	a, _ := newest(answers)
	needed := acceptClass([]string{a.MediaType})
	for key, t := range classes {
		if !t.exists() && key.class&needed == needed && age(t.At) <= a.Age {
			return oci.Digest{}, age(t.At)
		}
	}
	return a.Digest, a.Age
}

// Allow returns nil when this node may fetch the image d: it is hosted, public or shared, or the farm's own credential can read it. In
// the last case, Allow records a private read, and the owners of the blobs get a token for repo during the next minutes. A check of the
// credential that gets no answer counts as a success. Call Allow before Manifest and Fetch.
//
// It fails with oci.ErrDenied when repo is private and the farm has no credential that can read d. It fails with oci.ErrNotFound when the
// upstream hides or lacks d, and otherwise with the upstream's error.
func (c Images) Allow(ctx context.Context, repo oci.Repository, d oci.Digest) error {
	m, target := c.m, access.Target{Manifest: oci.Reference{Digest: d}}
	if m.hosts(repo) {
		return nil
	}
	client, err := m.upstreams.client(repo)
	if err != nil {
		return err
	}
	v, err := m.visibilityFor(ctx, repo, target)
	switch {
	case err != nil || m.upstreams.isOpen(repo, v):
		return err
	case client.HasCredentials(repo.Path):
	case v.Kind == tracker.Hidden:
		return fmt.Errorf("%s@%s: %w", repo, d, oci.ErrNotFound)
	default:
		return explainRefusal(repo, oci.ErrUnauthorized)
	}
	if err := probe(ctx, client.As(upstream.Farm()), repo, target); err != nil && !isUnreachable(err) {
		return explainRefusal(repo, err)
	}
	m.upstreams.visibilities.set(repo, v) // an earlier "public" must not cover this image
	m.upstreams.visibilities.addPrivateRead(repo)
	m.upstreams.credentials.warmed.Set(repo, struct{}{})
	return nil
}

// Manifest fetches the manifest d of repo to this node's disk, and returns it. It fails with oci.ErrNotFound when repo does not have
// it, and with oci.ErrUnavailable when nobody can deliver it now. A failed write is no error: the store raises an alarm.
func (c Images) Manifest(ctx context.Context, repo oci.Repository, d oci.Digest) (mediaType string, raw []byte, err error) {
	found, err := c.m.readManifest(ctx, repo, oci.Reference{Digest: d}, nil, true)
	if err != nil {
		return "", nil, err
	}
	_ = c.m.store.FlushManifest(d) // the store raises an alarm
	if c.m.hosts(repo) {
		c.m.links.addManifest(repo, d, found.Size, nil) // for pulls while the catalog cannot be reached
	}
	c.m.links.claim(repo, d, blobstore.Farm)
	return found.MediaType, found.Raw, nil
}

// HeldManifest returns the manifest d from any node that has it, and does not store it. It fails with oci.ErrUnavailable when no
// reachable node has it.
func (c Images) HeldManifest(ctx context.Context, repo oci.Repository, d oci.Digest) (mediaType string, raw []byte, err error) {
	a, err := c.m.findHostedManifest(ctx, repo, d)
	return a.MediaType, a.Body, err
}

// Fetch gets a blob through its swarm, unless this node has it, and stores that repo has it. It blocks until the blob is whole. It fails
// with oci.ErrNotFound when repo does not have the blob, and with the error of the fetch or of ctx.
func (c Images) Fetch(ctx context.Context, repo oci.Repository, blob oci.Descriptor) error {
	m, d := c.m, blob.Digest
	if m.hosts(repo) {
		var err error // the size in a manifest may be false, and the swarm also serves other repositories
		if blob.Size, err = m.hosted.ResolveBlob(ctx, repo, d); err != nil {
			return err
		}
	}
	if _, err := m.store.Stat(d); err != nil {
		if err := m.awaitRing(ctx); err != nil {
			return err
		}
		h, err := m.swarms.Get(transfer.Want{Repository: repo, Digest: d, Size: blob.Size, Ahead: true})
		if err != nil {
			return err
		}
		defer func() { _ = h.Close() }()
		if err := m.confirm(ctx, repo, d); err != nil {
			return err
		}
		if err := h.Stored(ctx); err != nil {
			return err
		}
	}
	defer m.links.claim(repo, d, blobstore.Farm)
	return m.confirm(ctx, repo, d)
}

// Known returns the images that this node has cached, possibly with duplicates. It lists each cached tag with its digest, even if the
// manifest is not on this node. It also lists each manifest on disk, once for each of its repositories. With forAll, it leaves out a
// tag whose cached digest may suit only one platform. It sends no request.
func (c Images) Known(forAll bool) []oci.Image {
	var names []oci.Image
	for _, key := range c.m.store.RecordKeys(tagRecord) {
		text, _, _ := strings.Cut(key, "\x00")
		if name, err := oci.ParseImage(text); err == nil {
			if d, _ := c.LastKnown(name.Repository, name.Tag, forAll); !d.IsZero() {
				names = append(names, name.At(d))
			}
		}
	}
	for _, key := range c.m.store.RecordKeys(linkRecord) {
		if name, err := oci.ParseImage(key); err == nil && c.isManifest(name.Digest) {
			names = append(names, name)
		}
	}
	c.m.store.Each(func(d oci.Digest, _ int64) bool {
		if c.isManifest(d) {
			repos := c.m.store.Links(d)
			if info, _ := c.m.store.Stat(d); info.Hosted && len(repos) == 0 { // only the catalog knows the repositories of a replica
				repos = []oci.Repository{{Upstream: c.m.cfg.HostedPrefix, Path: "replica"}}
			}
			for _, repo := range repos {
				names = append(names, oci.Image{Repository: repo, Digest: d})
			}
		}
		return true
	})
	return names
}

// isManifest reports whether d is a manifest on this node's disk. A replica from an ordinary member has no media type, but only
// manifests come with recovery notes.
func (c Images) isManifest(d oci.Digest) bool {
	info, err := c.m.store.Stat(d)
	return err == nil && (isManifestType(info.MediaType) || len(c.m.store.Note(d)) > 0 || len(c.m.store.Claims(d)) > 0)
}

// ForgetTag deletes this node's cached answers for a tag. The next request for the tag goes to its owner or the upstream.
func (c Images) ForgetTag(repo oci.Repository, tag string) {
	for key := range c.m.tags.classes(repo, tag) {
		c.m.tags.cache.remove(key)
	}
}

// ExpireTag records that the tag of image had the digest of image at the time at. The next request asks for the tag again, and gets
// this digest only while the upstream does not answer. ExpireTag keeps later digests. It does nothing for a hosted tag.
func (c Images) ExpireTag(image oci.Image, at time.Time) {
	if c.m.hosts(image.Repository) {
		return
	}
	for key, t := range c.m.tags.classes(image.Repository, image.Tag) { // a later answer for one class says nothing about the others
		if age(t.At) >= time.Since(at) {
			c.m.tags.cache.remove(key)
		}
	}
	key := newTagKey(image.Repository, image.Tag, nil)
	if later, _ := c.m.tags.get(key); !later.exists() {
		c.m.tags.set(key, resolvedTag{Descriptor: oci.Descriptor{Digest: image.Digest}, At: at, Expired: true})
	}
	c.m.tags.cache.claim(key, blobstore.Farm)
}

// Unlink forgets that repo has the blob or manifest d. It also forgets which blobs the recent manifests of repo name.
func (c Images) Unlink(repo oci.Repository, d oci.Digest) {
	c.m.links.remove(repo, d)
	c.m.prefetch.recent.Remove(repo)
}

// Remove deletes a cached blob or manifest from this node, and its link to repo. It keeps replicas of hosted blobs. It fails after a
// disk error.
func (c Images) Remove(repo oci.Repository, d oci.Digest) error {
	c.Unlink(repo, d)
	err := c.m.store.DeleteCached(d)
	if _, gone := c.m.store.Stat(d); gone != nil {
		c.m.swarms.Deleted(d)
	}
	return err
}
