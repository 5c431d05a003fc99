package mirror

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A poll is a lookup of a tag for a keep rule or an operator's command. Its result must not replace the tag's entries,
// because the pin and rollback commands use these to find the version that hosts last pulled. Servers therefore store
// the result under a separate key, and an outage uses whichever is newer (ADR 46).

// pollKey returns the key of the latest poll of the tag k. It has the form of a repository link, so that servers
// replicate it but never list it as an image.
func pollKey(k cacheKey) cacheKey {
	name := oci.Image{Repository: k.Repo, Tag: k.Ref.Tag}.String()
	polls := oci.Repository{Upstream: "pullonce.invalid", Path: "polls"}
	return record.BlobKey(polls, oci.FromBytes(oci.SHA256, []byte(name)))
}

// latestAndPoll is like latest, but also returns the newest poll of k on this node or any server. The poll is zero if
// there is none. Both queries run concurrently, so that an unresponsive server delays the caller only once.
func (n *resolver) latestAndPoll(ctx context.Context, k cacheKey, r requestAuth) (e entry, ok bool, poll entry) {
	var query sync.WaitGroup
	if k.Kind == tracker.ResolveTag {
		query.Go(func() {
			own, _ := n.cache.Get(pollKey(k))
			poll = slices.MaxFunc(append(cachedOnServers(ctx, n.owners, pollKey(k)), own), entry.Compare)
		})
	}

	e, ok = n.latest(ctx, k, r)
	query.Wait()
	return e, ok, poll
}

// recordPoll stores the result of a poll of the tag k. found is zero if the poll failed with err. anonymousErr is the
// error of its attempt without credentials.
func (n *resolver) recordPoll(ctx context.Context, k cacheKey, found oci.Descriptor, anonymousErr, err error) {
	if !n.cfg.Server {
		return
	}

	isRejection := func(err error) bool { // a 403 may apply only to this host
		return oci.IsRejection(err) && !errors.Is(err, oci.ErrDenied)
	}

	poll := entry{Digest: found.Digest, MediaType: found.MediaType, Size: found.Size, At: time.Now()}
	switch {
	case err == nil:
		poll.Private = isRejection(anonymousErr)
		poll.Shared = poll.Private && n.upstreams.isShared(k.Repo)
	case isRejection(err):
		poll = record.GoneEntry(record.RejectedAnonymous, poll.At)
	default:
		return
	}

	newest, _, before := n.latestAndPoll(ctx, k, withoutCredentials)
	if anonymousErr != nil && !poll.Private && !poll.Gone && before.Digest == poll.Digest {
		poll.Private, poll.Shared = before.Private, before.Shared // the poll did not show whether the tag is public
	}

	entries := append(slices.Collect(maps.Values(n.cache.Classes(k.Repo, k.Ref.Tag))), newest)
	contradicts := func(e entry) bool {
		wasOpen := n.upstreams.isOpen(k.Repo, e) && !n.upstreams.isOpen(k.Repo, poll)
		differs := !e.Gone && (e.Digest != poll.Digest || wasOpen) // recheckDenials handles rejections
		return (differs || e.IsFromPin()) && e.Compare(before) > 0
	}
	if poll.AgreesWith(before) && !slices.ContainsFunc(entries, contradicts) {
		return
	}
	if !n.permits(withoutCredentials, k.Repo, poll) && n.isInconclusive(ctx, k, cmp.Or(err, anonymousErr)) {
		return
	}

	// Outrank only what the farm already knows. With the current time, a fast clock would also override later pulls.
	// Leave room for the stamp of a poll that a pin has voided; see Images.NotePin.
	if d, since := n.policy.KeptDigest(k.Repo, k.Ref.Tag); !d.IsZero() {
		poll.Stamp = since.UnixNano()
	}
	for _, e := range append(entries, before) {
		poll.Stamp = max(poll.Stamp, e.Stamp)
	}
	poll.Stamp += 2
	n.cache.Replace(pollKey(k), poll)
}

// afterPoll returns the entry that the tag k resolves to in an outage. e is the tag's latest entry, and ok reports
// whether r permits it.
func (n *resolver) afterPoll(
	ctx context.Context, k cacheKey, r requestAuth, e entry, ok bool, poll entry,
) (entry, bool) {
	// The plan provides a keep rule's digest if no server responds, or if the leader runs an earlier release.
	d, since := n.policy.KeptDigest(k.Repo, k.Ref.Tag)
	if !poll.Gone && d != poll.Digest && since.After(poll.StampTime()) {
		poll = entry{Digest: d, At: since, Stamp: since.UnixNano()}
	}

	isSource := record.IsFromWarm(k, e) && e.Digest == poll.Digest
	// Anonymous rejections never replace a private entry, so they may be more recent than the poll.
	isPrivate := !ok && e.Private && !e.Gone && !record.IsFromWarm(k, e)
	switch {
	case poll.Stamp == 0, poll.Compare(e) <= 0 && !isSource:
		return e, ok
	case poll.IsAnonymousRejection():
		return e, ok && !n.upstreams.isOpen(k.Repo, e)
	case !n.permits(r, k.Repo, poll), isPrivate:
		return e, false
	case ok && e.Digest == poll.Digest:
		return e, true
	}

	polled, mayRead := n.latest(ctx, record.DigestKey(k.Repo, poll.Digest), r)
	if mediaType := cmp.Or(poll.MediaType, polled.MediaType); mediaType != "" && !k.Accepts(mediaType) {
		return e, ok // the upstream may have another manifest for this client class
	}

	if poll.Private && n.upstreams.isOpen(k.Repo, polled) {
		polled.Private, polled.Shared = true, poll.Shared
	}
	polled.At = poll.At
	polled.Stamp = poll.Stamp
	return polled, mayRead
}

// NotePin records that image.Tag has been pinned to image.Digest. Once the pin has ended, LastKnown returns that
// digest, because hosts last pulled it. However, an outage resolves the tag to it only if the upstream did so too. The
// tag does not revert to the upstream's earlier digest either, because the pin may have rolled that version back.
func (c Images) NotePin(image oci.Image) {
	if c.m.cfg.IsHosted(image.Repository) {
		return
	}

	cache := c.m.cache
	all := record.ManifestKey(image.Repository, oci.Reference{Tag: image.Tag}, nil)
	classes := cache.Classes(image.Repository, image.Tag)
	classes[all], _ = cache.Get(all)
	for k, e := range classes {
		switch {
		case e.Digest == image.Digest:
			e.Expired = true
			cache.Set(k, e)
		case c.m.cfg.Server: // a rejection wins a tie, so the mark outranks e but not a later poll
			mark := record.GoneEntry(record.TagMoved, time.Now())
			mark.Digest = image.Digest
			mark.Stamp = max(e.Stamp, 1)
			cache.Replace(k, mark)
		default:
			cache.Remove(k)
		}
	}

	if poll, ok := cache.Get(pollKey(all)); ok && !poll.Gone && poll.Digest != image.Digest {
		void := record.GoneEntry(record.TagMoved, poll.At)
		void.Stamp = poll.Stamp + 1
		cache.Replace(pollKey(all), void)
	}
}
