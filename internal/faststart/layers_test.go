package faststart

import (
	"errors"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

// Any local user can listen on an address that the node does not use, and serve the manifest of a private image there.
// The node must not mount that image's layers.
func TestParsePulledTrustsOnlyOwnListeners(t *testing.T) {
	const (
		hub      = "docker.io/team/web"
		hosted   = "farm.internal/team/web"
		rejected = ""
	)
	names := oci.Names{
		Default:      "docker.io",
		Upstreams:    []string{"docker.io", "127.0.0.3:5000"},
		HostedPrefix: "farm.internal",
	}

	for _, c := range []struct{ listen, registry, want string }{
		{"127.0.0.1:5000", "docker.io", hub},
		{"127.0.0.1:5000", "127.0.0.1:5000", hub},
		{"127.0.0.1:5000", "localhost:5000", hub},
		{"127.0.0.1:5000", "[::1]:5000", hub},
		{"127.0.0.1:5000", "farm.internal:5000", hosted},
		{"127.0.0.1:5000", "127.0.0.2:5000", rejected},
		{"127.0.0.1:5000", "localhost:5001", rejected},
		{"127.0.0.1:5000", "farm.internal:5001", rejected},
		{"[::1]:5000", "localhost:5000", hub},
		{"[::1]:5000", "farm.internal:5000", hosted},
		{"[::1]:5000", "127.0.0.2:5000", rejected},
		{"127.0.0.2:5000", "127.0.0.2:5000", hub},
		{"127.0.0.2:5000", "localhost:5000", rejected},
		{"127.0.0.2:5000", "farm.internal:5000", rejected},
		{"10.0.0.5:5000", "127.0.0.1:5000", rejected},

		// Wildcard listeners.
		{"0.0.0.0:5000", "127.0.0.2:5000", hub},
		{"0.0.0.0:5000", "farm.internal:5000", hosted},
		{"[::]:5000", "localhost:5000", hub},
		{"[::]:5000", "10.0.0.6:5000", rejected},

		// Grant names.
		{"127.0.0.1:5000", "127.0.0.1:05000/docker.io", hub},
		{"[::1]:5000", "[::1]:05000/farm.internal", hosted},
		{"0.0.0.0:5000", "127.0.0.1:05000/docker.io", hub},
		{"127.0.0.1:5000", "127.0.0.2:05000/docker.io", rejected},
		{"127.0.0.1:5000", "127.0.0.1:05001/docker.io", rejected},
		{"[::1]:5000", "[::1%]]:05000/docker.io", rejected}, // valid for netip, but not for net.SplitHostPort

		// An upstream on a loopback address.
		{"127.0.0.1:5000", "127.0.0.3:5000", "127.0.0.3:5000/team/web"},
		{"127.0.0.1:5000", "127.0.0.1:05000/127.0.0.3__5000", "127.0.0.3:5000/team/web"},
	} {
		name := c.registry + "/team/web:1"
		got, err := NewSender(Deps{Names: names, Listen: []string{c.listen}}).parsePulled(name)
		if c.want == rejected {
			if !errors.Is(err, oci.ErrNameUnknown) && !errors.Is(err, oci.ErrNameInvalid) {
				t.Errorf("listening on %s, parsePulled(%s) = %v, %v; want a name error", c.listen, name, got, err)
			}
		} else if err != nil || got.Repository.String() != c.want {
			t.Errorf("listening on %s, parsePulled(%s) = %v, %v; want %s", c.listen, name, got, err, c.want)
		}
	}
}
