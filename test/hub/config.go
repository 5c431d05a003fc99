package hub

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/url"
	"time"

	"github.com/pullonce/pullonce/internal/support/hostnet"
)

func validateURL(text string) error {
	if text == "" {
		return nil
	}

	u, err := url.Parse(text)
	if err != nil {
		return err
	}
	if (u.Scheme != "http" && u.Scheme != "https") || u.Host == "" {
		return fmt.Errorf("%q is not an HTTP or HTTPS URL", text)
	}
	return nil
}

// Same is a value for AuthListen or CDNListen that makes the service share the registry's listener.
const Same = "same"

func (c Config) withDefaults() Config {
	d := Default()
	if c.Network == nil {
		c.Network = hostnet.OS{}
	}

	for _, p := range []struct {
		field    *string
		fallback string
	}{{&c.Listen, d.Listen}, {&c.AuthListen, d.AuthListen}, {&c.CDNListen, d.CDNListen}, {&c.Service, d.Service}} {
		if *p.field == "" {
			*p.field = p.fallback
		}
	}

	for _, p := range []struct {
		field    *time.Duration
		fallback time.Duration
	}{{&c.TokenTTL, d.TokenTTL}, {&c.RedirectTTL, d.RedirectTTL}, {&c.PullWindow, d.PullWindow}} {
		if *p.field == 0 {
			*p.field = p.fallback
		}
	}

	return c
}

// Validate checks the configuration and returns an error that lists all problems found.
func (c Config) Validate() error {
	var errs []error
	for key, text := range map[string]string{
		"RegistryURL": c.RegistryURL,
		"AuthURL":     c.AuthURL,
		"CDNURL":      c.CDNURL,
		"Backend":     c.Backend,
	} {
		if err := validateURL(text); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", key, err))
		}
	}

	for key, n := range map[string]int64{
		"TokenTTL":    int64(c.TokenTTL),
		"RedirectTTL": int64(c.RedirectTTL),
		"PullWindow":  int64(c.PullWindow),
		"PullLimit":   int64(c.PullLimit),
		"Rate":        c.Rate,
	} {
		if n < 0 {
			errs = append(errs, fmt.Errorf("%s must not be negative, got %d", key, n))
		}
	}

	for repo, users := range c.Private {
		for _, user := range users {
			if _, ok := c.Users[user]; !ok {
				errs = append(errs, fmt.Errorf("Private: repository %s lists unknown user %q", repo, user)) //nolint:staticcheck // the message starts with a field name
			}
		}
	}

	return errors.Join(errs...)
}

// Default returns the default configuration, whose timeouts match Docker Hub's.
func Default() Config {
	return Config{
		Listen:      "127.0.0.1:0",
		AuthListen:  "127.0.0.1:0",
		CDNListen:   "127.0.0.1:0",
		Service:     "registry.docker.io",
		TokenTTL:    300 * time.Second,
		RedirectTTL: 10 * time.Minute,
		PullWindow:  6 * time.Hour,
	}
}

// Config configures a Hub. The zero value imitates Docker Hub: it issues anonymous tokens and redirects blob requests
// to a CDN. It listens on free ports on 127.0.0.1, stores content in memory and has no pull limit.
type Config struct {
	// Listen, AuthListen and CDNListen are the TCP addresses of the registry, token service and CDN. Each defaults to a
	// free port on 127.0.0.1; see also Same. AdminListen, if set, enables the admin API.
	Listen, AuthListen, CDNListen, AdminListen string
	// Network is used for all listeners except the admin API. The default is hostnet.OS.
	Network hostnet.Network
	// RegistryListener, AuthListener and CDNListener, if set, override the listen addresses, for example to serve in
	// another network namespace. The Hub takes ownership of the listeners and closes them.
	RegistryListener, AuthListener, CDNListener net.Listener
	// RegistryURL, AuthURL and CDNURL are the URLs advertised to clients, such as "https://auth.docker.io". By default,
	// each URL is derived from its listener's address. If the listener is bound to all addresses, the host is taken
	// from the request.
	RegistryURL, AuthURL, CDNURL string
	// TLS, if set, enables HTTPS for the registry, token service and CDN.
	TLS *tls.Config

	// Backend is the URL of a registry that stores the content. If empty, the Hub stores the content itself.
	Backend string
	// Dir is the directory for pushed blobs. If it is empty, blobs are kept in memory. Stored blobs remain in Dir after
	// Close, but a new Hub does not load them.
	Dir string

	// AuthOff disables authentication, so that any client can pull and push.
	AuthOff bool
	// Service is the token service's name. The default is "registry.docker.io".
	Service string
	// TokenTTL is the lifetime of a token. The default is 5 minutes, as on Docker Hub.
	TokenTTL time.Duration
	// Users maps user names to passwords. Only these users may push, unless AuthOff is set. See also SetPassword.
	Users map[string]string
	// Private maps each private repository to the users who may pull from it. Unlisted repositories are public. Use
	// SetReaders and SetPublic to change access while the Hub is running.
	Private map[string][]string
	// Basic makes the registry use Basic authentication instead of tokens. Public content needs no credentials.
	Basic bool
	// Hide makes the registry return 404 instead of 401 for private repositories that the user may not read.
	Hide bool

	// NoRedirect makes the registry serve blobs directly instead of redirecting to the CDN.
	NoRedirect bool
	// RedirectTTL is how long a signed CDN URL remains valid. The default is 10 minutes.
	RedirectTTL time.Duration
	// RedirectManifests redirects manifest requests to the CDN. The URLs are signed for GET only, so redirected HEAD
	// requests fail.
	RedirectManifests bool
	// TagCursors makes tag pagination links use a long, opaque "cursor" parameter instead of the standard "n" and
	// "last".
	TagCursors bool
	// NoReferrersAPI makes the registry return 404 for /referrers/, as registries before OCI 1.1 do.
	NoReferrersAPI bool
	// PullLimit is the number of manifest GETs allowed per user or IP address in each PullWindow. Additional requests
	// receive status 429. Zero disables the limit and the rate-limit headers.
	PullLimit int
	// PullWindow is the period to which PullLimit applies. The default is 6 hours, as on Docker Hub.
	PullWindow time.Duration
	// MaxDownloads limits concurrent blob GETs on the CDN. Additional requests receive status 429. Zero means no limit.
	MaxDownloads int
	// Rate limits the combined blob throughput, in bytes per second. Zero means no limit.
	Rate int64
}
