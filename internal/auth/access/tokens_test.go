package access_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/auth/access"
)

// tokenService is a fake external service that issues signed tokens.
type tokenService struct {
	t         testing.TB
	algorithm jose.SignatureAlgorithm
	key       crypto.Signer
	id        string
}

func newTokenService(t testing.TB) tokenService {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return tokenService{t, jose.ES256, key, ""}
}

// keys returns the service's public key in PEM form.
func (s tokenService) keys() string {
	s.t.Helper()
	der, err := x509.MarshalPKIXPublicKey(s.key.Public())
	if err != nil {
		s.t.Fatal(err)
	}
	return string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: der}))
}

type claims map[string]any

// grant returns token claims that allow actions on the named repository. Entries in changes override the default
// claims, and a nil value deletes a claim.
func grant(name string, actions []string, changes ...claims) claims {
	now := time.Now()
	c := claims{
		"iss":    "auth.example",
		"aud":    "farm",
		"sub":    "ci",
		"iat":    now.Unix(),
		"nbf":    now.Unix(),
		"exp":    now.Add(5 * time.Minute).Unix(),
		"access": []any{map[string]any{"type": "repository", "name": name, "actions": actions}},
	}

	for _, change := range changes {
		for key, value := range change {
			if c[key] = value; value == nil {
				delete(c, key)
			}
		}
	}
	return c
}

func (s tokenService) token(c claims) auth.Credential {
	s.t.Helper()
	options := (&jose.SignerOptions{}).WithType("JWT")
	if s.id != "" {
		options = options.WithHeader("kid", s.id)
	}
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: s.algorithm, Key: s.key}, options)
	if err != nil {
		s.t.Fatal(err)
	}

	text, err := jwt.Signed(signer).Claims(map[string]any(c)).Serialize()
	if err != nil {
		s.t.Fatal(err)
	}
	return auth.Credential("Bearer " + text)
}

// tokenDocument returns an access configuration that has no rules and trusts a token service with the given keys.
func tokenDocument(keys string) string {
	return fmt.Sprintf(
		"token: {realm: \"https://auth.example/token\", service: farm, issuer: auth.example, keys: %s}\n", quote(keys))
}

// quote returns text as a JSON string, which is also valid YAML.
func quote(text string) string {
	raw, err := json.Marshal(text)
	if err != nil {
		panic(err) // marshaling a string cannot fail
	}
	return string(raw)
}

// withTokens returns a Policy that requires a token signed by one of the given keys for every action.
func withTokens(t testing.TB, keys string) *access.Policy {
	t.Helper()
	return newFarm(t, denyAll+tokenDocument(keys)).voter()
}

// denyAll is a rule that grants no permissions on any repository.
const denyAll = "rules: [{match: \"*\", who: [], allow: []}]\n"

func bearer(c auth.Credential) auth.Caller { return auth.Caller{Authorization: c} }

func TestTokenScopeLimitsAccess(t *testing.T) {
	s := newTokenService(t)
	p := withTokens(t, s.keys())

	for _, c := range []struct {
		name    string
		actions []string
		allowed auth.Action
	}{
		{"team/app", []string{"pull"}, auth.Read | auth.List},
		{"farm.internal/team/app", []string{"pull", "push"}, auth.Read | auth.Write | auth.List},
		{"team/app", []string{"delete"}, auth.Delete},
		{"team/app", []string{"*"}, auth.Read | auth.Write | auth.Delete | auth.List},
		{"team/app", []string{"else"}, 0},
		{"team", []string{"*"}, 0},
		{"team/app/debug", []string{"*"}, 0},
		{"farm.internal/cache/farm.internal/team/app", []string{"*"}, 0},
		{"", []string{"*"}, 0},
	} {
		token := s.token(grant(c.name, c.actions))
		for _, action := range []auth.Action{auth.Read, auth.Write, auth.Delete, auth.List} {
			err := p.Allow(t.Context(), request(bearer(token), "team/app", action))
			if (err == nil) != (c.allowed&action != 0) {
				t.Errorf("Allow(%v, %s) with a token for %v on %q = %v; want the allowed actions to be [%v]",
					action, "team/app", c.actions, c.name, err, c.allowed)
			}
			wantChallenge(t, err, `error="insufficient_scope"`)
		}
	}
}

