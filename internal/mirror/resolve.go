package mirror

import (
	"context"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// Document implements tracker.Documents: it handles a query that another node has sent to this server.
//
// Any cached entry may be returned, even if it is private. The requesting node must authorize its own clients.
func (m *Mirror) Document(ctx context.Context, q tracker.Query) (tracker.Response, error) {
	k, err := record.KeyOf(q)
	if err != nil {
		return tracker.Response{}, err
	}

	if q.CachedOnly {
		e, ok := m.cache.GetForOutage(k)
		if !ok {
			return tracker.Response{}, fmt.Errorf("the cache has no entry for %q in repository %s: %w",
				k.Ref, k.Repo, oci.ErrNotFound)
		}
		return e.ForPeer(), nil
	}

	if m.cfg.IsHosted(k.Repo) {
		return m.findHostedManifest(ctx, k)
	}

	client, err := m.upstreams.client(k.Repo)
	if err != nil {
		// Nodes list different upstreams while an operator adds one. The caller would take oci.ErrNameUnknown for the
		// registry's response, instead of trying another node.
		return tracker.Response{}, tracker.ErrNotMirrored
	}
	if q.CheckToken {
		return probeCredential(ctx, client.As(upstream.ClientIdentity(bearer(q.Token))), k)
	}

	if q.Background && k.Kind == tracker.StatBlob {
		return m.skipped.resolve(ctx, k, q.ListedIn)
	}

	r := authOf(q)
	if q.Background && k.Kind == tracker.GetManifest {
		return tracker.Response{}, m.reports.send(ctx, k, r)
	}

	if _, isCached := m.names.cached(k, r); !isCached {
		if err := client.CheckResponsive(ctx); err != nil {
			return tracker.Response{}, err
		}
	}

	e, err := m.names.resolve(ctx, k, r)
	if err != nil {
		return tracker.Response{}, err
	}

	if k.Kind == tracker.StatBlob {
		if info, err := m.store.Stat(e.Digest); err == nil {
			e.Size = info.Size // the upstream's size may be incorrect or missing
		}
	}
	return e.ForPeer(), nil
}

// resolve returns the entry for k from this node's cache or from the upstream. It never returns a stale entry.
func (n *resolver) resolve(ctx context.Context, k cacheKey, r requestAuth) (entry, error) {
	if e, ok := n.cached(k, r); ok {
		return e, nil
	}
	if err, failed := n.failures.Get(k); failed && !r.credentials {
		return entry{}, err
	}

	return share(ctx, n.requests, "upstream "+k.String()+r.key(), func(ctx context.Context) (entry, error) {
		if r.credentials { // coalesce requests from hosts with different tokens
			defer n.awaitInFlight(ctx, k)()
		}
		if e, ok := n.cached(k, r); ok { // another request has finished in the meantime
			return e, nil
		}

		e, err := n.fetch(ctx, k, r)
		if err != nil {
			return entry{}, n.recordFailure(ctx, k, r, err)
		}
		return n.cacheEntry(ctx, k, e), nil
	})
}

// failureTTL is how long a server caches a failed refresh. This limits upstream requests when many hosts request the
// same tag during an outage.
const failureTTL = time.Second

// recordFailure records that an upstream request for k failed with err. It returns err, marked with oci.ErrInconclusive
// if the cached entry remains valid.
func (n *resolver) recordFailure(ctx context.Context, k cacheKey, r requestAuth, err error) error {
	switch {
	case ctx.Err() != nil:
		return err
	case isOutage(err):
	case n.isInconclusive(ctx, k, err):
		err = fmt.Errorf("%w (%w)", err, oci.ErrInconclusive)
	default:
		n.recordRejection(k, r, err)
		return err
	}

	if !r.credentials && n.upstreams.wasOpen(k) {
		n.failures.Set(k, err)
	}
	return err
}

// maxInFlightWait limits how long awaitInFlight blocks. The in-flight request may hang, whereas a request with
// different credentials might succeed.
const maxInFlightWait = 2 * time.Second

// awaitInFlight waits for any in-flight request for k, so that the caller can reuse the cached result. The caller must
// call done when its own request completes.
func (n *resolver) awaitInFlight(ctx context.Context, k cacheKey) (done func()) {
	own := make(chan struct{})
	other, busy := n.inFlight.LoadOrStore(k, own)
	if !busy {
		return func() {
			n.inFlight.Delete(k)
			close(own)
		}
	}

	select {
	case <-other.(chan struct{}):
	case <-time.After(maxInFlightWait):
	case <-ctx.Done():
	}
	return func() {}
}

// fetch queries the upstream for k with the credentials that r permits, and returns the new entry.
func (n *resolver) fetch(ctx context.Context, k cacheKey, r requestAuth) (entry, error) {
	if k.Kind == tracker.GetManifest {
		return n.fetchManifest(ctx, k, r)
	}
	e, err := n.queryUpstream(ctx, k, r)
	if err != nil {
		return entry{}, err
	}
	return e, n.verify(ctx, k, r, e)
}

// queryUpstream queries the upstream for a tag, blob or list. The response may still need verification.
func (n *resolver) queryUpstream(ctx context.Context, k cacheKey, r requestAuth) (entry, error) {
	return n.upstreams.tryIdentities(ctx, k, r, func(_ identity, c *upstream.Client) (e record.Content, err error) {
		switch k.Kind {
		case tracker.ResolveTag:
			e, err = headManifest(ctx, c, k)
			if e.Body != nil {
				n.downloads.Set(record.DigestKey(k.Repo, e.Digest), struct{}{})
			}
		case tracker.StatBlob:
			e.Digest = k.Ref.Digest
			e.Size, err = c.StatBlob(ctx, k.Repo.Path, k.Ref.Digest)
		case tracker.ListTags:
			e.Body, e.NextPage, err = c.Tags(ctx, k.Repo.Path, k.N, k.Last)
		default:
			e.Body, e.Filtered, err = c.Referrers(ctx, k.Repo.Path, k.Ref.Digest, k.Last)
		}
		return e, err
	})
}
