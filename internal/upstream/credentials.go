package upstream

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/textfile"
)

// A Secret is a password or token. It is formatted as "[secret]", so that logs and messages do not show it.
type Secret string

// String returns "[secret]", or "" for an empty secret.
func (s Secret) String() string {
	if s == "" {
		return ""
	}
	return "[secret]"
}

// GoString redacts the secret when it is formatted with %#v.
func (s Secret) GoString() string { return s.String() }

// LogValue redacts the secret in slog output.
func (s Secret) LogValue() slog.Value { return slog.StringValue(s.String()) }

// MarshalText redacts the secret in encoded output, such as a printed configuration.
func (s Secret) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// A CredentialSource supplies credentials, for example from a file or a program. The result is cached for a few
// minutes, or until the credentials expire or are rejected. Implementations must be safe for concurrent use and must
// return when ctx is done. Errors must not contain secrets or program output.
type CredentialSource interface {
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
	// Expires is when the credentials expire, or zero if unknown.
	Expires time.Time
}

// Credentials returns c. It allows static credentials to be used as a CredentialSource.
func (c Credentials) Credentials(context.Context) (Credentials, error) { return c, nil }

// String describes the credentials without revealing any secret.
func (c Credentials) String() string {
	if c.isZero() {
		return "anonymous"
	}
	return "credentials for " + c.Username
}

func (c Credentials) isZero() bool { return c.Username == "" && c.IdentityToken == "" && c.Token == "" }

// equalSecrets reports whether c and d are equal except for Expires.
func (c Credentials) equalSecrets(d Credentials) bool {
	c.Expires = time.Time{}
	d.Expires = time.Time{}
	return c == d
}

// validate returns an error if c cannot be sent in an HTTP request. The error never contains a secret.
func (c Credentials) validate() error {
	switch {
	case strings.ContainsFunc(c.Username, func(r rune) bool { return r == ':' || r < ' ' || r == 0x7f }):
		return errors.New("username contains a colon or a control character")
	case len(c.Username)+len(c.Password) > oci.MaxTokenBytes || len(c.IdentityToken) > oci.MaxTokenBytes:
		return fmt.Errorf("credentials exceed the limit of %d bytes", oci.MaxTokenBytes)
	case c.Token != "" && !validToken(string(c.Token)):
		return errors.New("token contains a space or an unprintable character")
	case c.Username == "" && c.Password != "":
		return errors.New("password is set without a username")
	}
	return nil
}

// Rule selects the farm's credentials for the repositories that match a pattern.
type Rule struct {
	Match  auth.Pattern
	Source CredentialSource
}

const (
	sourceTTL         = 5 * time.Minute  // lifetime of cached credentials
	minSourceInterval = time.Second      // minimum time between calls to a source
	sourceTimeout     = 15 * time.Second // per call
)

// cachedSource caches the result of a CredentialSource. It caches errors too, so that a broken helper program is not
// started for each request. A nil cachedSource is anonymous.
type cachedSource struct {
	source CredentialSource
	flight singleflight.Group
	last   atomic.Pointer[sourceResult]
}

type sourceResult struct {
	creds       Credentials
	err         error // cause, wrapped in ErrFarmCredentials
	cause       error
	at, expires time.Time
}

func (r *sourceResult) isValid() bool { return r != nil && time.Now().Before(r.expires) }

// get returns the cached result, refreshing it from the source if it has expired. Concurrent callers share one refresh.
func (m *cachedSource) get(ctx context.Context) (Credentials, error) {
	if m == nil {
		return Credentials{}, nil
	}
	if creds, ok := m.source.(Credentials); ok {
		return creds, nil
	}
	if r := m.last.Load(); r.isValid() {
		return r.creds, r.err
	}

	return share(ctx, &m.flight, "", sourceTimeout, func(ctx context.Context) (Credentials, error) {
		r := m.last.Load()
		if !r.isValid() {
			r = m.read(ctx)
			m.last.Store(r)
		}
		return r.creds, r.err
	})
}

func (m *cachedSource) read(ctx context.Context) *sourceResult {
	creds, err := m.source.Credentials(ctx)
	if err == nil {
		err = creds.validate()
	}

	life := sourceTTL
	now := time.Now()
	cause := err
	if err != nil {
		creds = Credentials{}
		err = fmt.Errorf("%w: %w: %w", oci.ErrUnavailable, ErrFarmCredentials, err)
		life = 0
	}
	if !creds.Expires.IsZero() {
		life = min(life, creds.Expires.Sub(now)*9/10) // refresh before the credentials expire
	}

	return &sourceResult{creds: creds, err: err, cause: cause, at: now, expires: now.Add(max(life, minSourceInterval))}
}

// expire invalidates the cached result, unless the result is less than minSourceInterval old.
func (m *cachedSource) expire() {
	if m == nil {
		return
	}
	if r := m.last.Load(); r != nil {
		expired := *r
		expired.expires = r.at.Add(minSourceInterval)
		m.last.CompareAndSwap(r, &expired)
	}
}

const maxCredentialFile = 1 << 20

// PasswordFile returns a CredentialSource that reads the password or access token for user from the file at path.
// Surrounding white space is ignored.
func PasswordFile(user, path string) CredentialSource { return passwordFileSource{user, path} }

type passwordFileSource struct{ user, path string }

func (p passwordFileSource) Credentials(context.Context) (Credentials, error) {
	raw, err := readCredentialFile(p.path)
	if err != nil {
		return Credentials{}, fmt.Errorf("password file: %w", err)
	}
	password := strings.TrimSpace(string(raw))
	if password == "" {
		return Credentials{}, fmt.Errorf("password file %s is empty", p.path)
	}
	return Credentials{Username: p.user, Password: Secret(password)}, nil
}

func readCredentialFile(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()

	raw, err := io.ReadAll(io.LimitReader(textfile.NewReader(f), maxCredentialFile+1))
	if err == nil && len(raw) > maxCredentialFile {
		err = fmt.Errorf("%s exceeds the limit of %d bytes", path, maxCredentialFile)
	}
	return raw, err
}
