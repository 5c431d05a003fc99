package upstream

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
)

// Secret is a password or token. All its formatting methods return "[secret]", so that logs and messages do not show
// it. Convert it to string to use it.
type Secret string

// String returns "[secret]", or "" for an empty secret.
func (s Secret) String() string {
	if s == "" {
		return ""
	}
	return "[secret]"
}

// GoString returns String, for %#v.
func (s Secret) GoString() string { return s.String() }

// LogValue returns String, for slog.
func (s Secret) LogValue() slog.Value { return slog.StringValue(s.String()) }

// MarshalText returns String, so that a printed configuration shows no password.
func (s Secret) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// Source supplies credentials, for example from a file or a program. To support another origin of credentials,
// implement Source.
//
// Credentials is called before credentials are sent for the first time, after they have expired, after some minutes,
// and after the registry refused them. It may block, must return when ctx ends, and must be safe for concurrent use.
// Its errors must not contain secrets or the output of programs.
type Source interface {
	Credentials(ctx context.Context) (Credentials, error)
}

// Credentials authenticate the farm or a client at an upstream. The zero value is anonymous.
type Credentials struct {
	Username string
	Password Secret
	// IdentityToken is an OAuth2 refresh token for the token service. It replaces the password.
	IdentityToken Secret
	// Token is a Bearer token for the registry itself. If set, the other credentials are not used.
	Token Secret
	// Expires is the end of their validity. Zero: not known.
	Expires time.Time
}

// Credentials returns c, so that fixed credentials are a Source.
func (c Credentials) Credentials(context.Context) (Credentials, error) { return c, nil }

// String returns "anonymous" or the user name. It contains no secret.
func (c Credentials) String() string {
	if c.isZero() {
		return "anonymous"
	}
	return "credentials of " + c.Username
}

// isZero reports whether c is anonymous.
func (c Credentials) isZero() bool { return c.Username == "" && c.IdentityToken == "" && c.Token == "" }

// equalSecrets reports whether c and d are equal except for Expires.
func (c Credentials) equalSecrets(d Credentials) bool {
	c.Expires, d.Expires = time.Time{}, time.Time{}
	return c == d
}

// validate returns an error when c cannot be sent in an HTTP request. Errors contain no secret.
func (c Credentials) validate() error {
	switch {
	case strings.ContainsFunc(c.Username, func(r rune) bool { return r == ':' || r < ' ' || r == 0x7f }):
		return errors.New("username has a colon or a control character")
	case len(c.Username)+len(c.Password) > oci.MaxTokenBytes || len(c.IdentityToken) > oci.MaxTokenBytes:
		return fmt.Errorf("credentials have more than %d bytes", oci.MaxTokenBytes)
	case c.Token != "" && !validToken(string(c.Token)):
		return errors.New("token contains a space or an unprintable character")
	case c.Username == "" && c.Password != "":
		return errors.New("password has no username")
	}
	return nil
}

// Rule selects the farm's credentials for the repositories that match a pattern.
type Rule struct {
	Match  access.Pattern
	Source Source
}

const (
	sourceTTL         = 5 * time.Minute  // lifetime of cached credentials
	minSourceInterval = time.Second      // between two calls of one source
	sourceTimeout     = 15 * time.Second // of one call
)

// cachedSource caches the result of a Source for sourceTTL. It caches errors for minSourceInterval, so that a broken
// helper program is not started for each request.
type cachedSource struct {
	source Source
	flight singleflight.Group

	mu          sync.Mutex
	last        sourceResult
	lastRequest time.Time
	validUntil  time.Time
}

type sourceResult struct {
	creds Credentials
	err   error
}

// get returns the cached credentials, or calls the source and caches its result. Concurrent callers
// share one call, which continues when one of them gives up. Every error is an oci.ErrUnavailable.
func (m *cachedSource) get(ctx context.Context) (Credentials, error) {
	if creds, ok := m.source.(Credentials); ok {
		return creds, nil
	}
	if s, ok := m.cached(); ok {
		return s.creds, s.err
	}
	shared := m.flight.DoChan("", func() (any, error) {
		if s, ok := m.cached(); ok {
			return s, nil
		}
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), sourceTimeout)
		defer cancel()
		creds, err := m.source.Credentials(ctx)
		if err == nil {
			err = creds.validate()
		}
		if err != nil {
			creds, err = Credentials{}, fmt.Errorf("%w: credentials: %w", oci.ErrUnavailable, err)
		}
		s := sourceResult{creds, err}
		m.store(s)
		return s, nil
	})
	select {
	case <-ctx.Done():
		return Credentials{}, fmt.Errorf("%w: credentials: %w", oci.ErrUnavailable, context.Cause(ctx))
	case result := <-shared:
		s, _ := result.Val.(sourceResult)
		return s.creds, s.err
	}
}

// cached returns the last result of the source, which may be an error. It returns false when that has expired.
func (m *cachedSource) cached() (sourceResult, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.last, time.Now().Before(m.validUntil)
}

// store caches a result of the source until its credentials expire, at least for minSourceInterval and at most for
// sourceTTL. An error is cached for minSourceInterval.
func (m *cachedSource) store(s sourceResult) {
	life, now := sourceTTL, time.Now()
	switch {
	case s.err != nil:
		life = 0
	case !s.creds.Expires.IsZero():
		life = min(life, s.creds.Expires.Sub(now)*9/10) // leaves time for the request
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.last, m.lastRequest, m.validUntil = s, now, now.Add(max(life, minSourceInterval))
}

// expire makes the next get call the source again, unless the last call was less than minSourceInterval ago. m may be nil.
func (m *cachedSource) expire() {
	if m == nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.validUntil = m.lastRequest.Add(minSourceInterval)
}

// maxCredentialFile limits the bytes that are read from a file with credentials.
const maxCredentialFile = 1 << 20

// PasswordFile returns a Source with a fixed user name. The password or access token is the content of the file at
// path without surrounding white space.
func PasswordFile(user, path string) Source { return passwordFileSource{user, path} }

type passwordFileSource struct{ user, path string }

// Credentials reads the password from the file and returns it with the configured user name.
func (p passwordFileSource) Credentials(context.Context) (Credentials, error) {
	raw, err := readCredentialFile(p.path)
	if err != nil {
		return Credentials{}, fmt.Errorf("password file: %w", err)
	}
	password := strings.TrimSpace(string(raw))
	if password == "" {
		return Credentials{}, fmt.Errorf("password file %s: is empty", p.path)
	}
	return Credentials{Username: p.user, Password: Secret(password)}, nil
}

// readCredentialFile returns the content of a file of at most maxCredentialFile bytes.
func readCredentialFile(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()
	raw, err := io.ReadAll(io.LimitReader(f, maxCredentialFile+1))
	if err == nil && len(raw) > maxCredentialFile {
		err = fmt.Errorf("%s: has more than %d bytes", path, maxCredentialFile)
	}
	return raw, err
}
