package mirror

import (
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

// A Config says which registries are mirrored and how.
type Config struct {
	// Upstreams are the registries outside the farm, by the name that clients use, such as "docker.io".
	Upstreams map[string]Upstream
	// UpstreamRate limits what this node reads from all upstreams together, in bytes a second. Default 0: no limit.
	UpstreamRate int64
	// HostCAFile is the file with the host's CAs, which is read at a reload and after a certificate error.
	// Default "": the usual one.
	HostCAFile string
	// Prefetch fetches the next layers of an image before its client requests them. Default true.
	Prefetch bool
	// SmallLayerMax is the size in bytes up to which a layer is prefetched even from a slow upstream.
	SmallLayerMax int64
	// SlowPiece is how long the first piece of a layer may take. If it takes longer, the network is saturated and
	// prefetches of large layers pause. Default 3 s.
	SlowPiece time.Duration
	// HostedPrefix is the upstream name of the repositories that belong to the farm itself; "" means that there are
	// none.
	HostedPrefix string
	// Server says that this node is a server, which queries the upstreams for the other nodes.
	Server bool
}

// IsHosted reports whether repo belongs to the farm itself.
func (c Config) IsHosted(repo oci.Repository) bool {
	return c.HostedPrefix != "" && repo.Upstream == c.HostedPrefix
}

// An Upstream is the configuration of one registry outside the farm.
type Upstream struct {
	Client upstream.Config
	// Builtin says that the upstream is only there by default. The site may never use it, or be unable to reach it.
	Builtin bool
	// TagTTL is how long the digest of a tag is used before the upstream is queried again. Default 1 s.
	TagTTL time.Duration
	// Connections is how many ranges of one blob are read at once when one connection does not saturate the network
	// link. Default 4.
	Connections int
	// Shared lists the repositories that every client of the farm may read if the farm's own credential can read them.
	Shared []auth.Pattern
	// AuthTTL is how long a client may keep reading a private repository before its credential is checked with the
	// upstream again. Default 5 min. AuthStale is how much longer that lasts while the upstream is unreachable. Default
	// 1 h.
	AuthTTL, AuthStale time.Duration
}

// Default returns the configuration of a mirror of Docker Hub.
func Default() Config {
	return Config{
		Prefetch: true, SlowPiece: 3 * time.Second,
		Upstreams: map[string]Upstream{oci.DockerHub: DefaultUpstream(oci.DockerHub)},
	}
}

// DefaultUpstream returns the configuration of the upstream with that name, without credentials.
func DefaultUpstream(name string) Upstream {
	client := upstream.Default()
	client.Name = name
	return Upstream{Client: client, TagTTL: time.Second, Connections: 4, AuthTTL: 5 * time.Minute, AuthStale: time.Hour}
}
