package registryapi

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// Config configures a Handler and its HTTP server.
type Config struct {
	// Network provides the addresses of this host. Default: hostnet.OS.
	Network hostnet.Network
	// Names maps the image names in requests to repositories. Required.
	Names oci.Names
	// Listen lists the server's listen addresses, as host:port. These addresses are also accepted in the Host header.
	// With a wildcard address (0.0.0.0, [::] or no host), any IP address is accepted.
	Listen []string
	// Hosts lists additional names to accept in the Host header, without ports. localhost and loopback addresses are
	// always accepted. Other names are rejected to prevent DNS rebinding attacks.
	Hosts []string
	// ContainerPort is the port on which containers on this host reach the registry (see ContainerListener). Clients on
	// this port have read-only access and are never treated as local. The default, 0, disables the port.
	ContainerPort int

	// FirstByteTimeout is how long a request may go without progress (see package progress) before it fails. It applies
	// only until the response starts. The default of 10 s is shorter than the timeouts of dockerd (15 s) and containerd
	// (30 s).
	FirstByteTimeout time.Duration
	// StallTimeout is how long a response may go without progress before it is aborted. Default 20 s.
	StallTimeout time.Duration
	// ClientTimeout is how long a client may go without reading or sending data before it is disconnected. Default 1
	// min.
	ClientTimeout time.Duration
	// ReadHeaderTimeout limits the time for receiving a request's headers. Default 10 s.
	ReadHeaderTimeout time.Duration
	// IdleTimeout is the time after which an unused connection is closed. Default 2 min.
	IdleTimeout time.Duration
	// MaxHeaderBytes limits the size of a request's headers. Default 64 KiB.
	MaxHeaderBytes int
	// MaxConnections is the maximum number of open connections. Loopback and remote connections are counted separately.
	// In addition, each remote IPv4 address or IPv6 /64 network is limited to 256 connections. When a limit is reached,
	// the oldest idle connection is closed. Default 4096.
	MaxConnections int

	// Pulls, if non-nil, records manifest and blob requests.
	Pulls Recorder
	// Hosting serves the repositories under Names.HostedPrefix. If it is nil, pushes are rejected.
	Hosting Hosting
	// Grants authorizes pulls initiated by this node. It may be nil.
	Grants Grants
	// IsPinned, if non-nil, reports whether a tag is pinned. It must not block.
	IsPinned func(tag oci.Image) bool
	// Tokens, if non-nil, relays containerd's requests to token services that it refuses to contact itself.
	Tokens TokenRelay
	// OnLocalCredentials, if non-nil, is called after a client on this host uses a credential or grant to read a
	// manifest.
	OnLocalCredentials func(oci.Repository, auth.Caller)
	// BlobLocation, if non-nil, returns the URL of a blob in the upstream's storage. It is called when this node
	// refuses to follow the upstream's redirect, so that the client can be redirected there instead of receiving an
	// error. cause is the error that the client would otherwise receive.
	BlobLocation func(
		ctx context.Context, method string, repo oci.Repository, d oci.Digest, cause error,
	) (string, error)
	// OnUnknownUpstream, if non-nil, is called when a client requests an image from a registry that is not a configured
	// upstream.
	OnUnknownUpstream func(registry string)
	// OnPlainLogin, if non-nil, is called when a local client sends credentials to the hosted prefix in plain HTTP, on
	// a port that also accepts TLS.
	OnPlainLogin func(userAgent string)
	// TLS, if non-nil, enables TLS. Loopback connections normally remain unencrypted (see Listener).
	TLS *tls.Config
	// LocalCertFile is the path of a PEM file with a certificate and its key. While the file exists, the unencrypted
	// listeners also accept TLS over loopback, but only from clients that request one of the certificate's names.
	LocalCertFile string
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
