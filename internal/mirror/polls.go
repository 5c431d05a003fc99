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

// latestAndPoll is like latest, but also returns the newest poll of k on this node or any server. The poll is zero if
// there is none. Both queries run concurrently, so that an unresponsive server delays the caller only once.
func (n *resolver) latestAndPoll(ctx context.Context, k cacheKey, r requestAuth) (e entry, ok bool, poll entry) {
	var query sync.WaitGroup
	if k.Kind == tracker.ResolveTag {
		query.Go(func() {
			own, _ := n.cache.Get(record.PollKey(k))
			poll = slices.MaxFunc(append(cachedOnServers(ctx, n.owners, record.PollKey(k)), own), entry.Compare)
		})
	}

	e, ok = n.latest(ctx, k, r)
	query.Wait()
	return e, ok, poll
}

// recordPoll stores the result of a poll of the tag k. found is zero if the poll failed with err. anonymousErr is the
// error of its attempt without credentials. It reports whether it has stored the result, or had already stored it.
func (n *resolver) recordPoll(ctx context.Context, k cacheKey, found oci.Descriptor, anonymousErr, err error) bool {
	if !n.cfg.Server {
		return false
	}

	isRejection := func(err error) bool { // a 403 may apply only to this host
		return oci.IsRejection(err) && !errors.Is(err, oci.ErrDenied)
	}

	var poll entry
	switch {
	case err == nil:
		isPrivate := isRejection(anonymousErr)
		access := record.Access{Private: isPrivate, Shared: isPrivate && n.upstreams.isShared(k.Repo)}
		content := record.Content{Digest: found.Digest, MediaType: found.MediaType, Size: found.Size}
		poll = record.NewFound(content, access, time.Now())
	case isRejection(anonymousErr) && isRejection(err): // the farm's password alone may have expired
		poll = record.NewDenied(time.Now())
	default:
		return false
	}

	newest, _, before := n.latestAndPoll(ctx, k, withoutCredentials)
	if anonymousErr != nil && poll.IsPublic() && before.Digest == poll.Digest {
		poll = poll.WithAccess(before.Access()) // the poll did not show whether the tag is public
	}

	entries := append(slices.Collect(maps.Values(n.cache.Classes(k.Repo, k.Ref.Tag))), newest)
	contradicts := func(e entry) bool {
		wasOpen := n.upstreams.isOpen(k.Repo, e) && !n.upstreams.isOpen(k.Repo, poll)
		differs := e.HasContent() && (e.Digest != poll.Digest || wasOpen) // recheckDenials handles rejections
		return (differs || e.Kind() == record.Pinned) && e.Compare(before) > 0
	}
	if poll.AgreesWith(before) && !slices.ContainsFunc(entries, contradicts) {
		return true
	}
	if !n.permits(withoutCredentials, k.Repo, poll) && n.isInconclusive(ctx, k, cmp.Or(err, anonymousErr)) {
		return false
	}

	entries = append(entries, before)
	if d, since := n.policy.KeptDigest(k.Repo, k.Ref.Tag); !d.IsZero() {
		entries = append(entries, record.NewKept(d, since))
	}
	n.cache.NotePoll(k, poll, entries)
	return true
}

// afterPoll returns the entry that the tag k resolves to in an outage. e is the tag's latest entry, and ok reports
// whether r permits it.
func (n *resolver) afterPoll(
	ctx context.Context, k cacheKey, r requestAuth, e entry, ok bool, poll entry,
) (entry, bool) {
	// The plan provides a keep rule's digest if no server responds, or if the leader runs an earlier release.
	d, since := n.policy.KeptDigest(k.Repo, k.Ref.Tag)
	if !poll.IsGone() && d != poll.Digest && since.After(poll.StampTime()) {
		poll = record.NewKept(d, since)
	}

	isSource := e.Kind() == record.Warmed && e.Digest == poll.Digest
	// Anonymous rejections never replace a private entry, so they may be more recent than the poll.
	isPrivate := !ok && e.IsPrivate() && e.Kind() != record.Warmed
	switch {
	case poll.Kind() == record.None, poll.Compare(e) <= 0 && !isSource:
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

	if poll.IsPrivate() && n.upstreams.isOpen(k.Repo, polled) {
		polled = polled.WithAccess(poll.Access())
	}
	return polled.AsOf(poll), mayRead
}
