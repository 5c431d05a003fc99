package node

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/hosted/pushapi"
	"github.com/pullonce/pullonce/internal/hosted/relay"
	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
)

// attachHosted adds the private registry. Only servers run the registry's background tasks, but agents also create its
// components, because they need to resolve hosted image names.
func (n *Node) attachHosted() error {
	n.cfg.Hosted.Node = n.id
	n.cfg.Hosted.Name = n.cfg.Name
	n.cfg.Hosted.Server = n.server
	n.cfg.Replicas.Node = n.id
	n.policy = access.NewPolicy(n.cfg.Hosted.Prefix, n.catalog.Grant, n.log)
	n.guard = hosted.OpenCatalogGuard(n.cfg.DataDir, n.dirGuard, n.store, n.log)

	var err error
	n.replicas, err = replicas.New(n.cfg.Replicas, replicas.Deps{
		Store:        n.store,
		Catalog:      replicasCatalog{n.catalog, n.guard},
		Changed:      n.tracker.BlobChanged,
		Member:       n.gossip.Member,
		Members:      n.gossip.Members,
		MissingHosts: n.currentMissingHosts,
		Conn:         n.conn,
		Reachable:    n.network.Reachable,
	}, n.log)
	if err != nil {
		return err
	}

	n.hosted = hosted.New(n.cfg.Hosted, hosted.Deps{
		Store:     n.store,
		Catalog:   n.catalog,
		Replicas:  n.replicas,
		Members:   n.gossip.Members,
		Ready:     n.directory.waitJoined,
		RepoLinks: mirror.NewRepoLinks(n.upstreams, n.tracker),
	}, n.log)

	n.mirror.AttachHosted(n.hosted)
	if n.cfg.Hosted.Prefix != "" {
		n.cfg.Registry.Hosting = n.newPushHandler()
	}

	n.replicas.Register(n.peerServer)
	n.metrics.MustRegister(replicasCollector(n.replicas))
	if n.server {
		n.drainDeps.HandOver = n.replicas.HandOver
		n.tasks = append(n.tasks, n.replicas.Run, n.hosted.Run,
			func(ctx context.Context) error { return n.guard.Run(ctx, n.catalog) })
	}
	return nil
}

// currentMissingHosts returns the missing hosts once this server's catalog replica has caught up with the leader.
func (n *Node) currentMissingHosts(ctx context.Context) ([]member.Member, error) {
	if _, err := n.catalog.Latest(ctx); err != nil {
		return nil, err
	}
	return n.hosts.Missing(ctx)
}

// newPushHandler returns the handler for pushes. An agent forwards pushes to a server. A server handles pushes itself,
// but forwards requests that continue another server's upload.
func (n *Node) newPushHandler() *pushapi.Handler {
	servers := relay.NewClient(relay.Deps{
		Zone:    n.cfg.Zone,
		Members: n.directory.Others,
		Conn:    n.conn,
		Network: n.network,
	})
	if !n.server {
		return pushapi.New(n.cfg.Registry, n.hosted, n.policy, servers, "")
	}

	relay.Register(n.peerServer, n.registry.count(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		n.registry.handler.ServeRelayed(w, r) // n.registry.handler is set later, so read it on each request
	})))
	return pushapi.New(n.cfg.Registry, n.hosted, n.policy, servers, n.id)
}

// allowsAnonymousWrites reports whether clients may modify hosted images while the farm has no users. This is always
// allowed until the node receives or issues a join token, so that the first push requires no setup.
func (n *Node) allowsAnonymousWrites() bool { return n.cfg.AnonymousWrites || !n.trust.HasTokens() }

// A replicasCatalog implements replicas.Catalog.
type replicasCatalog struct {
	*catalog.Catalog
	guard *hosted.CatalogGuard
}

// Local implements replicas.Catalog.
func (c replicasCatalog) Local() replicas.Content { return c.Catalog.Local() }

// CheckOwner implements replicas.Catalog.
func (c replicasCatalog) CheckOwner() error { return c.guard.Check(c.ID()) }

// HaveRepoLinks implements replicas.Catalog.
func (c replicasCatalog) HaveRepoLinks(ctx context.Context, digests []oci.Digest) ([]bool, error) {
	return c.RetainsAll(ctx, digests, false)
}

// accessSettings implements access.Settings using the catalog. It reaches the catalog through the Node, because the
// catalog is not open yet when accessSettings is created.
type accessSettings struct{ n *Node }

// Setting returns a setting's value, or nil if it is unset. If stale is true, recent writes may be missing.
func (s accessSettings) Setting(ctx context.Context, key string, stale bool) ([]byte, error) {
	value, err := s.n.catalog.Setting(ctx, key, stale)
	if !errors.Is(err, catalog.ErrNoQuorum) {
		return value, err
	}
	servesStaleTags := s.n.hosted.StaleTagsLeft() > 0
	if servesStaleTags && s.n.catalog.IsUnsetDuringOutage(key) {
		return value, fmt.Errorf("%w: %w", access.ErrUnconfirmed, err)
	}
	return value, err
}

// Settings returns all settings whose keys begin with prefix. If stale is true, recent writes may be missing.
func (s accessSettings) Settings(ctx context.Context, prefix string, stale bool) (map[string][]byte, error) {
	list, err := s.n.catalog.Settings(ctx, prefix, stale)
	values := make(map[string][]byte, len(list))
	for _, one := range list {
		values[one.Key] = one.Value
	}
	return values, err
}

// SetSetting writes a setting, or removes it when value is nil.
func (s accessSettings) SetSetting(ctx context.Context, key string, value []byte) error {
	return adminBackend(s).apply(ctx, catalog.SetSetting{Key: key, Value: value})
}
