package mirror

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/upstream"
)

const (
	// maxCredentialRepositories limits the number of repositories with cached client credentials. Each holds up to
	// maxCredentialsPerKind passwords and the same number of tokens.
	maxCredentialRepositories, maxCredentialsPerKind = 4096, 4
	// credentialTTL is how long a client's credentials are cached for fetching content on its behalf. Tokens are rarely
	// valid for longer.
	credentialTTL = 5 * time.Minute
	// pullTokenTimeout limits the time spent obtaining a pull token before querying another node. It is short so that
	// this node still has time to fall back to the upstream.
	pullTokenTimeout = 2 * time.Second
)

// ClientCredentials is an in-memory cache of client credentials that an upstream has recently accepted. This node uses
// them to fetch content that the farm's credentials cannot read. It implements tracker.Credentials.
//
// A client's password never leaves this node. Other nodes receive a pull token scoped to one repository, which they use
// for a single request and then discard (ADR 11).
type ClientCredentials struct {
	client func(oci.Repository) (*upstream.Client, error)
	warmed *lru.Cache[oci.Repository, struct{}] // private repositories being warmed by an operator

	mu       sync.Mutex
	accepted map[oci.Repository][]acceptedCredential // local clients' credentials, newest first
}

type acceptedCredential struct {
	authorization upstream.Secret
	until         time.Time
}

// isToken reports whether the credential is a token rather than a username and password.
func (c acceptedCredential) isToken() bool {
	scheme, _, _ := strings.Cut(string(c.authorization), " ")
	return !strings.EqualFold(scheme, "Basic")
}

func newClientCredentials(client func(oci.Repository) (*upstream.Client, error)) *ClientCredentials {
	return &ClientCredentials{
		client:   client,
		accepted: make(map[oci.Repository][]acceptedCredential),
		warmed:   lru.New[oci.Repository, struct{}](maxCredentialRepositories, credentialTTL),
	}
}

// PullToken implements tracker.Credentials. It obtains a token that lets another node pull from repo. It tries the
// cached client credentials, newest first. If an operator is warming repo, it then tries the farm's credentials.
//
// It returns "", nil if there are no credentials to try, and the last error if none succeed within pullTokenTimeout.
func (c *ClientCredentials) PullToken(ctx context.Context, repo oci.Repository) (string, error) {
	client, err := c.client(repo)
	if err != nil {
		return "", nil // the caller's query will report the unknown upstream
	}

	ctx, cancel := context.WithTimeout(ctx, pullTokenTimeout)
	defer cancel()

	var identities []upstream.Identity
	for _, authorization := range c.list(repo) {
		identities = append(identities, upstream.ClientIdentity(authorization))
	}
	if _, ok := c.warmed.Get(repo); ok {
		identities = append(identities, upstream.Farm())
	}

	for _, who := range identities {
		var token upstream.Secret
		if token, _, err = client.As(who).PullToken(ctx, repo.Path); err == nil {
			return string(token), nil
		}
	}

	return "", err
}

// list returns the unexpired client credentials for repo, newest first.
func (c *ClientCredentials) list(repo oci.Repository) []upstream.Secret {
	c.mu.Lock()
	defer c.mu.Unlock()

	var out []upstream.Secret
	now := time.Now()
	for _, one := range c.accepted[repo] {
		if now.Before(one.until) {
			out = append(out, one.authorization)
		}
	}
	return out
}

// add caches a client credential for repo until credentialTTL expires, evicting other credentials if necessary.
// Passwords and tokens have separate limits, so that one client's tokens cannot evict other clients' passwords.
func (c *ClientCredentials) add(repo oci.Repository, authorization upstream.Secret) {
	c.mu.Lock()
	defer c.mu.Unlock()

	added := acceptedCredential{authorization, time.Now().Add(credentialTTL)}
	same := 0
	list := slices.DeleteFunc(c.accepted[repo], func(one acceptedCredential) bool {
		if one.authorization == authorization {
			return true
		}
		if one.isToken() == added.isToken() {
			same++
		}
		return one.isToken() == added.isToken() && same >= maxCredentialsPerKind
	})

	if _, ok := c.accepted[repo]; !ok && len(c.accepted) >= maxCredentialRepositories {
		c.evict()
	}
	c.accepted[repo] = slices.Insert(list, 0, added)
}

// remove drops a credential that the upstream has rejected for repo.
func (c *ClientCredentials) remove(repo oci.Repository, authorization upstream.Secret) {
	c.mu.Lock()
	defer c.mu.Unlock()
	list := slices.DeleteFunc(c.accepted[repo], func(one acceptedCredential) bool {
		return one.authorization == authorization
	})
	c.accepted[repo] = list
	if len(list) == 0 {
		delete(c.accepted, repo)
	}
}

// evict makes room for one more repository. It first removes repositories whose credentials have all expired, and then
// arbitrary repositories if necessary. The caller holds mu.
func (c *ClientCredentials) evict() {
	now := time.Now()
	for repo, list := range c.accepted {
		if !now.Before(list[0].until) {
			delete(c.accepted, repo)
		}
	}

	for repo := range c.accepted {
		if len(c.accepted) < maxCredentialRepositories {
			return
		}
		delete(c.accepted, repo)
	}
}