// wantChallenge checks that err carries an authentication challenge that contains text. It ignores a nil error.
func wantChallenge(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil {
		return
	}
	unauthorized, ok := errors.AsType[*auth.UnauthorizedError](err)
	if !ok || !strings.Contains(unauthorized.Challenge, text) {
		t.Errorf("error = %#v; want a challenge containing %s", err, text)
	}
}

func TestActorOfTokenIsItsSubject(t *testing.T) {
	s := newTokenService(t)
	q := request(bearer(s.token(grant("team/app", []string{"push", "pull"}))), "team/app", auth.Write)
	q.ConfirmAt = time.Now()
	if actor, err := withTokens(t, s.keys()).Authorize(t.Context(), q); err != nil || actor.String() != "ci" {
		t.Errorf("Authorize() = %v, %v; want ci", actor, err)
	}
}

func TestTokenChallengeIncludesRealmAndScope(t *testing.T) {
	p := withTokens(t, newTokenService(t).keys())
	for action, scope := range map[auth.Action]string{
		auth.Read:   "pull",
		auth.Write:  "pull,push",
		auth.Delete: "delete",
	} {
		err := p.Allow(t.Context(), request(auth.Caller{}, "team/app", action))
		unauthorized, ok := errors.AsType[*auth.UnauthorizedError](err)
		want := `Bearer realm="https://auth.example/token",service="farm",scope="repository:team/app:` + scope + `"`
		if !ok || unauthorized.Challenge != want {
			t.Errorf("Allow(%v) without a token = %#v; want challenge %s", action, err, want)
		}
	}

	unauthorized, ok := errors.AsType[*auth.UnauthorizedError](p.Login(t.Context(), auth.Caller{}))
	if want := `Bearer realm="https://auth.example/token",service="farm"`; !ok || unauthorized.Challenge != want {
		t.Errorf("Login() without a token = %+v; want challenge %s", unauthorized, want)
	}
}

func TestTokenValidation(t *testing.T) {
	s, other := newTokenService(t), newTokenService(t)
	p := withTokens(t, s.keys())
	all := []string{"*"}
	ago := func(d time.Duration) int64 { return time.Now().Add(-d).Unix() }
	rsaKey, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	good := string(s.token(grant("team/app", all)))

	for _, c := range []struct {
		name     string
		creds    auth.Credential
		isBearer bool
	}{
		{"wrong key", other.token(grant("team/app", all)), true},
		{"wrong algorithm", tokenService{t, jose.RS256, rsaKey, ""}.token(grant("team/app", all)), true},
		{"wrong issuer", s.token(grant("team/app", all, claims{"iss": "auth.example.org"})), true},
		{"missing issuer", s.token(grant("team/app", all, claims{"iss": nil})), true},
		{"wrong audience", s.token(grant("team/app", all, claims{"aud": "other"})), true},
		{"wrong audience list", s.token(grant("team/app", all, claims{"aud": []string{"other", "farms"}})), true},
		{"missing audience", s.token(grant("team/app", all, claims{"aud": nil})), true},
		{"expired", s.token(grant("team/app", all, claims{"exp": ago(2 * time.Minute)})), true},
		{"missing expiry", s.token(grant("team/app", all, claims{"exp": nil})), true},
		{"not yet valid", s.token(grant("team/app", all, claims{"nbf": ago(-2 * time.Minute)})), true},
		{"corrupt signature", auth.Credential(good[:len(good)-10] + corrupt(good[len(good)-10:])), true},
		{"missing signature", auth.Credential(good[:strings.LastIndexByte(good, '.')+1]), true},
		{"unsigned token", unsigned(t, grant("team/app", all)), true},
		{"HMAC with public key", signedByPublic(t, s, grant("team/app", all)), true},
		{"malformed token", "Bearer abc", true},
		{"password instead of token", basic("ci", "x"), false},
	} {
		for range 2 { // the first attempt must not cache the token as valid
			err := p.Allow(t.Context(), request(bearer(c.creds), "team/app", auth.Read))
			if err == nil {
				t.Errorf("%s: Allow() = nil; want an error", c.name)
			}
			if c.isBearer {
				wantChallenge(t, err, `error="invalid_token"`)
			}
		}
	}

	for name, token := range map[string]auth.Credential{
		"multiple audiences":      s.token(grant("team/app", all, claims{"aud": []string{"other", "farm"}})),
		"issuer clock 30s behind": s.token(grant("team/app", all, claims{"exp": ago(30 * time.Second)})),
		"issuer clock 30s ahead":  s.token(grant("team/app", all, claims{"nbf": ago(-30 * time.Second)})),
		"unknown key ID":          tokenService{t, jose.ES256, s.key, "x"}.token(grant("team/app", all)),
	} {
		if err := p.Allow(t.Context(), request(bearer(token), "team/app", auth.Read)); err != nil {
			t.Errorf("%s: Allow() = %v; want nil", name, err)
		}
	}
}

