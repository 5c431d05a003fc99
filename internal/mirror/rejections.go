package mirror

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// isOutage reports whether err indicates that the upstream is unavailable, rate limited or timing out.
func isOutage(err error) bool {
	return isRateLimited(err) || errors.Is(err, oci.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded)
}

func isRateLimited(err error) bool {
	_, limited := errors.AsType[*oci.TooManyRequestsError](err)
	return limited
}

func isBareLimit(err error) bool {
	limit, ok := errors.AsType[*oci.TooManyRequestsError](err)
	return ok && limit.Bare
}

func isMissing(err error) bool {
	return errors.Is(err, oci.ErrNotFound) || errors.Is(err, oci.ErrNameUnknown)
}

// isForbidden reports whether err indicates that the upstream's policy forbids the tag or manifest k.
func isForbidden(k cacheKey, err error) bool {
	status, ok := errors.AsType[*oci.StatusError](err)
	isManifest := k.Kind == tracker.ResolveTag || k.Kind == tracker.GetManifest
	return ok && status.IsPolicy() && isManifest
}

// credentialMayHelp reports whether an authenticated request may succeed where an anonymous request failed with err.
// Many registries hide private content behind "not found", and authenticated requests have a separate rate limit.
func credentialMayHelp(err error) bool { return oci.IsRejection(err) || isRateLimited(err) }

// stillReadable returns the repository link k if its content can still be served from the farm after an upstream
// rejection. A public link is renewed: anyone could already have copied the content, so continuing to serve it exposes
// nothing. A private link is returned only if the client has already been authorized.
func (n *resolver) stillReadable(ctx context.Context, k cacheKey, r requestAuth) (entry, bool) {
	e, ok := n.latest(ctx, k, r)
	if !ok || (e.IsPrivate() && !r.credentials) {
		return entry{}, false
	}

	if k.Kind == tracker.GetManifest {
		e.Body, ok = n.findManifest(ctx, k.Ref.Digest, true)
	} else {
		ok = n.owners.IsHeld(ctx, k.Ref.Digest)
	}
	if !ok {
		return entry{}, false
	}

	if e.IsPublic() {
		e = e.Renewed()
	}
	n.cacheEntry(ctx, k, e)
	return e, true
}

// isInconclusive reports whether the last known entry for k stays valid after this node's request failed with err.
func (n *resolver) isInconclusive(ctx context.Context, k cacheKey, err error) bool {
	switch {
	case isForbidden(k, err):
		return k.IsRepoLink() && n.policy.IsPinned(k.Repo, k.Ref.Digest)
	case isMissing(err):
		return n.isKept(k)
	case oci.IsDenial(err) && n.deniesFarm(ctx, k, err):
		return true
	}

	// Docker 29 fails the pull if the referrers request fails, so tolerate errors for withdrawn manifests.
	return k.Kind == tracker.ListReferrers && n.isWithdrawn(ctx, record.DigestKey(k.Repo, k.Ref.Digest))
}

// isKept reports whether k belongs to an image that the farm retains even if the upstream deletes it.
func (n *resolver) isKept(k cacheKey) bool {
	return k.IsRepoLink() && n.policy.Keeps(k.Repo, k.Ref.Digest)
}

// deniesFarm reports whether the upstream's rejection applies to the whole farm rather than only to k. This is the case
// if k was public or shared, and the upstream now rejects either the farm's credentials or all requests.
//
// For a tag, rejected credentials alone are not enough. The tag may have moved, and the engine may be able to resolve
// it with its own credentials (P16).
func (n *resolver) deniesFarm(ctx context.Context, k cacheKey, rejectErr error) bool {
	last, wasOpen := n.lastOpen(ctx, k)
	if !wasOpen {
		return false
	}
	if errors.Is(rejectErr, upstream.ErrFarmCredentials) && k.Kind != tracker.ResolveTag {
		return true
	}

	// DeniesAll relies on an anonymous request, which always fails on a Docker Hub proxy that requires authentication.
	// Call it only if anonymous access is known to work.
	client := n.upstreams.clients[k.Repo.Upstream]
	isOpenToAll := last.IsPublic() || client.IsDockerHub()
	return isOpenToAll && client.DeniesAll(ctx)
}

// isWithdrawn reports whether a previously public or shared manifest can no longer be read from the upstream.
func (n *resolver) isWithdrawn(ctx context.Context, manifest cacheKey) bool {
	if _, wasOpen := n.lastOpen(ctx, manifest); !wasOpen {
		return false
	}
	_, err := n.upstreams.tryIdentities(ctx, manifest, withoutCredentials,
		func(_ identity, c *upstream.Client) (record.Content, error) { return headManifest(ctx, c, manifest) })
	return err != nil
}

// lastOpen returns the newest entry for k on this node or any server, if it is public or shared.
func (n *resolver) lastOpen(ctx context.Context, k cacheKey) (entry, bool) {
	own, _ := n.cache.Get(k)
	switch own.Kind() {
	case record.Pinned:
		return n.lastOpen(ctx, record.DigestKey(k.Repo, own.Digest))
	case record.None, record.Removed, record.Warmed: // these do not show what the upstream allows
	case record.Found, record.Reinstated, record.Denied, record.Missing, record.Withdrawn:
		if !n.permits(withoutCredentials, k.Repo, own) {
			return entry{}, false
		}
	}
	return n.latest(ctx, k, withoutCredentials)
}

// wasForbidden reports whether the upstream's last response for a manifest was 412 or 451. See recordRejection.
func (n *resolver) wasForbidden(ctx context.Context, manifest cacheKey) bool {
	e, _ := n.cache.Latest(manifest, true, cachedOnServers(ctx, n.owners, manifest))
	return e.IsGone()
}

