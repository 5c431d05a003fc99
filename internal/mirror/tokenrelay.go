package mirror

import (
	"context"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
)

// RelaysTokens reports whether the node requests tokens from an upstream on behalf of containerd (ADR 53). It does so
// for the upstreams that the operator has configured, which include every upstream whose private images can be pinned.
// Docker Hub is excluded, so that its passwords never reach a mirror.
func (u *Upstreams) RelaysTokens(name string) bool {
	cfg, ok := u.cfg.Upstreams[name]
	return ok && !cfg.Builtin && name != oci.DockerHub
}

// RelayToken requests a token for pulls from repo with a client's credentials. This node always contacts the token
// service itself, even without egress, because a client's password must not reach another node.
func (u *Upstreams) RelayToken(ctx context.Context, repo oci.Repository, login auth.TokenLogin) (auth.Token, error) {
	client, err := u.client(repo)
	if err != nil {
		return auth.Token{}, err
	}
	return client.RelayToken(ctx, repo.Path, login)
}
