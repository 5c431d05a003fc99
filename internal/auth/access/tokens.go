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
	leeway    = time.Minute
	tokenTTL  = time.Minute
	maxTokens = 4096
)

// algorithms are the accepted signature algorithms. "none" and the symmetric algorithms are deliberately excluded.
var algorithms = []jose.SignatureAlgorithm{
	jose.ES256, jose.ES384, jose.ES512, jose.RS256, jose.RS384, jose.RS512, jose.PS256, jose.PS384, jose.PS512,
	jose.EdDSA,
}

// errInvalidToken reports an invalid token without revealing why.
var errInvalidToken = errors.New("invalid token")

// A TokenService configures an external service that issues registry tokens, as defined by the Distribution token
// authentication specification. All fields are required.
type TokenService struct {
	Realm   string `yaml:"realm"`   // the URL where clients get tokens
	Service string `yaml:"service"` // this registry's service name, and the required token audience
	Issuer  string `yaml:"issuer"`  // the required token issuer
	Keys    string `yaml:"keys"`    // certificates or public keys in PEM form, or a JWKS
}

// tokens verifies Bearer tokens issued by a TokenService.
type tokens struct {
	service TokenService
	secret  *auth.Secret
	keys    []jose.JSONWebKey
	valid   *lru.Cache[auth.Key, *token]
}

// A token holds the permissions of a verified Bearer token.
type token struct {
	Until   time.Time    `json:"until"` // expiry time, including leeway
	Subject string       `json:"-"`     // only for events, which servers record
	Access  []tokenGrant `json:"access,omitempty"`
	ListAll bool         `json:"catalog,omitempty"` // may read the repository list
}

type tokenGrant struct {
	Path  string      `json:"path"`
	Allow auth.Action `json:"allow"`
}

func newTokens(service TokenService) (*tokens, error) {
	for _, text := range []string{service.Realm, service.Service, service.Issuer} {
		if text == "" || strings.ContainsAny(text, "\"\\") || auth.HasControl(text) {
			return nil, errors.New("the settings `realm`, `service`, `issuer` and `keys` are required; " +
				"`realm`, `service` and `issuer` must not contain quotes, backslashes or control characters")
		}
	}

	u, err := url.Parse(service.Realm)
	if err != nil || !slices.Contains([]string{"http", "https"}, u.Scheme) || u.Host == "" || u.User != nil {
		return nil, errors.New("realm: expected a URL without credentials, such as https://auth.example.com/token")
	}

	keys, err := parseKeys([]byte(service.Keys))
	if err != nil {
		return nil, fmt.Errorf("keys: %w", err)
	}

	return &tokens{
		service: service,
		secret:  auth.NewSecret(),
		keys:    keys,
		valid:   lru.New[auth.Key, *token](maxTokens, tokenTTL),
	}, nil
}

// check verifies the Bearer token in c and returns its permissions. Valid tokens are cached for tokenTTL. The prefix
// argument is the farm's name, which repository names in the token may include or omit. check returns errInvalidToken
// on any failure, or if t is nil.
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

// verify parses a token and returns its permissions. It checks the signature, issuer, audience and validity period, and
// rejects a token without an expiry time.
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
		Issuer:      t.service.Issuer,
		AnyAudience: jwt.Audience{t.service.Service},
		Time:        now,
	}, leeway)
	if err != nil {
		return nil, err
	}

	valid := &token{Subject: claims.Subject, Until: claims.Expiry.Time().Add(leeway)}
	for _, a := range more.Access {
		valid.grant(a.Type, a.Name, a.Actions, prefix)
	}

	return valid, nil
}

// isSigned reports whether the token is signed by one of the service's keys. If so, it decodes the payload into claims,
// but does not validate them.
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

// grant adds the permissions from one entry of the JWT's access claim to t. Unsupported entry types are ignored. If a
// repository name starts with the farm's name (prefix), that part is removed.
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

// parseTokenAction converts "pull", "push", "delete" or "*" from a token's access claim into an Action. It returns 0
// for any other string.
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

// allowed returns the actions that t allows on the repository at path. If t.ListAll is set, they always include List.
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

// tokenScope returns the token scope required for action. Write requires "pull" as well as "push", because clients
// check which blobs exist before pushing.
func tokenScope(action auth.Action) string {
	switch action {
	case auth.Write:
		return "pull,push"
	case auth.Delete:
		return "delete"
	}
	return "pull"
}
