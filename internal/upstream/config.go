package upstream

import (
	"errors"
	"fmt"
	"net/url"
	"strings"
	"time"

	"golang.org/x/net/http/httpproxy"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// Config configures access to one upstream. Use Default to obtain the default values.
type Config struct {
	// Name identifies the upstream in image names, such as "docker.io" in docker.io/library/nginx.
	Name string
	// URL is the registry's base URL. If empty, it defaults to "https://" + Name, or to https://registry-1.docker.io
	// for docker.io. Any path after /v2/, as in https://harbor.example.com/v2/proxy, is prepended to all repository
	// names. Without such a path, requests to a host other than Name include the query parameter ns=Name.
	URL string
	// Proxy is the URL of an HTTP, HTTPS or SOCKS5 proxy for all requests, including requests to token services and
	// CDNs. Requests to loopback addresses bypass it. If Proxy is empty, EnvironmentProxy is used.
	Proxy string
	// NoProxy lists hosts, domains and networks that are reached without a proxy, as in $NO_PROXY.
	NoProxy []string
	// EnvironmentProxy holds the proxy settings from the environment. It applies if Proxy is empty. Default: none.
	EnvironmentProxy httpproxy.Config
	// CAFile is an optional file of PEM certificates to trust in addition to the system CAs.
	CAFile string
	// HostCAFile is the path of the host's CA bundle, which is reloaded after a certificate error. If empty, the
	// standard locations are used.
	HostCAFile string
	// CertFile and KeyFile are optional PEM files that contain a client certificate and its key. Only the farm's
	// identity uses them.
	CertFile, KeyFile string

	// Credentials lists rules that select the farm's credentials for each repository. The first matching rule applies.
	Credentials []Rule
	// Username and Password are used for repositories that match no rule in Credentials. If they are empty, those
	// requests are anonymous.
	Username string
	Password Secret
	// AuthRealm and AuthService override the token service URL and service name that Client.Challenge reports. Both are
	// ignored if AuthRealm is empty.
	//
	// AuthRealm's host is trusted with the farm's credentials. The only other trusted hosts are the upstream itself and
	// hosts in its registrable domain, such as auth.docker.io for registry-1.docker.io.
	AuthRealm, AuthService string

	// PrivateRedirects allows an upstream with a public address to redirect to private addresses. By default, redirect
	// targets and token services must not be more internal than the registry itself. From least to most internal, the
	// order is public, private, link-local, loopback.
	PrivateRedirects bool

	// APIRoot remembers whether the registry normally responds to /v2/. If it is nil, which is the default, every 404
	// means that the content is missing.
	APIRoot APIRootMemory

	// MaxConcurrent limits the number of concurrent blob downloads. Other requests have a separate limit of the same
	// size. Default 128.
	MaxConcurrent int
	// BytesPerSecond limits the total download rate from this upstream. Default 0: no limit.
	BytesPerSecond int64
	// Shared limits the combined download rate of all upstreams that use the same Limit. Default nil: no limit.
	Shared *Limit
	// Timeout limits the time from the start of a request to the first byte of the response body. It includes
	// connecting, token requests, redirects and retries. Default 60 s, because the upstream may be a cache that must
	// first fetch the content.
	Timeout time.Duration
	// AuthTimeout limits pings and token requests, which do not require the server to fetch content. Default 15 s.
	AuthTimeout time.Duration
	// StallTimeout is how long a Stream waits for more data before it resumes on a new connection. If a response stalls
	// within its first MiB, Timeout applies to the first MiB of the next response instead. Default 15 s.
	StallTimeout time.Duration
	// Retries is the maximum number of times that a failed request is retried. All attempts must complete within
	// Timeout. Default 3.
	Retries int
	// Resumes is the maximum number of attempts to resume an interrupted Stream. The count resets whenever the Stream
	// makes progress. Default 6.
	Resumes int
	// RetryWait is the average delay before the first attempt to resume a Stream. The delay doubles with each attempt,
	// up to 32 times RetryWait. Other retries wait half as long. Default 100 ms.
	RetryWait time.Duration
	// RedirectTTL is how long a blob's redirect target is cached. Zero disables the cache. Default 60 s.
	RedirectTTL time.Duration

	// Network is used to dial connections. Default: hostnet.OS.
	Network hostnet.Network
}

// Default returns the configuration for anonymous access to Docker Hub. For other upstreams, set at least Name.
func Default() Config {
	return Config{
		Network:       hostnet.OS{},
		Name:          oci.DockerHub,
		MaxConcurrent: 128,
		Timeout:       time.Minute,
		AuthTimeout:   15 * time.Second,
		StallTimeout:  15 * time.Second,
		Retries:       3,
		Resumes:       6,
		RetryWait:     100 * time.Millisecond,
		RedirectTTL:   time.Minute,
	}
}

// Validate checks c and returns all problems as a joined error. It does not access files or the network.
func (c Config) Validate() error {
	var errs []error
	bad := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }

	if c.Name == "" {
		bad("name: must not be empty")
	}
	if _, _, err := parseBase(c.address()); err != nil && c.Name != "" {
		errs = append(errs, err)
	}
	if err := checkProxy(c.Proxy); err != nil {
		errs = append(errs, err)
	}

	if c.Username == "" && c.Password != "" {
		bad("username: must be set when a password is set")
	}
	if (c.CertFile == "") != (c.KeyFile == "") {
		bad("cert_file and key_file: must be set together")
	}
	if strings.Contains(c.Username, ":") {
		bad("username: must not contain a colon")
	}
	for i, rule := range c.Credentials {
		if rule.Source == nil || rule.Match == (auth.Pattern{}) {
			bad("credentials: rule %d must have both a repository pattern and a source of credentials", i+1)
		}
	}

	if c.MaxConcurrent < 1 {
		bad("max_concurrent: must be at least 1, got %d", c.MaxConcurrent)
	}

	for key, value := range map[string]int64{
		"bytes_per_second": c.BytesPerSecond,
		"retries":          int64(c.Retries),
		"resumes":          int64(c.Resumes),
		"redirect_ttl":     int64(c.RedirectTTL),
	} {
		if value < 0 {
			bad("%s: must not be negative, got %d", key, value)
		}
	}

	for key, value := range map[string]time.Duration{
		"timeout":       c.Timeout,
		"auth_timeout":  c.AuthTimeout,
		"stall_timeout": c.StallTimeout,
		"retry_wait":    c.RetryWait,
	} {
		if value <= 0 {
			bad("%s: must be positive, got %v", key, value)
		}
	}

	return errors.Join(errs...)
}

