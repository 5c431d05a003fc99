package access

import (
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/support/lru"
)

const (
	// leeway is the tolerated clock skew between the token service and this node.
	leeway = time.Minute
	// tokenTTL is how long a verified token is cached.
	tokenTTL = time.Minute
	// maxTokens bounds how many valid tokens are cached.
	maxTokens = 4096
)

// algorithms are the accepted signature algorithms. "none" and the symmetric algorithms are deliberately excluded.
var algorithms = []jose.SignatureAlgorithm{
	jose.ES256, jose.ES384, jose.ES512, jose.RS256, jose.RS384, jose.RS512, jose.PS256, jose.PS384, jose.PS512,
	jose.EdDSA,
}

// errInvalidToken reports an invalid token without revealing why.
var errInvalidToken = errors.New("invalid token")

// A TokenService is an external service that issues tokens for registries, as in the token authentication specification
// of the distribution project. All fields are required.
type TokenService struct {
	Realm   string `yaml:"realm"`   // the URL where clients get tokens
	Service string `yaml:"service"` // this registry's service name, and the required token audience
	Issuer  string `yaml:"issuer"`  // the required token issuer
	Keys    string `yaml:"keys"`    // certificates or public keys in PEM form, or a JWKS
}

// tokens checks the Bearer tokens of a TokenService.
type tokens struct {
	service TokenService
	secret  *auth.Secret
	keys    []jose.JSONWebKey
	valid   *lru.Cache[auth.Key, *token]
}

// A token holds the permissions of a verified Bearer token.
type token struct {
	Until   time.Time    `json:"until"` // expiry time, including leeway
	Access  []tokenGrant `json:"access,omitempty"`
	ListAll bool         `json:"catalog,omitempty"` // may read the repository list
}

// A tokenGrant allows actions on one repository.
type tokenGrant struct {
	Path  string      `json:"path"`
	Allow auth.Action `json:"allow"`
}

// newTokens checks the settings of a token service, and returns a verifier for its tokens.
func newTokens(service TokenService) (*tokens, error) {
	for _, text := range []string{service.Realm, service.Service, service.Issuer} {
		if text == "" || strings.ContainsAny(text, "\"\\") || auth.HasControl(text) {
			return nil, errors.New("the settings `realm`, `service`, `issuer` and `keys` are required; " +
				"`realm`, `service` and `issuer` must not contain quotes, backslashes or control characters")
		}
	}
	if u, err := url.Parse(service.Realm); err != nil ||
		!slices.Contains([]string{"http", "https"}, u.Scheme) || u.Host == "" || u.User != nil {
		return nil, errors.New("realm: expected a URL without credentials, such as https://auth.example.com/token")
	}
	keys, err := parseKeys([]byte(service.Keys))
	if err != nil {
		return nil, fmt.Errorf("keys: %w", err)
	}
	return &tokens{
		service: service, secret: auth.NewSecret(), keys: keys,
		valid: lru.New[auth.Key, *token](maxTokens, tokenTTL),
	}, nil
}

// check verifies the Bearer token in c and returns what it allows. It caches valid tokens for a short time. Every error
// is errInvalidToken; a nil t accepts no token. prefix is the farm's own name, which may precede repository names in a
// token.
func (t *tokens) check(c auth.Credential, prefix string, now time.Time) (*token, error) {
	text, ok := c.Bearer()
	if !ok || t == nil {
		return nil, errInvalidToken
	}
	k := t.secret.KeyOf(c)
	if valid, ok := t.valid.Get(k); ok && now.Before(valid.Until) {
		return valid, nil
	}
	valid, err := t.verify(text, prefix, now)
	if err != nil {
		return nil, errInvalidToken
	}
	t.valid.Set(k, valid)
	return valid, nil
}

// accessClaims holds the registry-specific claims of a JWT.
type accessClaims struct {
	Access []struct {
		Type    string   `json:"type"`
		Name    string   `json:"name"`
		Actions []string `json:"actions"`
	} `json:"access"`
}

// verify parses a token, checks its signature, issuer, audience and times, and returns what it allows. It rejects a
// token that never expires.
func (t *tokens) verify(text, prefix string, now time.Time) (*token, error) {
	parsed, err := jwt.ParseSigned(text, algorithms)
	if err != nil {
		return nil, err
	}
	if len(parsed.Headers) != 1 {
		return nil, errInvalidToken
	}
	var claims jwt.Claims
	var more accessClaims
	if !t.isSigned(parsed, &claims, &more) {
		return nil, errInvalidToken
	}
	if claims.Expiry == nil {
		return nil, errInvalidToken
	}
	err = claims.ValidateWithLeeway(jwt.Expected{
		Issuer: t.service.Issuer, AnyAudience: jwt.Audience{t.service.Service}, Time: now,
	}, leeway)
	if err != nil {
		return nil, err
	}
	valid := &token{Until: claims.Expiry.Time().Add(leeway)}
	for _, a := range more.Access {
		valid.grant(a.Type, a.Name, a.Actions, prefix)
	}
	return valid, nil
}

// isSigned reports whether one of the service's keys has signed the token. If so, it decodes the token's payload into
// claims. It does not check the issuer or the times.
func (t *tokens) isSigned(parsed *jwt.JSONWebToken, claims ...any) bool {
	id := parsed.Headers[0].KeyID
	for _, key := range t.keys {
		// Key IDs are optional: PEM keys have none, and some services omit them from tokens.
		otherID := id != "" && key.KeyID != "" && id != key.KeyID
		otherAlgorithm := key.Algorithm != "" && key.Algorithm != parsed.Headers[0].Algorithm
		if otherID || otherAlgorithm {
			continue
		}
		if parsed.Claims(key.Key, claims...) == nil {
			return true
		}
	}
	return false
}

// grant adds one entry of a token's access claim to t: the actions on a repository, or permission to read the
// repository list. It ignores entries of other kinds. prefix is the farm's own name, which is removed from the start of
// the repository name.
func (t *token) grant(kind, name string, actions []string, prefix string) {
	switch {
	case kind == "registry" && name == "catalog" && slices.Contains(actions, "*"):
		t.ListAll = true
	case kind == "repository":
		g := tokenGrant{Path: strings.TrimPrefix(name, prefix+"/")}
		for _, action := range actions {
			g.Allow |= parseTokenAction(action)
		}
		t.Access = append(t.Access, g)
	}
}

// parseTokenAction returns the actions for one word in a token's access claim: pull, push, delete or *. It returns 0
// for any other word.
func parseTokenAction(word string) auth.Action {
	switch word {
	case "pull":
		return auth.Read | auth.List
	case "push":
		return auth.Write
	case "delete":
		return auth.Delete
	case "*":
		return auth.RegistryActions
	}
	return 0
}

// allowed returns the actions that the token allows on the repository path. It returns 0 when the token does not name
// the repository, except that a token for the repository list allows List everywhere.
func (t *token) allowed(path string) auth.Action {
	actions := auth.Action(0)
	for _, g := range t.Access {
		if g.Path == path {
			actions |= g.Allow
		}
	}
	if t.ListAll {
		actions |= auth.List
	}
	return actions
}

// tokenScope returns the scope that a token needs for an action: "pull,push" for Write, "delete" for Delete, and
// otherwise "pull". A push needs pull, too, because clients first check which blobs exist.
func tokenScope(action auth.Action) string {
	switch action {
	case auth.Write:
		return "pull,push"
	case auth.Delete:
		return "delete"
	}
	return "pull"
}
