package mirror

import (
	"context"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// TokenServiceResponds reports whether the named upstream's token service responds within wait. The upstream must be
// configured. Concurrent callers share one request.
func (m *Mirror) TokenServiceResponds(ctx context.Context, name string, wait time.Duration) bool {
	up, err := share(ctx, m.requests, "token service "+name, func(ctx context.Context) (bool, error) {
		ctx, cancel := context.WithTimeout(ctx, wait)
		defer cancel()
		return m.upstreams.clients[name].TokenServiceResponds(ctx), nil
	})
	return err == nil && up
}

// NeedsCredentials reports whether a client needs upstream credentials to read the image's manifest. Public, shared and
// imported images need none. It does not contact the upstream.
func (c Images) NeedsCredentials(ctx context.Context, image oci.Image) bool {
	m := c.m
	repo := image.Repository
	k := digestKey(repo, image.Digest)
	if m.cfg.IsHosted(repo) || m.upstreams.wasOpen(k) {
		return false
	}
	return m.backendFor(ctx, k).repository() == repo
}