func (c Config) address() string {
	switch {
	case c.URL != "":
		return c.URL
	case c.Name == oci.DockerHub:
		return "https://registry-1.docker.io"
	}
	return "https://" + c.Name
}

// parseBase splits an upstream URL at /v2/ into a base URL and a repository prefix. A non-empty prefix ends in a slash.
// Errors omit the URL because it may contain a password.
func parseBase(text string) (base *url.URL, prefix string, err error) {
	u, err := url.Parse(text)
	switch {
	case err != nil:
		return nil, "", errors.New("url: must be a valid URL")
	case !isHTTP(u):
		return nil, "", errors.New("url: must start with http:// or https:// and include a host")
	case u.User != nil:
		return nil, "", errors.New("url: must not contain credentials; set username and password instead")
	case u.RawQuery != "" || u.Fragment != "":
		return nil, "", errors.New("url: must not contain a query or fragment")
	}

	path, project, _ := strings.Cut(strings.TrimRight(u.Path, "/")+"/", "/v2/")
	u.Path = strings.TrimRight(path, "/")
	u.RawPath = ""
	if project == "" {
		return u, "", nil
	}

	if err := oci.CheckPath(strings.TrimSuffix(project, "/")); err != nil {
		return nil, "", errors.New("url: the path after /v2/ must be a valid project or repository name")
	}
	return u, project, nil
}

func isHTTP(u *url.URL) bool {
	return u.Host != "" && (u.Scheme == "http" || u.Scheme == "https")
}

func checkProxy(text string) error {
	if text == "" {
		return nil
	}

	u, err := url.Parse(text)
	if err != nil || u.Host == "" {
		return errors.New("proxy: must be a URL that includes a host")
	}

	switch u.Scheme {
	case "http", "https", "socks5", "socks5h":
		return nil
	}
	return fmt.Errorf("proxy: scheme %.20q is not supported; use http, https, socks5 or socks5h", u.Scheme)
}
