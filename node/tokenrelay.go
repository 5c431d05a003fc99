package node

import (
	"context"
	"fmt"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

// A tokenRelay implements registryapi.TokenRelay for upstreams, and for the external token service of hosted images.
type tokenRelay struct{ n *Node }

func (r tokenRelay) RelaysTokens(repo oci.Repository) bool {
	return r.n.cfg.Mirror.IsHosted(repo) || r.n.upstreams.RelaysTokens(repo.Upstream)
}

func (r tokenRelay) RelayToken(
	ctx context.Context, repo oci.Repository, scope string, login auth.TokenLogin,
) (auth.Token, error) {
	n := r.n
	if !n.cfg.Mirror.IsHosted(repo) {
		return n.upstreams.RelayToken(ctx, repo, login)
	}

	realm, service, err := n.policy.TokenService(ctx)
	if err != nil {
		return auth.Token{}, err
	}
	if realm == "" {
		return auth.Token{}, fmt.Errorf("%w: the farm has no token service", oci.ErrNotFound)
	}

	cfg := upstream.Default()
	cfg.Name = repo.Upstream
	cfg.AuthRealm = realm
	cfg.AuthService = service
	cfg.Network = n.cfg.Network
	cfg.EnvironmentProxy = n.cfg.EnvironmentProxy
	cfg.HostCAFile = n.cfg.Mirror.HostCAFile
	return upstream.RelayTokenTo(ctx, cfg, scope, login, n.log)
}
