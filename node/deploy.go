package node

import (
	"context"
	"errors"
	"net/http"
	"strings"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// withDeployAPI wraps the registry handler so that it also serves the admin API to users who deploy images. These users
// authenticate with passwords, so the API requires TLS (ADR 36).
func (n *Node) withDeployAPI(registry http.Handler) http.Handler {
	cfg := adminserver.Default()
	cfg.Name = n.cfg.Name
	cfg.Audit = n.audit
	cfg.Deployers = adminBackend{n}
	api := adminserver.New(cfg, adminBackend{n}, nil, n.log)

	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.TLS != nil && strings.HasPrefix(r.URL.Path, "/v1/") {
			api.ServeHTTP(w, r)
			return
		}
		registry.ServeHTTP(w, r)
	})
}

// Deployer implements adminserver.Deployers.
func (o adminBackend) Deployer(ctx context.Context, c auth.Caller, confirm bool) (access.Deployer, error) {
	if !o.n.server {
		return access.Deployer{}, adminapi.ErrNotServer
	}
	d, err := o.n.policy.Deployer(ctx, c, confirm)
	if errors.Is(err, catalog.ErrNoQuorum) {
		return d, o.adminError(err)
	}
	return d, err
}

// Repositories implements adminserver.Deployers.
func (o adminBackend) Repositories(q imageapi.Request) ([]oci.Repository, error) {
	return o.n.operator.Repositories(q)
}
