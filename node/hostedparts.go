package node

import (
	"context"
	"net/http"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/hosted/relay"
	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// openHosted creates the parts that keep hosted content. An agent runs none of them, but resolves hosted names with them.
func (n *Node) openHosted() error {
	n.cfg.Hosted.Node, n.cfg.Hosted.Server, n.cfg.Replicas.Node = n.id, n.server, n.id
	n.guard = hosted.OpenCatalogGuard(n.cfg.DataDir, n.store, n.log)
	var err error
	n.replicas, err = replicas.New(n.cfg.Replicas, replicas.Parts{
		Store: n.store, Catalog: replicasCatalog{n.catalog, n.guard}, Member: n.gossip.Member, Conn: n.conn, Reachable: n.network.Reachable,
		Changed: n.tracker.BlobChanged,
	}, n.log)
	if err != nil {
		return err
	}
	n.hosted = hosted.New(n.cfg.Hosted, hosted.Parts{
		Store: n.store, Catalog: n.catalog, Replicas: n.replicas, Links: lateMirror{n}, Ready: n.directory.waitJoined,
	}, n.log)
	return nil
}

// runHosted starts a server's background work on hosted content, by calling run for each task.
func (n *Node) runHosted(run func(task func(context.Context) error)) {
	if !n.server {
		return
	}
	run(n.replicas.Run)
	run(n.hosted.Run)
	run(func(ctx context.Context) error { return n.guard.Run(ctx, n.catalog) })
}

// newHostingHandler returns the registry's handler for a farm that hosts repositories. An agent's handler passes pushes on, and
// that of a server takes them.
func (n *Node) newHostingHandler() (*registryapi.Handler, error) {
	if !n.server {
		n.cfg.Registry.Relay = relay.NewClient(relay.Parts{Zone: n.cfg.Zone, Members: n.directory.Others, Conn: n.conn, Network: n.network})
	}
	handler, err := registryapi.NewHosting(n.cfg.Registry, n.mirror, n.hosted, n.log, n.metrics)
	if err == nil && n.server {
		relay.Register(n.peers, n.registry.count(http.HandlerFunc(handler.ServeRelayed)))
	}
	return handler, err
}

// hostedStatus returns the figures of the hosted content, as this node sees it.
func (o adminBackend) hostedStatus() *adminapi.Hosted {
	n := o.n
	s, content := n.replicas.Stats(), n.catalog.Local()
	return &adminapi.Hosted{
		Prefix: n.cfg.Hosted.Prefix, Copies: n.cfg.Replicas.Copies, Blobs: s.Hosted, Bytes: s.HostedBytes, Uploads: n.store.Usage().Uploads,
		BelowCopies: s.BelowCopies, LastCopy: s.LastCopy, Lost: s.Lost, Repairing: s.Repairing,
		Open: !content.Empty() && len(content.Setting(access.RightsKey)) == 0,
	}
}

// hostedAlarms returns the problems with the replicas on this server.
func (n *Node) hostedAlarms() []string {
	var alarms []string
	if id := n.catalog.ID(); n.server && id != "" {
		if err := n.guard.Check(id); err != nil {
			alarms = append(alarms, err.Error())
		}
	}
	if err := n.replicas.RepairError(); err != nil {
		alarms = append(alarms, err.Error())
	}
	return alarms
}

// A replicasCatalog implements replicas.Catalog.
type replicasCatalog struct {
	*catalog.Catalog
	guard *hosted.CatalogGuard
}

// Local implements replicas.Catalog.
func (c replicasCatalog) Local() replicas.Content { return c.Catalog.Local() }

// CheckOwner implements replicas.Catalog.
func (c replicasCatalog) CheckOwner() error { return c.guard.Check(c.ID()) }

// Linked implements replicas.Catalog.
func (c replicasCatalog) Linked(ctx context.Context, digests []oci.Digest) ([]bool, error) {
	return c.HoldsAll(ctx, digests, false)
}

// lateMirror passes calls to the node's mirror, which is created after the packages that call it. It implements hosted.Links and
// tracker.Documents.
type lateMirror struct{ n *Node }

// Add records that a repository contains a blob of this size.
func (l lateMirror) Add(repo oci.Repository, d oci.Digest, size int64) {
	l.n.mirror.AddLink(repo, d, size)
}

// Remove deletes the record that a repository contains a blob.
func (l lateMirror) Remove(repo oci.Repository, d oci.Digest) { l.n.mirror.RemoveLink(repo, d) }

// Find reports whether a repository contains a blob, and returns the blob's size.
func (l lateMirror) Find(ctx context.Context, repo oci.Repository, d oci.Digest) (size int64, found bool) {
	return l.n.mirror.FindLink(ctx, repo, d)
}

// Document answers another node's question about an upstream, such as the digest of a tag. It fails with an error of package
// oci when the upstream refuses or does not answer.
func (l lateMirror) Document(ctx context.Context, q tracker.Question) (tracker.Answer, error) {
	return l.n.mirror.Document(ctx, q)
}
