package node

import (
	"fmt"
	"log/slog"
	"net/http"
	"time"
)

// A MirrorAuth controls whether /v2/ responds with a challenge that points to the default upstream's token service.
// Without this challenge, Docker sends no token to a mirror and so cannot pull private images through it. With it,
// every pull depends on the token service, so the node omits the challenge while that service is down.
type MirrorAuth string

// The values of MirrorAuth.
const (
	MirrorAuthBearer MirrorAuth = "bearer"
	MirrorAuthOff    MirrorAuth = "off"
)

// tokenServiceWait is how long a /v2/ request waits for the token service. It must stay below Docker's 15 s timeout. If
// it is too short, a slow service appears to be down, so Docker pulls private images directly from the upstream and
// bypasses their pins.
const tokenServiceWait = 5 * time.Second

// baseChallenge implements registryapi.Config.BaseChallenge. The challenge is built from the configuration alone,
// because a response from the network must not decide where an engine sends its user's password.
func (n *Node) baseChallenge(r *http.Request) string {
	u := n.cfg.Mirror.Upstreams[n.cfg.Registry.Names.Default].Client
	if n.cfg.MirrorAuth != MirrorAuthBearer || u.AuthRealm == "" || n.cfg.Egress == EgressNo {
		return ""
	}

	// Don't cache this check. A stale success would make pulls fail at the start of an outage, and a stale failure
	// would let them bypass pins after the service recovers.
	if !n.mirror.TokenServiceResponds(r.Context(), n.cfg.Registry.Names.Default, tokenServiceWait) {
		n.log.Warn("token service is not responding, so the engine will pull private images from the upstream",
			slog.String("auth_realm", u.AuthRealm))
		return ""
	}

	challenge := fmt.Sprintf("Bearer realm=%q", u.AuthRealm)
	if u.AuthService != "" {
		challenge += fmt.Sprintf(",service=%q", u.AuthService)
	}
	return challenge
}
