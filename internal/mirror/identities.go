package mirror

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// requestAuth specifies which credentials a lookup may use. In a shared repository, the farm's credentials are always
// allowed.
type requestAuth struct {
	credentials bool   // allow client and farm credentials; the result may be private
	remote      bool   // on behalf of another node; use token instead of local credentials
	token       string // secret pull token; used for one query and never stored

	skipRejectionCache bool // a rejection does not mark the repository as private
	likelyPrivate      bool // try a client's credentials first; see identities
	isUnrecorded       bool // the result will not be cached, so it cannot make content public

	listedIn oci.Digest // a peer's unverified claim that this public manifest lists the digest; see requestAnonymously
}

// withoutCredentials is for lookups whose result any client may read. withCredentials is for lookups on behalf of a
// local client that is already authorized.
var (
	withoutCredentials = requestAuth{}
	withCredentials    = requestAuth{credentials: true}
)

// authOf returns the credentials that a server may use to answer q.
func authOf(q tracker.Query) requestAuth {
	if q.Anonymous {
		return requestAuth{listedIn: q.ListedIn}
	}
	return requestAuth{
		credentials:   true,
		remote:        true,
		token:         q.Token,
		likelyPrivate: q.LikelyPrivate && q.Kind == tracker.StatBlob,
		listedIn:      q.ListedIn,
	}
}

// key returns a string that identifies r, so that only lookups with the same permissions share a request.
func (r requestAuth) key() string {
	switch {
	case r.remote:
		return " remote " + r.token
	case r.credentials:
		return " local"
	}
	return ""
}

func bearer(token string) upstream.Secret { return upstream.Secret("Bearer " + token) }

// An identity specifies how an upstream request is authenticated: anonymously, as the farm, or as a client.
type identity struct {
	upstream.Identity
	anonymous bool
	shared    bool            // farm credentials for a shared repository
	ifPublic  bool            // farm credentials, used only to avoid the anonymous rate limit
	client    upstream.Secret // client credential; empty for other identities
}

// A rejection records the last anonymous request for a repository that the upstream rejected.
type rejection struct {
	err error
	at  time.Time
}

// assumedPrivateAge is the initial age of a repository link that is marked private without an anonymous attempt. The
// newest link prevails when servers copy each other's entries, so this keeps it from replacing a public link that
// another server has just recorded (P12). Private links do not expire, so the age causes no extra requests.
const assumedPrivateAge = time.Minute

// tryIdentities calls request with each identity that r permits, and returns the first successful entry. The entry is
// marked private if the request used credentials, unless the content is known to be public.
//
// If the upstream rejects or rate-limits every identity, tryIdentities prefers the last error for credentials to the
// error for anonymous access. Private content always fails anonymously, so that error would hide the actual cause.
func (u *Upstreams) tryIdentities(
	ctx context.Context, k cacheKey, r requestAuth, request func(identity, *upstream.Client) (record.Content, error),
) (entry, error) {
	client, err := u.client(k.Repo)
	if err != nil {
		return entry{}, err
	}

	identities := u.identities(client, k, r)
	if len(identities) == 0 {
		last, _ := u.rejections.Get(k.Repo)
		return entry{}, cmp.Or(last.err, oci.ErrUnauthorized)
	}

	var anonymousErr, credentialsErr error
	isPublic := sync.OnceValue(func() bool { // must be called after the anonymous request
		return isRateLimited(anonymousErr) && !k.IsList() && client.IsPublic(ctx, k.Repo.Path)
	})

	for _, who := range identities {
		if who.ifPublic && !isPublic() {
			continue
		}

		sent := time.Now()
		send := func(c *upstream.Client) (record.Content, error) { return request(who, c) }
		var found record.Content
		if who.anonymous {
			found, err = u.requestAnonymously(ctx, k, r, client.As(who.Identity), sent, send)
			anonymousErr = err
		} else {
			found, err = send(client.As(who.Identity))
		}
		if who.anonymous && !r.skipRejectionCache {
			u.recordAnonymousResult(k, err)
		}

		if err == nil {
			isHidden := isMissing(anonymousErr) && !k.IsList()
			if isHidden && !r.skipRejectionCache {
				u.recordRejection(k, rejection{anonymousErr, sent})
			}

			if r.likelyPrivate && identities[0].client != "" && !who.anonymous && anonymousErr == nil {
				sent = sent.Add(-assumedPrivateAge)
			}
			e := record.NewFound(found, record.Access{Private: !who.anonymous && !isPublic(), Shared: who.shared}, sent)
			if isRateLimited(anonymousErr) {
				e = u.keepOpen(k, e)
			}
			return e, nil
		}

		if who.ifPublic && oci.IsDenial(err) {
			err = anonymousErr
		}
		if who.client != "" && errors.Is(err, oci.ErrUnauthorized) {
			u.credentials.remove(k.Repo, who.client)
		}
		if ctx.Err() != nil || !credentialMayHelp(err) {
			return entry{}, err
		}
		if !who.anonymous && !who.ifPublic {
			credentialsErr = err
		}
	}

	return entry{}, cmp.Or(credentialsErr, err)
}

