package node

import (
	"fmt"
	"log/slog"
	"net/http"
	"time"
)

// A MirrorAuth says whether /v2/ sends clients to the token service of the default upstream. Docker gives a mirror a
// token only after such a challenge. Because it then needs the token service for every pull, the challenge is not sent
// while that service is down.
type MirrorAuth string

// The values of MirrorAuth.
const (
	MirrorAuthBearer MirrorAuth = "bearer"
	MirrorAuthOff    MirrorAuth = "off"
)

// tokenServiceWait is how long /v2/ waits for the token service. Docker waits 15 s for /v2/. It is long, because Docker
// misses a private pin when a slow service counts as down.
const tokenServiceWait = 5 * time.Second

// baseChallenge implements registryapi.Config.BaseChallenge. The challenge is built from the configuration alone,
// because a response from the network must not decide where an engine sends its user's password.
func (n *Node) baseChallenge(r *http.Request) string {
	u := n.cfg.Mirror.Upstreams[n.cfg.Registry.Names.Default].Client
	if n.cfg.MirrorAuth != MirrorAuthBearer || u.AuthRealm == "" || n.cfg.Egress == EgressNo {
		return ""
	}
	// A cached "yes" would fail pulls when an outage begins, and a cached "no" would miss a pin when it ends.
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