func corrupt(text string) string {
	if text[0] == 'A' {
		return "B" + text[1:]
	}
	return "A" + text[1:]
}

func jwtPart(t testing.TB, value any) string {
	t.Helper()
	raw, err := json.Marshal(value)
	if err != nil {
		t.Fatal(err)
	}
	return base64.RawURLEncoding.EncodeToString(raw)
}

func unsigned(t testing.TB, c claims) auth.Credential {
	return auth.Credential("Bearer " + jwtPart(t, claims{"alg": "none", "typ": "JWT"}) + "." + jwtPart(t, c) + ".")
}

// signedByPublic returns a token that uses the service's public key as an HMAC secret. Verifiers that are vulnerable to
// algorithm confusion accept such tokens.
func signedByPublic(t testing.TB, s tokenService, c claims) auth.Credential {
	t.Helper()
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.HS256, Key: []byte(s.keys())}, nil)
	if err != nil {
		t.Fatal(err)
	}
	text, err := jwt.Signed(signer).Claims(map[string]any(c)).Serialize()
	if err != nil {
		t.Fatal(err)
	}
	return auth.Credential("Bearer " + text)
}

func TestTokenExpiresWhileCached(t *testing.T) {
	s := newTokenService(t)
	keys := s.keys()
	synctest.Test(t, func(t *testing.T) {
		p, _ := newFarm(t, denyAll+tokenDocument(keys)).remote() // the token is cached locally and on the remote server
		token := s.token(grant("team/app", []string{"pull"}, claims{"exp": time.Now().Add(10 * time.Second).Unix()}))
		read := func() error { return p.Allow(t.Context(), request(bearer(token), "team/app", auth.Read)) }
		if err := read(); err != nil {
			t.Fatal(err)
		}

		time.Sleep(69 * time.Second) // the token is valid for 10s, plus one minute to allow for clock skew
		if err := read(); err != nil {
			t.Errorf("Allow() before the token expired = %v; want nil", err)
		}

		time.Sleep(2 * time.Second)
		if err := read(); err == nil {
			t.Error("Allow() after the token expired = nil; want an error")
		}
	})
}

