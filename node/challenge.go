package node

import (
	"fmt"
	"log/slog"
	"net/http"
	"time"
)

// A MirrorAuth controls whether /v2/ directs clients to the default upstream's token service. Docker sends a token to a
// mirror only after such a challenge. Every pull then depends on the token service, so the challenge is omitted while
// that service is down.
type MirrorAuth string

// The values of MirrorAuth.
const (
	MirrorAuthBearer MirrorAuth = "bearer"
	MirrorAuthOff    MirrorAuth = "off"
)

// tokenServiceWait is how long /v2/ waits for the token service; Docker's own timeout is 15 s. The value is generous
// because treating a slow service as down makes Docker bypass pins on private images.
const tokenServiceWait = 5 * time.Second

// baseChallenge implements registryapi.Config.BaseChallenge. The challenge is built from the configuration alone,
// because a response from the network must not decide where an engine sends its user's password.
func (n *Node) baseChallenge(r *http.Request) string {
	u := n.cfg.Mirror.Upstreams[n.cfg.Registry.Names.Default].Client
	if n.cfg.MirrorAuth != MirrorAuthBearer || u.AuthRealm == "" || n.cfg.Egress == EgressNo {
		return ""
	}
	// Don't cache this check: a stale result would fail pulls at the start of an outage and bypass pins after it.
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
