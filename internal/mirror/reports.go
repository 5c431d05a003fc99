package mirror

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/support/recent"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer/search"
	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	// reportInterval is how long after a manifest's download its pulls are not reported to the upstream.
	reportInterval = 12 * time.Hour
	// reportRetryInterval is the minimum interval between a node's attempts to report pulls of the same manifest.
	reportRetryInterval = time.Hour
	// maxReports limits the number of reports in progress for this host's clients.
	maxReports = 64
)

// pullReports tells upstreams which cached manifests are still being pulled. Registries such as Harbor count only a GET
// request for a manifest as a pull, and their retention rules delete images without recent pulls. A report is such a
// request, whose response is discarded.
//
// The repository's server sends the reports for the whole farm. They run in the background and do not change the cache.
// Built-in upstreams get no reports, because some of them limit the number of pulls.
type pullReports struct {
	names   *resolver
	work    sharedRequests
	started *recent.Set[reportKey]       // reports that this node recently started
	failed  *lru.Cache[reportKey, error] // reports that this node recently failed to send
	// turns allows one report at a time for each upstream, so that reports leave the request slots to client lookups.
	turns map[string]chan struct{}
}

// A reportKey identifies a report. After a repository becomes private, anonymous reports fail, and must not suppress
// the reports that have credentials.
type reportKey struct {
	manifest  cacheKey
	anonymous bool
}

func newPullReports(names *resolver) *pullReports {
	turns := map[string]chan struct{}{}
	for name := range names.cfg.Upstreams {
		if !slices.Contains(oci.BuiltinUpstreams(), name) {
			turns[name] = make(chan struct{}, 1)
		}
	}

	return &pullReports{
		turns:   turns,
		names:   names,
		work:    sharedRequests{timeout: names.requests.timeout, limit: maxReports},
		started: recent.NewSet[reportKey](reportRetryInterval),
		failed:  lru.New[reportKey, error](maxRepositories, reportRetryInterval),
	}
}

func (p *pullReports) isEnabled(repo oci.Repository) bool { return p.turns[repo.Upstream] != nil }

// start reports in the background that the caller in ctx has pulled the manifest k. isOpen indicates that the manifest
// is public or shared. If too many reports are in progress, start leaves the report to a later pull.
func (p *pullReports) start(ctx context.Context, k cacheKey, isOpen bool) {
	key := reportKey{k, isOpen}
	if !p.isEnabled(k.Repo) || p.started.Has(key) || p.names.policy.CheckBlocked(k.Repo, k.Ref.Digest) != nil {
		return
	}

	p.work.start(ctx, k.String(), func(ctx context.Context) {
		p.started.Add(key)
		if err := p.report(ctx, k, isOpen); err != nil {
			p.names.log.Debug("cannot report a pull to the upstream", slog.String("repository", k.Repo.String()),
				slog.String("digest", k.Ref.Digest.String()), slog.Any("error", err))
		}
	})
}

// report asks the repository's server to send a report. If the manifest is private and the upstream issues no pull
// tokens, this node sends the report itself, because passwords never leave a node (P6).
func (p *pullReports) report(ctx context.Context, k cacheKey, isOpen bool) error {
	q := k.Query()
	q.Background = true
	q.Anonymous = isOpen // the access check did not use the caller's credentials, so they may be invalid

	if !isOpen {
		token, err := p.pullToken(ctx, k.Repo)
		if errors.Is(err, upstream.ErrNoPullToken) && p.names.hasEgress {
			return p.send(ctx, k, withCredentials)
		}
		if err != nil {
			return err
		}
		q.Token = string(token)
	}

	if err := p.names.ring.await(ctx); err != nil {
		return err
	}
	_, err := p.names.owners.QueryOwner(ctx, k.OwnerKey(), q,
		func(ctx context.Context, _ search.Attempt) (tracker.Response, error) {
			if !p.names.cfg.Server { // otherwise, every agent would send a report
				return tracker.Response{}, oci.FarmError("no server is responding")
			}
			return tracker.Response{}, p.send(ctx, k, authOf(q))
		})
	return err
}

// pullToken returns a pull token for the credentials with which the caller in ctx was authorized to read repo.
func (p *pullReports) pullToken(ctx context.Context, repo oci.Repository) (upstream.Secret, error) {
	client, err := p.names.upstreams.client(repo)
	if err != nil {
		return "", err
	}

	who := upstream.Farm()
	if caller := auth.CallerOf(ctx); !caller.Granted {
		who = upstream.ClientIdentity(upstream.Secret(caller.Authorization))
	}
	token, _, err := client.As(who).PullToken(ctx, repo.Path)
	return token, err
}

// send downloads the manifest k and discards it. If this node has recently downloaded the manifest or failed to report
// it, send only returns that result. Repeating the error makes all nodes fail over to the same server.
func (p *pullReports) send(ctx context.Context, k cacheKey, r requestAuth) error {
	if !p.isEnabled(k.Repo) {
		return nil
	}
	key := reportKey{k, !r.credentials}
	if isRecent, err := p.recentResult(key); isRecent {
		return err
	}

	turn := p.turns[k.Repo.Upstream]
	select {
	case turn <- struct{}{}:
		defer func() { <-turn }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	if isRecent, err := p.recentResult(key); isRecent { // another report has finished in the meantime
		return err
	}

	r.skipRejectionCache = true
	r.likelyPrivate = r.credentials
	r.isUnrecorded = true
	_, err := p.names.upstreams.tryIdentities(ctx, k, r, func(_ identity, c *upstream.Client) (record.Content, error) {
		return p.names.getManifest(ctx, c, k)
	})
	if err != nil && ctx.Err() == nil {
		p.failed.Set(key, err)
	}
	return err
}

// recentResult reports whether this node has recently downloaded the manifest or failed to send the report, and returns
// the error in the latter case.
func (p *pullReports) recentResult(key reportKey) (bool, error) {
	if _, ok := p.names.downloads.Get(key.manifest); ok {
		return true, nil
	}
	err, hasFailed := p.failed.Get(key)
	return hasFailed, err
}
