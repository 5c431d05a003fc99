package adminserver

import (
	"errors"
	"fmt"
	"net"
	"strings"

	"github.com/pullonce/pullonce/internal/support/version"
)

// Config configures a Handler. A node that listens on a unix socket and on HTTP needs a Handler for each.
type Config struct {
	// UnixSocket specifies that the Handler serves a unix socket. Any process that can open the socket may then change
	// the farm.
	UnixSocket bool
	// Socket is the path of the node's unix socket, for use in error messages. It may be empty.
	Socket string
	// Token is the admin token, which must be at least 16 bytes long. HTTP requests that change the farm must include
	// it. If Token is empty, such requests are always rejected.
	Token string
	// Deployers, if non-nil, makes the Handler serve only deployment commands, such as warm and pin, to users with
	// deploy permission. Such a Handler must be served over TLS, and accepts any Host header.
	Deployers Deployers
	// Name is the node's name, which is recorded as part of each change's actor.
	Name string
	// Events records and lists the farm's changes. If nil, the Handler records none.
	Events Events
	// Audit records changes, backups and invalid tokens. If nil, auditing is disabled.
	Audit *AuditLog
	// OnChange, if non-nil, is called with the path of each request that may have changed the farm. It must not block.
	OnChange func(path string)
	// Profiles enables /debug/pprof. It is allowed on a unix socket only, because profiles cost CPU time and expose the
	// process's internals.
	Profiles bool
	// Listen holds the host:port addresses of the HTTP listener. The host part of each address is accepted in the Host
	// header. An unspecified address, such as 0.0.0.0, allows any IP address.
	Listen []string
	// Hosts holds additional names, without a port, that clients may use in the Host header.
	Hosts []string
	// Version is the version string that /v1/version returns. It defaults to this program's version.
	Version string
}

// Default returns the default configuration, which allows HTTP on loopback.
func Default() Config {
	return Config{Version: version.String()}
}

// Validate returns an error that lists all invalid fields of c, or nil.
func (c Config) Validate() error {
	var problems []error
	if c.Profiles && !c.UnixSocket {
		problems = append(problems, errors.New("profiling can only be enabled on the unix socket"))
	}
	isInvisible := func(r rune) bool { return r <= ' ' || r > '~' }
	if c.Token != "" && (len(c.Token) < minTokenBytes || strings.ContainsFunc(c.Token, isInvisible)) {
		problems = append(problems,
			fmt.Errorf("admin token must be at least %d visible ASCII characters", minTokenBytes))
	}
	for _, address := range c.Listen {
		if _, _, err := net.SplitHostPort(address); err != nil {
			problems = append(problems, fmt.Errorf("listen address %q: %w", address, err))
		}
	}
	for _, name := range c.Hosts {
		if name == "" || strings.ContainsAny(name, ":/ ") {
			problems = append(problems, fmt.Errorf("host name %q must not contain a port, a path or a space", name))
		}
	}
	return errors.Join(problems...)
}
