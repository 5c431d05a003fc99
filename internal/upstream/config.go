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

// Config describes an upstream and the limits for its use. Start from Default and change fields.
type Config struct {
	// Name is the first element of the upstream's repository names, such as "docker.io".
	Name string
	// URL is the registry's base URL. Default "": https:// and Name, or https://registry-1.docker.io for docker.io. Any
	// path after /v2/, as in https://harbor.example.com/v2/proxy, is prepended to all repository names.
	URL string
	// Proxy is the URL of an HTTP, HTTPS or SOCKS5 proxy for all requests, including those to token services and CDNs.
	// Requests to loopback addresses never use it. Default "": EnvironmentProxy.
	Proxy string
	// NoProxy lists hosts, domains and networks that are reached without a proxy, as in $NO_PROXY.
	NoProxy []string
	// EnvironmentProxy holds the service's proxy environment variables. It applies if Proxy is empty. Default: none.
	EnvironmentProxy httpproxy.Config
	// CAFile is a file of PEM certificates that are trusted in addition to the system's. Default "": none.
	CAFile string
	// HostCAFile is the host's CA bundle, which is reloaded after a certificate error. Default "": the standard
	// locations.
	HostCAFile string
	// CertFile and KeyFile are PEM files with a client certificate and its key. Only the farm's identity uses them.
	// Default "": none.
	CertFile, KeyFile string

	// Credentials are the farm's own credentials by repository. The first rule that matches applies. Default:
	// anonymous.
	Credentials []Rule
	// Username and Password are used for repositories that no rule in Credentials matches. Default "": anonymous.
	Username string
	Password Secret
	// AuthRealm is the token service URL in the result of Client.Challenge, and AuthService the service name. The
	// farm's credentials may be sent to AuthRealm's host, to the upstream's own host, and to hosts of the same
	// registrable domain (auth.docker.io for registry-1.docker.io). Default "": the values that the upstream sent.
	AuthRealm, AuthService string

	// PrivateRedirects allows an upstream with a public address to redirect to private addresses. By default, redirect
	// targets and token services must not be more internal than the registry itself, in the order public, private,
	// link-local, loopback.
	PrivateRedirects bool

	// MaxConcurrent limits concurrent blob downloads and, separately, all other requests. Default 128.
	MaxConcurrent int
	// BytesPerSecond limits the total download rate from this upstream. Default 0: no limit.
	BytesPerSecond int64
	// Shared limits the combined download rate of all upstreams that use the same Limit. Default nil: no limit.
	Shared *Limit
	// Timeout limits the time from the start of a request to the first byte of its body. It includes connecting, token
	// requests, redirects and retries. Default 60 s, because a cache may not respond until it has fetched the content.
	Timeout time.Duration
	// AuthTimeout limits pings and token requests, which do not require the server to fetch content. Default 15 s.
	AuthTimeout time.Duration
	// StallTimeout is how long a body may deliver no data before a Stream resumes on a new connection. Default 15 s.
	StallTimeout time.Duration
	// Retries limits the retries of a request before its first response. All of them must fit into Timeout. Default 3.
	Retries int
	// Resumes replaces Retries once a Stream is open. Progress resets the count. Default 6.
	Resumes int
	// RetryWait is the mean delay before the first resume; the first retry waits half as long. The delay doubles with
	// each attempt, up to 32 times its initial value. Default 100 ms.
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

// Validate returns all errors in c, joined. It opens no file and sends no request.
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
		"bytes_per_second": c.BytesPerSecond, "retries": int64(c.Retries), "resumes": int64(c.Resumes),
		"redirect_ttl": int64(c.RedirectTTL),
	} {
		if value < 0 {
			bad("%s: must not be negative, got %d", key, value)
		}
	}
	for key, value := range map[string]time.Duration{
		"timeout": c.Timeout, "auth_timeout": c.AuthTimeout, "stall_timeout": c.StallTimeout,
		"retry_wait": c.RetryWait,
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

// parseBase splits an upstream's URL at /v2/. prefix is the part after it, with a final slash, or "". Errors do not
// quote text, which may contain a password.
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
	u.Path, u.RawPath = strings.TrimRight(path, "/"), ""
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