func TestTokenKeyTypesAndFormats(t *testing.T) {
	ec, err := ecdsa.GenerateKey(elliptic.P384(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	rsaKey, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	_, edwards, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}

	services := []tokenService{
		{t, jose.ES384, ec, "a"},
		{t, jose.RS256, rsaKey, "b"},
		{t, jose.PS512, rsaKey, ""},
		{t, jose.EdDSA, edwards, "c"},
	}

	var set jose.JSONWebKeySet
	var certificates strings.Builder
	for i, key := range []crypto.Signer{ec, rsaKey, edwards} {
		set.Keys = append(set.Keys, jose.JSONWebKey{Key: key.Public(), KeyID: string(rune('a' + i)), Use: "sig"})
		der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{SerialNumber: big.NewInt(1)},
			&x509.Certificate{}, key.Public(), key)
		if err != nil {
			t.Fatal(err)
		}
		if err := pem.Encode(&certificates, &pem.Block{Type: "CERTIFICATE", Bytes: der}); err != nil {
			t.Fatal(err)
		}
	}
	raw, err := json.Marshal(set)
	if err != nil {
		t.Fatal(err)
	}

	for _, text := range []string{string(raw), certificates.String()} {
		p := withTokens(t, text)
		for _, s := range services {
			err := p.Allow(t.Context(),
				request(bearer(s.token(grant("team/app", []string{"pull"}))), "team/app", auth.Read))
			if err != nil {
				t.Errorf("Allow() with algorithm %s and keys %.12s… = %v; want nil", s.algorithm, text, err)
			}
		}
	}

	swapped := tokenService{t, jose.EdDSA, edwards, "a"}.token(grant("team/app", []string{"pull"}))
	err = withTokens(t, string(raw)).Allow(t.Context(), request(bearer(swapped), "team/app", auth.Read))
	if err == nil {
		t.Error("Allow() with a mismatched key ID = nil; want an error")
	}
}

func TestAccessConfigRejectsInvalidTokenKeys(t *testing.T) {
	ec, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	private, err := x509.MarshalPKCS8PrivateKey(ec)
	if err != nil {
		t.Fatal(err)
	}
	privateJWK, err := jose.JSONWebKey{Key: ec}.MarshalJSON()
	if err != nil {
		t.Fatal(err)
	}
	modulus := base64.RawURLEncoding.EncodeToString(append([]byte{0xff}, make([]byte, 127)...))
	validJWK := `{"kty":"OKP","crv":"Ed25519","x":"` + strings.Repeat("A", 43) + `"}`

	for name, text := range map[string]string{
		"empty input":         "",
		"plain text":          "hello",
		"empty key set":       `{"keys":[]}`,
		"invalid JSON":        `{"keys":`,
		"private key in PEM":  string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private})),
		"private key in JWKS": `{"keys":[` + string(privateJWK) + `]}`,
		"shared secret":       `{"keys":[{"kty":"oct","k":"c2VjcmV0"}]}`,
		"1024-bit RSA key":    `{"keys":[{"kty":"RSA","n":"` + modulus + `","e":"AQAB"}]}`,
		"encryption key": `{"keys":[{"kty":"OKP","crv":"Ed25519","use":"enc","x":"` +
			strings.Repeat("A", 43) + `"}]}`,
		"too many keys":      `{"keys":[` + strings.Repeat(validJWK+",", 16) + validJWK + `]}`,
		"invalid key in PEM": string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: []byte("x")})),
	} {
		err := access.CheckPermissions("farm.internal", []byte(tokenDocument(text)))
		if err == nil {
			t.Errorf("%s: CheckPermissions() = nil; want an error", name)
		} else if !strings.Contains(err.Error(), "token: keys: ") {
			t.Errorf("%s: CheckPermissions() = %v; want an error about the token keys", name, err)
		}
	}
}

func TestTokenKeyRotationAppliesImmediately(t *testing.T) {
	old, rotated := newTokenService(t), newTokenService(t)
	f := newFarm(t, denyAll+tokenDocument(old.keys()))
	p := f.voter()
	pull := grant("team/app", []string{"pull"})
	oldToken := old.token(pull) // used before and after the key rotation to check that the cache is invalidated
	read := func(token auth.Credential) error {
		return p.Allow(t.Context(), request(bearer(token), "team/app", auth.Read))
	}

	if err := read(oldToken); err != nil {
		t.Fatal(err)
	}

	f.set(access.PermissionsKey, denyAll+tokenDocument(rotated.keys()))
	if err := read(oldToken); err == nil {
		t.Error("Allow() with a token signed by the old key = nil; want an error")
	}
	if err := read(rotated.token(pull)); err != nil {
		t.Errorf("Allow() with a token signed by the new key = %v; want nil", err)
	}
}
