package upstream

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
)

// An Identity determines whose credentials an upstream request uses: the farm's, a client's, or none. The zero Identity
// is the farm.
type Identity struct {
	kind          identityKind
	authorization Secret // the client's Authorization header
}

type identityKind int

const (
	identityFarm identityKind = iota
	identityAnonymous
	identityClient
)

// Anonymous returns the identity that never sends credentials.
func Anonymous() Identity { return Identity{kind: identityAnonymous} }

// Farm returns the farm's own identity, which uses the credentials in Config. Requests are anonymous for repositories
// that have no configured credentials.
func Farm() Identity { return Identity{} }

// ClientIdentity returns the identity of the client that sent the given Authorization header. It returns Anonymous if
// the header is empty.
//
// A Bearer token is sent to the registry unchanged. Basic credentials are sent to the token service, or to the registry
// itself if it uses Basic authentication. With any other scheme, requests fail with oci.ErrUnauthorized without being
// sent.
func ClientIdentity(authorization Secret) Identity {
	if strings.TrimSpace(string(authorization)) == "" {
		return Anonymous()
	}
	return Identity{kind: identityClient, authorization: authorization}
}

// String returns "farm", "client" or "anonymous". It never reveals credentials.
func (i Identity) String() string {
	switch i.kind {
	case identityAnonymous:
		return "anonymous"
	case identityClient:
		return "client"
	}
	return "farm"
}

// GoString returns i.String(), so that %#v does not reveal credentials.
func (i Identity) GoString() string { return i.String() }

// LogValue returns i.String(), so that logs do not reveal credentials.
func (i Identity) LogValue() slog.Value { return slog.StringValue(i.String()) }

// As returns a Client for the same upstream that authenticates as i. The new Client shares connections, limits, health
// and counters with c, but tokens and redirects are cached per identity. As is cheap, and its result does not need to
// be closed.
func (c *Client) As(i Identity) *Client {
	view := &Client{registry: c.registry, identity: i.kind}
	if i.kind == identityClient {
		view.clientAuthorizer = c.authorizers.Load().forClient(i.authorization)
	}
	return view
}

func (c *Client) authorizer(path string) *authorizer {
	if c.clientAuthorizer != nil {
		return c.clientAuthorizer
	}

	all := c.authorizers.Load()
	if c.identity == identityFarm {
		for _, rule := range all.rules {
			if rule.match.Match(path) {
				return rule.authorizer
			}
		}
	}
	return all.anonymous
}

// HasCredentials reports whether requests for the repository at path can carry credentials.
func (c *Client) HasCredentials(path string) bool {
	a := c.authorizer(path)
	return a.source != nil || a.clientToken != ""
}

// Reload rereads the upstream's certificate files and discards the cached credentials, tokens and redirects of all
// identities. hostCAs is the result of ReadHostCAs, or nil. On error, the old certificates remain in use. In-flight
// requests are not affected.
func (c *Client) Reload(hostCAs *x509.CertPool) error {
	c.readingCAs.Lock()
	defer c.readingCAs.Unlock()

	old := c.transports.Load()
	t, err := newTransports(c.cfg, c.guard, hostCAs)
	if err == nil {
		c.transports.Store(t)
	}

	c.authorizers.Store(newAuthorizers(c.registry))
	old.closeIdle()
	return err
}

const (
	maxRedirectTargets = 4096             // cached redirects per identity, except client identities
	maxClients         = 256              // client identities with cached tokens
	clientTTL          = 30 * time.Minute // idle time before a client identity is evicted
	maxClientTokens    = 16               // per client
	maxClientRedirects = 64               // per client
)

type authorizers struct {
	anonymous *authorizer
	rules     []ruleAuthorizer
	// clients is keyed by an HMAC of the Authorization header, so that the keys contain no secrets.
	clients *lru.Cache[[sha256.Size]byte, *authorizer]
	hmacKey []byte
}

type ruleAuthorizer struct {
	match      auth.Pattern
	authorizer *authorizer
}

func newAuthorizers(r *registry) *authorizers {
	all := &authorizers{
		anonymous: newAuthorizer(r, maxTokens, maxRedirectTargets),
		clients:   lru.New[[sha256.Size]byte, *authorizer](maxClients, clientTTL),
		hmacKey:   []byte(rand.Text()),
	}

	for _, rule := range r.cfg.rules() {
		a := newAuthorizer(r, maxTokens, maxRedirectTargets)
		a.source = &cachedSource{source: rule.Source}
		a.isFarm = true
		a.lacksCertificate = false
		all.rules = append(all.rules, ruleAuthorizer{rule.Match, a})
	}

	return all
}

func (all *authorizers) forClient(authorization Secret) *authorizer {
	mac := hmac.New(sha256.New, all.hmacKey)
	_, _ = mac.Write([]byte(authorization))
	key := [sha256.Size]byte(mac.Sum(nil))
	a, ok := all.clients.Get(key)
	if !ok {
		return all.clients.GetOrSet(key, all.newClient(string(authorization)))
	}
	all.clients.Set(key, a) // refresh the TTL
	return a
}

// newClient returns the authorizer for a client's Authorization header. If the header is invalid, the authorizer fails
// every request.
func (all *authorizers) newClient(authorization string) *authorizer {
	a := newAuthorizer(all.anonymous.registry, maxClientTokens, maxClientRedirects)
	scheme, value, _ := strings.Cut(strings.TrimSpace(authorization), " ")
	value = strings.TrimSpace(value)

	switch strings.ToLower(scheme) {
	case schemeBearer:
		a.malformed = !validToken(value)
		if !a.malformed {
			// Copy the token. A substring would keep the whole header, which may be very large, in the cache.
			a.clientToken = strings.Clone(value)
		}
	case schemeBasic:
		creds, err := parseBasic(value)
		a.source = &cachedSource{source: creds}
		a.malformed = err != nil
	default:
		a.malformed = true
	}

	return a
}

// errBasic deliberately omits the header, which may contain a password.
var errBasic = errors.New("no Basic credentials")

// parseBasic decodes the base64 part of a Basic Authorization header.
func parseBasic(value string) (Credentials, error) {
	if len(value) > oci.MaxTokenBytes {
		return Credentials{}, errBasic
	}

	raw, err := base64.StdEncoding.DecodeString(value)
	if err != nil {
		return Credentials{}, errBasic
	}

	name, password, ok := strings.Cut(string(raw), ":")
	creds := Credentials{Username: name, Password: Secret(password)}
	if !ok || name == "" || creds.validate() != nil {
		return Credentials{}, errBasic
	}
	return creds, nil
}

// rules returns c.Credentials, followed by a catch-all rule if a username or client certificate is configured. Requests
// that match no rule are anonymous, so without the catch-all they would not present the certificate.
func (c Config) rules() []Rule {
	rules := c.Credentials
	if c.Username != "" || c.CertFile != "" {
		all, err := auth.ParsePattern("*")
		if err != nil {
			panic(fmt.Sprintf("parse pattern *: %v", err)) // the pattern is constant and valid
		}
		rules = append(rules[:len(rules):len(rules)],
			Rule{all, Credentials{Username: c.Username, Password: c.Password}})
	}
	return rules
}
