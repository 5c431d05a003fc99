package access

import (
	"context"
	"net/netip"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/support/lru"
)

const (
	// grantFresh is how long a Grant from another node is cached. A removed user may keep read access for this long.
	grantFresh = 2 * time.Minute
	// grantStale is how long a stale Grant is used for reads while no server is reachable.
	grantStale = 24 * time.Hour
	// grantRetry is the interval at which the servers are retried while a stale Grant is in use.
	grantRetry = 10 * time.Second
	// maxGrants and maxFailures limit how many Grants and failed logins are cached.
	maxGrants, maxFailures = 4096, 16384
	// maxRunning limits the concurrent password checks per client address, so that a flood of guesses cannot fill a
	// server's queue. maxPerAddress also counts the checks that wait for their turn.
	maxRunning, maxPerAddress = 8, 64
)

// A GrantFunc fetches the Grant for creds from an Authority. It returns an error if no server is reachable.
//
// isLocal reports whether the Authority runs on this node. A local Grant is fetched again for every request, so that
// permission changes take effect immediately.
type GrantFunc func(ctx context.Context, creds auth.Credential) (g Grant, isLocal bool, err error)

// grantCache fetches and caches clients' Grants. A failed login delays further attempts by the same user and address.
//
// A client that repeats a rejected password is not guessing, and is usually a job with an outdated secret. It neither
// waits nor delays others. A server still checks each attempt, because the password may have become valid.
type grantCache struct {
	fetch    GrantFunc
	secret   *auth.Secret
	grants   *lru.Cache[auth.Key, cachedGrant]
	verified *lru.Cache[clientCredential, struct{}] // verified logins, exempt from login delays
	rejected *lru.Cache[clientCredential, struct{}] // wrong passwords, exempt from login delays when repeated
	delays   loginDelays

	mu         sync.Mutex
	inFlight   map[auth.Key]*loginCheck // by credential
	perAddress map[netip.Addr]*addressQueue
}

// An addressQueue holds the password checks of one client address.
type addressQueue struct {
	checks  int           // running or waiting; guarded by grantCache.mu
	running chan struct{} // semaphore
}

type clientCredential struct {
	from       netip.Addr
	credential auth.Key
}

// A cachedGrant is the latest Grant for a credential. After freshUntil, it is used only if no server is reachable.
type cachedGrant struct {
	grant             *Grant
	freshUntil, until time.Time
}

// A loginCheck is an in-flight request for a server to verify a credential. Concurrent requests with the same
// credential share its result.
type loginCheck struct {
	queue     *addressQueue // nil if the check is not limited
	done      chan struct{} // closed when the fields below are set
	grant     *Grant
	err       error
	cancelled bool // the initiating request was cancelled before the check completed
}

func newGrantCache(fetch GrantFunc) *grantCache {
	return &grantCache{
		fetch:      fetch,
		secret:     auth.NewSecret(),
		grants:     lru.New[auth.Key, cachedGrant](maxGrants, 0),
		delays:     newLoginDelays(maxFailures),
		inFlight:   make(map[auth.Key]*loginCheck),
		perAddress: make(map[netip.Addr]*addressQueue),
		verified:   lru.New[clientCredential, struct{}](maxGrants, 0),
		rejected:   lru.New[clientCredential, struct{}](maxGrants, failureTTL),
	}
}