// keepOpen returns e with the access of the cached entry for k, if that entry is public or shared and has the same
// digest. This prevents such content from being marked private when a rate limit forces the use of credentials.
func (u *Upstreams) keepOpen(k cacheKey, e entry) entry {
	before, _ := u.cache.Get(k)
	if e.IsPrivate() && !k.IsList() && before.Digest == e.Digest && u.wasOpen(k) {
		return e.WithAccess(before.Access())
	}
	return e
}

// rejectionTTL is the maximum time that a repository is treated as private after the upstream rejects an anonymous
// request.
const rejectionTTL = time.Minute

// identities returns the identities that r permits, in the order in which to try them. Anonymous access normally comes
// first, because its result shows whether the content is public. To avoid a failed request for every layer of a private
// image, it is omitted after a recent rejection, and comes after a client's credentials if the blob is likely to be
// private (ADR 11).
func (u *Upstreams) identities(client *upstream.Client, k cacheKey, r requestAuth) []identity {
	var authenticated []identity
	shared := u.isShared(k.Repo)
	hasFarm := client.HasCredentials(k.Repo.Path)
	if shared && hasFarm {
		authenticated = append(authenticated, identity{Identity: upstream.Farm(), shared: true})
	}
	if r.token != "" {
		authenticated = append(authenticated,
			identity{Identity: upstream.ClientIdentity(bearer(r.token)), client: bearer(r.token)})
	}
	if r.credentials && !r.remote {
		for _, secret := range u.credentials.list(k.Repo) {
			authenticated = append(authenticated, identity{Identity: upstream.ClientIdentity(secret), client: secret})
		}
		if !shared && hasFarm {
			authenticated = append(authenticated, identity{Identity: upstream.Farm()})
		}
	}

	if u.skipsAnonymous(k, len(authenticated) > 0) {
		return authenticated
	}

	open := []identity{{Identity: upstream.Anonymous(), anonymous: true}}
	if !shared && hasFarm {
		open = append(open, identity{Identity: upstream.Farm(), ifPublic: true})
	}

	startsWithClient := len(authenticated) > 0 && authenticated[0].client != ""
	if r.likelyPrivate && startsWithClient && !u.wasPublic(k) {
		return append(authenticated, open...)
	}
	return append(open, authenticated...)
}

// skipsAnonymous reports whether a recent rejection makes an anonymous request for k unnecessary.
//
// If there are no credentials to fall back on, a rejection applies only to its own key, and expires sooner. If it
// applied to other keys, a public tag in a partly public repository would appear private, and any token that can read
// the tag would gain a permission for the whole repository (P6).
func (u *Upstreams) skipsAnonymous(k cacheKey, hasCredentials bool) bool {
	last, rejected := u.rejections.Get(k.Repo)
	if !rejected || time.Since(last.at) >= rejectionTTL || u.wasPublic(k) {
		return false
	}

	if hasCredentials {
		return true
	}
	at, rejected := u.rejectedKeys.Get(k)
	return rejected && time.Since(at) < u.config(k.Repo).TagTTL
}

func (u *Upstreams) recordAnonymousResult(k cacheKey, err error) {
	switch {
	case err == nil && !k.IsList():
		u.rejections.Remove(k.Repo)
	case isRepositoryDenial(k, err):
		u.recordRejection(k, rejection{err, time.Now()})
	}
}

func (u *Upstreams) recordRejection(k cacheKey, r rejection) {
	u.rejections.Set(k.Repo, r)
	if k.Kind != tracker.StatBlob { // lookUpOpen caches blob denials
		u.rejectedKeys.Set(k, r.at)
	}
}

// isRepositoryDenial reports whether the error of an anonymous request for k suggests a private repository. Upstreams
// may deny access to lists and individual layers even in public repositories.
func isRepositoryDenial(k cacheKey, err error) bool {
	forbiddenLayer := k.Kind == tracker.StatBlob && errors.Is(err, oci.ErrDenied)
	return oci.IsDenial(err) && !k.IsList() && !forbiddenLayer
}

// isShared reports whether repo is configured as shared, so that any client may read it using the farm's credentials.
func (u *Upstreams) isShared(repo oci.Repository) bool {
	return slices.ContainsFunc(u.config(repo).Shared, func(p auth.Pattern) bool { return p.Match(repo.Path) })
}

// isOpen reports whether every client may read the entry e of repo, because it is public or shared.
func (u *Upstreams) isOpen(repo oci.Repository, e entry) bool {
	if e.IsPrivate() {
		return e.Access().Shared && u.isShared(repo)
	}
	return e.IsPublic()
}

// wasOpen reports whether the cached entry for k is public or shared.
func (u *Upstreams) wasOpen(k cacheKey) bool {
	e, _ := u.cache.Get(k)
	return u.isOpen(k.Repo, e)
}

func (u *Upstreams) wasPublic(k cacheKey) bool {
	e, _ := u.cache.Get(k)
	return e.IsPublic()
}
