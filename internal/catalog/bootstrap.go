package catalog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/farm/member"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// chooseCatalog moves this node to the catalog that bestCatalog selects. If no catalog is known, a server may bootstrap
// one.
func (c *Catalog) chooseCatalog(ctx context.Context) error {
	return c.local.change(ctx, func() error {
		c.updateLost(ctx) // detect a lost catalog first, so that an empty one is not served in its place
		if c.local.failure() != nil {
			return nil // only replaceFailed and Restore may discard a failed replica
		}
		return errors.Join(c.joinOrBootstrap(ctx), c.recordWritten())
	})
}

func (c *Catalog) joinOrBootstrap(ctx context.Context) error {
	if c.local.identity().Written && !c.isReplaced() {
		return nil
	}

	best := bestCatalog(c.visibleCatalogs())
	switch {
	case best == "" && c.cfg.Server && c.mayBootstrap() == nil:
		return c.bootstrap(ctx, state.NewView())
	case best == "" || best == c.ID():
		return nil
	}
	return c.moveTo(ctx, best)
}

type catalogSummary struct {
	id       string
	own      bool // this node belongs to the catalog
	written  bool // the catalog has user data
	replaced bool // an operator has replaced the catalog
}

// replicaReplies returns the Hello replies of all reachable servers that have a replica, including this server. It
// skips replicas that have not applied any log entries, because their catalog may be unusable if the server that
// created it never returns.
func (c *Catalog) replicaReplies() []*catalogpb.HelloReply {
	replies := append(slices.Collect(maps.Values(c.members.recentReplies())), c.hello())
	return slices.DeleteFunc(replies, func(reply *catalogpb.HelloReply) bool { return reply.GetApplied() == 0 })
}

// isReplaced reports whether an operator has replaced this node's catalog.
func (c *Catalog) isReplaced() bool {
	return slices.ContainsFunc(c.replicaReplies(), func(reply *catalogpb.HelloReply) bool {
		return slices.Contains(reply.GetReplaced(), c.ID())
	})
}

// visibleCatalogs returns a summary of each catalog that has a replica on a reachable server.
func (c *Catalog) visibleCatalogs() []catalogSummary {
	written := map[string]bool{} // by catalog ID
	var replaced []string
	for _, reply := range c.replicaReplies() {
		written[reply.GetCatalog()] = written[reply.GetCatalog()] || reply.GetWritten()
		replaced = append(replaced, reply.GetReplaced()...)
	}

	var all []catalogSummary
	for id := range written {
		all = append(all,
			catalogSummary{id: id, own: id == c.ID(), written: written[id], replaced: slices.Contains(replaced, id)})
	}
	return all
}

// bestCatalog returns the ID of the catalog that this node should belong to, or "" if there are no candidates. A node
// stays with its current catalog if that catalog has user data and has not been replaced. Otherwise it prefers catalogs
// with user data, and then older catalogs. All nodes use the same ranking, so two groups of nodes cannot both switch to
// each other's catalog.
func bestCatalog(seen []catalogSummary) string {
	if len(seen) == 0 {
		return ""
	}

	return slices.MinFunc(seen, func(a, b catalogSummary) int {
		return cmp.Or(
			cmp.Compare(b2i(a.replaced), b2i(b.replaced)),
			cmp.Compare(b2i(b.written), b2i(a.written)),
			cmp.Compare(b2i(b.written && b.own), b2i(a.written && a.own)),
			strings.Compare(a.id, b.id),
		)
	}).id
}

// hasConflictingCatalog reports whether the farm has another catalog with user data. Catalogs that an operator has
// replaced are ignored.
func (c *Catalog) hasConflictingCatalog() bool {
	return slices.ContainsFunc(c.visibleCatalogs(),
		func(s catalogSummary) bool { return s.written && !s.replaced && !s.own })
}

// moveTo makes this node a member of another catalog. A server starts an empty replica, which the leader then adds to
// Raft's configuration. moveTo must be called within localReplica.change.
func (c *Catalog) moveTo(ctx context.Context, catalog string) error {
	defer c.updateLost(ctx)

	isReplaced := c.isReplaced()
	if old := c.local.detach(); old != nil {
		closeErr := old.close(false)
		if old.machine.View().Written() && !isReplaced { // keep a catalog that has just received user data
			c.local.resume(ctx)
			return closeErr
		}
		if err := errors.Join(closeErr, c.local.keepBackup(ctx, old.machine.View())); err != nil {
			c.local.resume(ctx)
			return err
		}
	}

	if err := c.local.reset(); err != nil {
		return err
	}

	c.log.LogAttrs(ctx, slog.LevelInfo, "joining a catalog", slog.String("catalog", catalog))
	return c.local.join(ctx, identity{Raft: newName(), Catalog: catalog})
}

// mayBootstrap returns nil if this server should bootstrap the catalog now, or an error describing what it is waiting
// for. Call it only when no catalog is known.
//
// If Config.Expect is greater than 1, all live servers must agree that this server has the lowest ID. Agreement is
// needed because newly started servers may have different views of the farm.
func (c *Catalog) mayBootstrap() error {
	if c.deps.DiscoveryDone != nil && !c.deps.DiscoveryDone() {
		return errors.New("this server is still looking for its farm")
	}

	others := c.members.liveServers()
	if len(others)+1 < c.cfg.Expect {
		return fmt.Errorf("%d of %d servers are online: start the others, %s, or "+
			"lower catalog.expect with `p2pctl join --expect` or the P2PD_CATALOG_EXPECT environment variable",
			len(others)+1, c.cfg.Expect, member.FirewallAdvice)
	}

	bootstrapsAlone := c.cfg.Expect <= 1
	if founder := c.founder(); founder != c.cfg.Node && !bootstrapsAlone {
		return fmt.Errorf("waiting for server %s to bootstrap the catalog", c.members.nameOf(founder))
	}

	replies := c.members.recentReplies()
	for _, id := range others {
		reply := replies[id]
		if reply == nil {
			return fmt.Errorf("server %s is not responding and may already have a catalog", c.members.nameOf(id))
		}
		if reply.GetProblem() != "" {
			return fmt.Errorf("the catalog replica on server %s has failed", c.members.nameOf(id))
		}
		if reply.GetFounder() != c.cfg.Node && !bootstrapsAlone {
			return fmt.Errorf("server %s and this server do not yet agree on which servers are online",
				c.members.nameOf(id))
		}
	}

	return nil
}

// founder returns the ID of the server that may bootstrap the catalog, which is the lowest ID among live servers.
func (c *Catalog) founder() string { return slices.Min(append(c.members.liveServers(), c.cfg.Node)) }

// bootstrap creates a new catalog with the given content and this server as its only voter. It must be called within
// localReplica.change.
func (c *Catalog) bootstrap(ctx context.Context, content state.View) error {
	defer c.updateLost(ctx)

	if err := c.local.preserve(ctx); err != nil {
		return err
	}
	if err := c.local.reset(); err != nil {
		return err
	}

	id := identity{Raft: newName(), Catalog: newCatalogID()}
	if err := writeFirstSnapshot(c.cfg, id, content); err != nil {
		return fmt.Errorf("bootstrap catalog: %w", err)
	}

	// Save the identity last, so that a crash cannot leave the node as a member of a half-created catalog. The next
	// call to localReplica.reset deletes any leftover snapshot.
	if err := c.local.join(ctx, id); err != nil {
		return fmt.Errorf("bootstrap catalog: %w", err)
	}

	c.log.LogAttrs(ctx, slog.LevelInfo, "catalog bootstrapped", slog.String("catalog", id.Catalog))
	return nil
}
