package mirror

import (
	"context"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// TokenServiceAnswers reports whether the token service of the configured upstream with that name answers within wait. Concurrent
// callers share one request.
func (m *Mirror) TokenServiceAnswers(ctx context.Context, name string, wait time.Duration) bool {
	answers, err := share(ctx, &m.requests, "token service "+name, func(ctx context.Context) (bool, error) {
		ctx, cancel := context.WithTimeout(ctx, wait)
		defer cancel()
		return m.upstreams.clients[name].TokenServiceAnswers(ctx), nil
	})
	return err == nil && answers
}

// NeedsLogin reports whether a client needs a login for the upstream to read the manifest of image: it is neither public, shared
// nor imported. NeedsLogin asks no upstream, and reports true for a manifest that this node has never looked up.
func (c Images) NeedsLogin(ctx context.Context, image oci.Image) bool {
	if c.m.hosts(c.Source(ctx, image.Repository, image.Digest)) {
		return false
	}
	return !c.m.upstreams.wasOpen(digestSubject(image.Repository, image.Digest))
}
