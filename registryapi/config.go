package registryapi

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// Config sets the names that a Handler serves and its limits.
type Config struct {
	// Network provides the addresses of this host. Default: hostnet.OS.
	Network hostnet.Network
	// Names converts the names in requests into repositories. Required.
	Names oci.Names
	// Listen lists the addresses that the server listens on, as host:port. They are accepted in the Host header. An
	// unspecified address (0.0.0.0, [::] or no host) permits every IP address.
	Listen []string
	// Hosts lists additional names to accept in the Host header, without ports. localhost and loopback addresses are
	// always permitted. Other names are rejected, which prevents access by web pages through DNS rebinding.
	Hosts []string
	// ContainerPort is the port for this host's containers; see ContainerListener. Its clients have read-only access
	// and are never treated as local. Default 0: disabled.
	ContainerPort int

	// FirstByteTimeout is the time without progress after which a client gets an error instead of a response. Default
	// 10 s: dockerd waits for 15 s and containerd for 30 s. Package progress defines what progress is.
	FirstByteTimeout time.Duration
	// StallTimeout is the time without progress after which a response is aborted. Default 20 s.
	StallTimeout time.Duration
	// ClientTimeout is the time after which a client that reads or sends nothing is disconnected. Default 1 min.
	ClientTimeout time.Duration
	// ReadHeaderTimeout limits the time for receiving a request's headers. Default 10 s.
	ReadHeaderTimeout time.Duration
	// IdleTimeout is the time after which an unused connection is closed. Default 2 min.
	IdleTimeout time.Duration
	// MaxHeaderBytes limits the size of a request's headers. Default 64 KiB.
	MaxHeaderBytes int
	// MaxConnections limits open connections. It applies separately to loopback and remote connections. Each remote
	// IPv4 address or IPv6 /64 network is also limited to 256. When a limit is reached, the oldest idle connection is
	// closed. Default 4096.
	MaxConnections int

	// Pulls records the requests for manifests and blobs. Default nil: they are not recorded.
	Pulls Recorder
	// Hosting serves the repositories below Names.HostedPrefix. Default nil: pushes are rejected.
	Hosting Hosting
	// BaseChallenge returns the Bearer challenge for a request to /v2/ without credentials, or "" for none. Clients
	// then get a token from the upstream's token service. It does not apply to requests to the farm's own host name.
	// Default nil: none.
	BaseChallenge func(*http.Request) string
	// DefaultUpstreamTokens indicates that clients may have received a challenge from BaseChallenge. If set,
	// credentials in requests without an ns parameter are forwarded only to Names.Default. Default false.
	DefaultUpstreamTokens bool
	// Grants authorizes pulls initiated by this node. It may be nil.
	Grants Grants
	// OnLocalCredentials is called when a client on this host has read a manifest with a credential or a grant. It may
	// be nil.
	OnLocalCredentials func(oci.Repository, auth.Caller)
	// BlobLocation returns a blob's upstream storage URL, so that the client can download it directly after this node
	// has rejected a redirect. cause is the error from that rejection. If BlobLocation is nil, the client receives the
	// error.
	BlobLocation func(
		ctx context.Context, method string, repo oci.Repository, d oci.Digest, cause error,
	) (string, error)
	// OnUnknownUpstream is called when a client requests an image from a registry that Names does not serve. It may be
	// nil.
	OnUnknownUpstream func(registry string)
	// TLS is used for all connections except those over loopback, see Listener. Default nil: no TLS.
	TLS *tls.Config
}

// Default returns a configuration with the standard timeouts and limits and Docker Hub as the only upstream. It has no
// listen address.
func Default() Config {
	return Config{
		Names:             oci.Names{Default: oci.DockerHub, Upstreams: []string{oci.DockerHub}},
		FirstByteTimeout:  10 * time.Second,
		StallTimeout:      20 * time.Second,
		ClientTimeout:     time.Minute,
		ReadHeaderTimeout: 10 * time.Second,
		IdleTimeout:       2 * time.Minute,
		MaxHeaderBytes:    64 << 10,
		MaxConnections:    4096,
		Network:           hostnet.OS{},
	}
}

// Validate returns an error that lists every invalid field, or nil.
func (c Config) Validate() error {
	var problems []error
	for _, d := range []struct {
		name  string
		value time.Duration
	}{
		{"first byte timeout", c.FirstByteTimeout},
		{"stall timeout", c.StallTimeout},
		{"client timeout", c.ClientTimeout},
		{"read header timeout", c.ReadHeaderTimeout},
		{"idle timeout", c.IdleTimeout},
	} {
		if d.value <= 0 {
			problems = append(problems, fmt.Errorf("%s is %v, must be positive", d.name, d.value))
		}
	}
	if c.MaxHeaderBytes < 4096 {
		problems = append(problems, fmt.Errorf("header limit is %d bytes, but must be at least 4096", c.MaxHeaderBytes))
	}
	if c.MaxConnections < 1 {
		problems = append(problems, fmt.Errorf("connection limit is %d, but must be at least 1", c.MaxConnections))
	}
	if c.Names.Default == "" {
		problems = append(problems, errors.New("no default upstream is configured"))
	}
	_, err := newHostFilter(c.Listen, c.Hosts)
	return errors.Join(append(problems, err)...)
}