// wasUnsigned reports whether k is the signature tag of a public or shared manifest, and the upstream's last response
// was "not found". This response remains valid during an outage, because Podman and CRI-O fail a pull if the request
// for its signature returns any other error (P15).
func (n *resolver) wasUnsigned(ctx context.Context, k cacheKey, r requestAuth) bool {
	subject := oci.Image{Tag: k.Ref.Tag}.TagSubject()
	if r.credentials || !oci.IsSignatureTag(k.Ref.Tag) {
		return false
	}

	if last, _ := n.latest(ctx, k, r); last.Kind() != record.Missing {
		return false
	}
	_, wasOpen := n.lastOpen(ctx, record.DigestKey(k.Repo, subject))
	return wasOpen
}

// recordRejection marks k as gone if err indicates that the upstream denied access or did not find the content. This
// prevents the previous entry from being served during a later outage.
func (n *resolver) recordRejection(k cacheKey, r requestAuth, err error) {
	now := time.Now()
	before, known := n.cache.Get(k)
	known = known && before.Kind() != record.Removed
	rejected := record.NewDenied(now)
	if k.Kind == tracker.ResolveTag && isMissing(err) {
		rejected = record.NewMissing(now)
	}

	switch {
	case isForbidden(k, err): // applies to all credentials and client classes
		gone := record.NewWithdrawn(now)
		n.cache.Set(k, gone)
		n.cache.Set(record.ManifestKey(k.Repo, k.Ref, nil), gone)
		if !before.Digest.IsZero() && !n.policy.IsPinned(k.Repo, before.Digest) {
			n.cache.Set(record.DigestKey(k.Repo, before.Digest), gone)
		}
	case !oci.IsRejection(err):
	case errors.Is(err, oci.ErrDenied) && n.upstreams.clients[k.Repo.Upstream].IsBanned():
	case r.credentials:
		// Do not record a deletion for a remote query. It uses the requesting node's pull token, which may have
		// expired, and some upstreams return "not found" for an expired token.
		if known && isMissing(err) && !r.remote && !k.IsRepoLink() {
			n.cache.Set(k, record.NewWithdrawn(now))
		}
	case k.IsRepoLink() && (before.IsPublic() || before.IsAnonymousRejection()):
		// Keep a public link, as a holder may be rebooting; see stillReadable.
	case before.Kind() == record.Pinned:
		n.cache.NotePinnedIsRejected(k, before)
	case before.Kind() == record.Warmed:
		n.rejectWarmed(k, before, rejected)
	case n.upstreams.isOpen(k.Repo, before), before.IsAnonymousRejection():
		n.cache.Set(k, rejected)
	case known: // anonymous lookups of private content always fail
	case k.Kind == tracker.ResolveTag: // override older entries on other servers
		n.cache.Set(k, rejected)
	}
}

// rejectWarmed records the rejection of an anonymous request for the warmed tag k. A warmed tag has its manifest's
// visibility. If the manifest is private, clients with credentials may still need the tag, which then stays private.
func (n *resolver) rejectWarmed(k cacheKey, warmed, rejected entry) {
	manifest, _ := n.cache.Get(record.DigestKey(k.Repo, warmed.Digest))
	if manifest.MediaType == "" || n.upstreams.isOpen(k.Repo, manifest) {
		n.cache.Set(k, rejected)
	} else {
		n.cache.NoteWarmedIsPrivate(k, warmed, manifest)
	}
}

// recheckDenials resolves the tag k again for each client class whose entry would deny anonymous clients in the next
// outage. Call it when the tag is known to be public or shared, and to resolve to the current manifest.
//
// It skips classes that do not accept the manifest's type, which the upstream may reject every time. It also skips a
// private entry for another digest, because the pin and rollback commands need the digest that hosts last pulled.
func (n *resolver) recheckDenials(ctx context.Context, k cacheKey, current oci.Descriptor) {
	classes := n.cache.Classes(k.Repo, k.Ref.Tag)
	classes[k], _ = n.latest(ctx, k, withoutCredentials)
	if classes[k].IsGoneForAll() { // a HEAD request may succeed although policy forbids the download
		return
	}

	for class, e := range classes {
		wasPrivate := e.Digest == current.Digest && !n.upstreams.isOpen(k.Repo, e) && e.Kind() != record.Warmed
		isDenied := e.IsAnonymousRejection() || wasPrivate
		if isDenied && (class == k || class.Accepts(current.MediaType)) {
			_, _ = n.lookUp(ctx, class, withoutCredentials) // a failure leaves the entry in place
		}
	}
}

// recheckOpenTag is called after the upstream has rejected a client's credentials for the tag k. That rejection does
// not count for the farm, because it may concern only those credentials. If an outage would serve the tag to all
// clients, recheckOpenTag therefore looks it up without credentials, in the background.
func (n *resolver) recheckOpenTag(ctx context.Context, k cacheKey) {
	n.requests.start(ctx, "recheck "+k.String(), func(ctx context.Context) {
		// Consider every entry, because the newest may be this node's own record of the rejection.
		var known []entry
		for _, key := range []cacheKey{k, record.PollKey(k)} {
			known = append(known, cachedOnServers(ctx, n.owners, key)...)
			if own, ok := n.cache.GetForOutage(key); ok {
				known = append(known, own)
			}
		}

		mayBeOpen := func(e entry) bool { return n.upstreams.isOpen(k.Repo, e) || e.Kind() == record.Warmed }
		if slices.ContainsFunc(known, mayBeOpen) {
			_, _ = n.lookUp(ctx, k, withoutCredentials) // records a rejection
		}
	})
}
