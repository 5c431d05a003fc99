package mirror

import (
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

// A Config specifies which registries are mirrored and how.
type Config struct {
	// Upstreams lists the external registries, keyed by the name that clients use, such as "docker.io".
	Upstreams map[string]Upstream
	// UpstreamRate limits this node's total upstream download rate, in bytes per second. Default 0: no limit.
	UpstreamRate int64
	// HostCAFile is the host's CA bundle, which is read on reload and after a certificate error. If empty, the system
	// default is used.
	HostCAFile string
	// Prefetch fetches the next layers of an image before its client requests them. Default true.
	Prefetch bool
	// SmallLayerMax is the size in bytes up to which a layer is prefetched even from a slow upstream.
	SmallLayerMax int64
	// SlowPiece is how long a layer's first piece may take to arrive before the network is considered saturated and
	// prefetching of large layers pauses. Default 3 s.
	SlowPiece time.Duration
	// HostedPrefix is the upstream name of the farm's hosted repositories. If empty, hosting is disabled.
	HostedPrefix string
	// Server indicates that this node is a server, which queries the upstreams on behalf of other nodes.
	Server bool
}

// IsHosted reports whether repo is hosted by the farm rather than by an upstream.
func (c Config) IsHosted(repo oci.Repository) bool {
	return c.HostedPrefix != "" && repo.Upstream == c.HostedPrefix
}

// An Upstream is the configuration of one registry outside the farm.
type Upstream struct {
	Client upstream.Config
	// Builtin marks a default upstream that the operator did not configure. It may be unused or unreachable.
	Builtin bool
	// TagTTL is how long a resolved tag is cached before the upstream is queried again. Default 1 s.
	TagTTL time.Duration
	// Connections is how many ranges of one blob are downloaded concurrently when one connection does not saturate the
	// network link. Default 4.
	Connections int
	// Shared lists the repositories that any client may read using the farm's credentials.
	Shared []auth.Pattern
	// AuthTTL is how long a client may keep reading a private repository before its credential is checked with the
	// upstream again. Default 5 min. AuthStaleTTL is the additional time allowed while the upstream is unreachable.
	// Default 1 h.
	AuthTTL, AuthStaleTTL time.Duration
}

// Default returns the configuration of a mirror of Docker Hub.
func Default() Config {
	return Config{
		Prefetch:  true,
		SlowPiece: 3 * time.Second,
		Upstreams: map[string]Upstream{oci.DockerHub: DefaultUpstream(oci.DockerHub)},
	}
}

// DefaultUpstream returns the default configuration for the named upstream. It includes no credentials.
func DefaultUpstream(name string) Upstream {
	client := upstream.Default()
	client.Name = name
	return Upstream{
		Client:       client,
		TagTTL:       time.Second,
		Connections:  4,
		AuthTTL:      5 * time.Minute,
		AuthStaleTTL: time.Hour,
	}
}
