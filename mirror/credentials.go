package mirror

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/lru"
	"github.com/pullonce/pullonce/oci"
	"github.com/pullonce/pullonce/upstream"
)

const (
	// maxCredentialRepositories bounds the repositories for which clients' credentials are kept. For each of them, credentialsEach logins and
	// as many tokens are kept.
	maxCredentialRepositories, credentialsEach = 4096, 4
	// tokensOfNode is how many tokens of another node are kept, and maxToken the largest one in bytes. Few registries accept longer headers.
	tokensOfNode, maxToken = 64, 16 << 10
	// credentialFor is how long a client's credential is used to fetch content for it. Tokens rarely last longer.
	credentialFor = 5 * time.Minute
	// pullTokenTimeout is how long a question to another node waits for its token. Then this node asks the upstream itself,
	// which must still answer in time.
	pullTokenTimeout = 2 * time.Second
)

// ClientCredentials keeps credentials of clients that an upstream has accepted for a repository a moment ago, and tokens
// that other nodes have sent for their clients. With them this node, or the owner of a blob, fetches content that the
// farm's own credential cannot read. They are kept in memory only. It implements tracker.Credentials.
//
// A client's login never leaves this node. Other nodes get a token for pulls from one repository.
type ClientCredentials struct {
	client func(oci.Repository) (*upstream.Client, error)
	warmed *lru.Cache[oci.Repository, struct{}] // private repositories that this node fetches for an operator now

	mu       sync.Mutex
	accepted map[oci.Repository][]acceptedCredential                     // of this node's clients, the latest first
	tokens   map[tokenSource]*lru.Cache[oci.Repository, upstream.Secret] // by the node that has sent them, so that none can replace those of others
}

// A tokenSource names the tokens of one other node. A member can send any text as a token, also by way of a trusted node. A
// token is proven if the upstream has accepted it, from this node or from a trusted one.
type tokenSource struct {
	node   string
	proven bool
}

type acceptedCredential struct {
	authorization upstream.Secret
	until         time.Time
}

// isToken reports whether the credential is a token, and not a user with a password. A client can have any number of tokens.
func (c acceptedCredential) isToken() bool {
	scheme, _, _ := strings.Cut(string(c.authorization), " ")
	return !strings.EqualFold(scheme, "Basic")
}

func newClientCredentials(client func(oci.Repository) (*upstream.Client, error)) *ClientCredentials {
	return &ClientCredentials{
		client: client, accepted: make(map[oci.Repository][]acceptedCredential),
		warmed: lru.New[oci.Repository, struct{}](maxCredentialRepositories, credentialFor),
		tokens: make(map[tokenSource]*lru.Cache[oci.Repository, upstream.Secret]),
	}
}

// PullToken implements tracker.Credentials: it gets a token for pulls from repo, for use by another node. The token belongs
// to the client that was accepted last, or to an earlier one if the upstream gives none for that client. Without an accepted
// client, PullToken returns "" and no error. When no client gets a token within pullTokenTimeout, it returns the last error.
// While an operator warms repo, the farm's own credential counts as the last client.
func (c *ClientCredentials) PullToken(ctx context.Context, repo oci.Repository) (string, error) {
	client, err := c.client(repo)
	if err != nil {
		return "", nil // the request itself reports the error
	}
	ctx, cancel := context.WithTimeout(ctx, pullTokenTimeout)
	defer cancel()
	var identities []upstream.Identity
	for _, authorization := range c.list(repo, false) {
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

// Learn implements tracker.Credentials. It keeps the latest token of each node for a repository, in memory and for
// credentialFor. It ignores very long tokens, unknown upstreams, and repositories for which the farm has its own credential.
func (c *ClientCredentials) Learn(node string, repo oci.Repository, token string) {
	c.keep(tokenSource{node: node}, repo, token)
}

// ForgetTokens deletes the tokens of all other nodes. These send a token again with their next question.
func (c *ClientCredentials) ForgetTokens() {
	c.mu.Lock()
	defer c.mu.Unlock()
	clear(c.tokens)
}

// keep stores a token for repo under from, with the limits that Learn describes.
func (c *ClientCredentials) keep(from tokenSource, repo oci.Repository, token string) {
	if client, err := c.client(repo); err != nil || client.HasCredentials(repo.Path) || len(token) > maxToken {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.tokens[from] == nil {
		c.tokens[from] = lru.New[oci.Repository, upstream.Secret](tokensOfNode, credentialFor)
	}
	c.tokens[from].Set(repo, upstream.Secret("Bearer "+token))
}

// list returns the credentials of this node's clients that the upstream has accepted for repo and that have not expired here,
// the latest first. With ofOthers, the tokens of credentialsEach other nodes follow, the proven ones first.
func (c *ClientCredentials) list(repo oci.Repository, ofOthers bool) []upstream.Secret {
	c.mu.Lock()
	defer c.mu.Unlock()
	var out []upstream.Secret
	now := time.Now()
	for _, one := range c.accepted[repo] {
		if now.Before(one.until) {
			out = append(out, one.authorization)
		}
	}
	if !ofOthers {
		return out
	}
	most := len(out) + credentialsEach
	for _, proven := range []bool{true, false} {
		for from, tokens := range c.tokens { // in random order
			if token, ok := tokens.Get(repo); ok && from.proven == proven && len(out) < most && !slices.Contains(out, token) {
				out = append(out, token)
			}
		}
	}
	return out
}

// isProven reports whether authorization is a credential of this node's clients for repo, or a proven token of another node.
func (c *ClientCredentials) isProven(repo oci.Repository, authorization upstream.Secret) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for from, tokens := range c.tokens {
		if token, _ := tokens.Get(repo); from.proven && token == authorization {
			return true
		}
	}
	return slices.ContainsFunc(c.accepted[repo], func(one acceptedCredential) bool { return one.authorization == authorization })
}

// add stores a credential of one of this node's clients for repo, in memory and for credentialFor. When there are too many, add drops
// the oldest one of the same kind, or all credentials of another repository. Logins and tokens are counted separately: otherwise a client
// could replace the logins of all others by tokens.
func (c *ClientCredentials) add(repo oci.Repository, authorization upstream.Secret) {
	c.mu.Lock()
	defer c.mu.Unlock()
	added, same := acceptedCredential{authorization, time.Now().Add(credentialFor)}, 0
	list := slices.DeleteFunc(c.accepted[repo], func(one acceptedCredential) bool {
		if one.authorization == authorization {
			return true
		}
		if one.isToken() == added.isToken() {
			same++
		}
		return one.isToken() == added.isToken() && same >= credentialsEach
	})
	if _, ok := c.accepted[repo]; !ok && len(c.accepted) >= maxCredentialRepositories {
		c.evict()
	}
	c.accepted[repo] = slices.Insert(list, 0, added)
}

// remove drops a credential that the upstream has refused for repo.
func (c *ClientCredentials) remove(repo oci.Repository, authorization upstream.Secret) {
	c.mu.Lock()
	defer c.mu.Unlock()
	list := slices.DeleteFunc(c.accepted[repo], func(one acceptedCredential) bool { return one.authorization == authorization })
	if c.accepted[repo] = list; len(list) == 0 {
		delete(c.accepted, repo)
	}
	for _, tokens := range c.tokens {
		if token, ok := tokens.Get(repo); ok && token == authorization {
			tokens.Remove(repo)
		}
	}
}

// evict drops all expired credentials. If there are still too many repositories, it drops the credentials of arbitrary
// ones until there is room for one more. The caller holds mu.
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