// grantOf returns the Grant for c's credential. The result is shared and must not be modified. An invalid credential is
// reported in Grant.Wrong rather than as an error.
//
// On a cache miss, grantOf waits for any failed-login delay and then for a server to check the credential. Concurrent
// calls with the same credential share one check.
func (l *grantCache) grantOf(ctx context.Context, c auth.Caller, action auth.Action) (*Grant, error) {
	credential := l.secret.KeyOf(c.Authorization)
	user, _, isPassword := c.Authorization.Basic()
	source := loginSource{from: auth.Network(c.Address)}
	if isPassword {
		source.user = l.secret.KeyOf(auth.Credential(user))
	}

	for {
		known, ok := l.grants.Get(credential)
		isFresh := ok && time.Now().Before(known.freshUntil) && known.grant.isUsableFor(action)
		if isFresh && known.grant.Open && action&^(auth.Read|auth.List) != 0 {
			// Never deny a write based on a cached Grant. The denial message tells the operator to add a user, and that
			// user must be able to write immediately.
			isFresh = !known.grant.ReadOnly && c.Local
		}

		mayBeGuess := isPassword && !l.wasVerified(source, credential)
		if isFresh && !mayBeGuess {
			return known.grant, nil
		}

		_, isRepeated := l.rejected.Get(clientCredential{source.from, credential})
		isLimited := isPassword && !isRepeated
		check, first, err := l.join(credential, source.from, isLimited)
		if err != nil {
			return nil, err
		}

		if first {
			check.grant, check.err = l.check(ctx, c.Authorization, credential, source, check.queue)
			check.cancelled = check.err != nil && ctx.Err() != nil
			l.finish(credential, check, source.from)
			return check.grant, check.err
		}

		select {
		case <-check.done:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		if !check.cancelled {
			return check.grant, check.err
		}
	}
}

// wasVerified reports whether a client at source's address has already logged in with credential. Only such clients
// skip the failed-login delay. If every cached credential skipped it, an attacker could test guesses against the cache
// at an unlimited rate.
func (l *grantCache) wasVerified(source loginSource, credential auth.Key) bool {
	_, ok := l.verified.Get(clientCredential{source.from, credential})
	return ok
}

// join returns the in-flight check for credential, creating one if necessary. For a new check, it returns first ==
// true, and the caller must query a server and then call finish. If isLimited is set, join returns a
// TooManyLoginsError if the client's address already has maxPerAddress such checks in flight.
func (l *grantCache) join(
	credential auth.Key, from netip.Addr, isLimited bool) (check *loginCheck, first bool, err error,
) {
	l.mu.Lock()
	defer l.mu.Unlock()

	if check := l.inFlight[credential]; check != nil {
		return check, false, nil
	}

	check = &loginCheck{done: make(chan struct{})}
	if isLimited {
		if l.perAddress[from] == nil {
			l.perAddress[from] = &addressQueue{running: make(chan struct{}, maxRunning)}
		}
		check.queue = l.perAddress[from]
		if check.queue.checks >= maxPerAddress {
			return nil, false, &auth.TooManyLoginsError{RetryAfter: time.Second}
		}
		check.queue.checks++
	}

	l.inFlight[credential] = check
	return check, true, nil
}

// finish removes a check created by join, releases its per-address slot and wakes all waiters.
func (l *grantCache) finish(credential auth.Key, check *loginCheck, from netip.Addr) {
	l.mu.Lock()
	delete(l.inFlight, credential)
	if check.queue != nil {
		if check.queue.checks--; check.queue.checks == 0 {
			delete(l.perAddress, from)
		}
	}
	l.mu.Unlock()
	close(check.done)
}

// check fetches the Grant for creds from a server and caches it if the credentials are valid. If no server is
// reachable, it falls back to the cached Grant, marked as unconfirmed.
//
// queue is set for a password that has not been rejected before. To slow down guessing, check then waits for its turn
// and for any failed-login delay, and increases the delay if the password is wrong. A password that was already
// verified for the client's address skips the delay, and a correct password resets it.
func (l *grantCache) check(
	ctx context.Context, creds auth.Credential, credential auth.Key, source loginSource, queue *addressQueue,
) (*Grant, error) {
	isLimited := queue != nil
	if isLimited {
		select {
		case queue.running <- struct{}{}:
			defer func() { <-queue.running }()
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}

	own := clientCredential{source.from, credential}
	_, _, isPassword := creds.Basic()
	known, isKnown := l.grants.Get(credential)
	if isLimited && !(isKnown && l.wasVerified(source, credential)) {
		if err := l.delays.wait(ctx, source); err != nil {
			return nil, err
		}
	}

	sent := time.Now()
	g, isLocal, err := l.fetch(ctx, creds)
	now := time.Now()
	switch {
	case err != nil && isKnown && now.Before(known.until) && ctx.Err() == nil:
		last := *known.grant
		last.unconfirmed = err
		l.remember(credential, cachedGrant{&last, now.Add(grantRetry), known.until})
		l.verified.SetFor(own, struct{}{}, time.Until(known.until))
		return &last, nil
	case err != nil:
		return nil, err
	case g.RetryAfter > 0:
		return nil, &auth.TooManyLoginsError{RetryAfter: g.RetryAfter}
	case g.Wrong:
		l.grants.Remove(credential)
		if isLimited {
			l.delays.addFailure(source)
		}
		if isPassword {
			l.rejected.Set(own, struct{}{})
		}
		return &g, nil
	}

	if isPassword {
		l.delays.failed.Remove(source)
		l.rejected.Remove(own)
		l.verified.SetFor(own, struct{}{}, grantStale)
	}

	cached := cachedGrant{&g, now.Add(grantFresh), now.Add(grantStale)}
	if isLocal {
		cached.freshUntil = now
	}
	if g.Token != nil && g.Token.Until.Before(cached.until) {
		cached.until = g.Token.Until
	}
	if g.ValidFor > 0 && g.ValidFor < grantStale {
		cached.until = sent.Add(g.ValidFor)
	}
	l.remember(credential, cached)

	return &g, nil
}

func (l *grantCache) remember(credential auth.Key, cached cachedGrant) {
	l.grants.SetFor(credential, cached, time.Until(cached.until))
}
