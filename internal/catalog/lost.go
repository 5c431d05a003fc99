package catalog

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
)

// This file detects that the catalog has been lost. Without this check, servers that had all lost their data would
// silently start over with an empty catalog, which has no pins and accepts anonymous pushes. Once a catalog has user
// data, every node saves and gossips its ID. If that catalog goes missing, catalog requests fail until it reappears or
// an operator replaces it (ADR 8).

// ErrLost means that a catalog with user data no longer exists on any server. It matches oci.ErrCatalogLost. It also
// matches ErrNoQuorum, so that callers treat it as an outage.
var ErrLost error = lostError{}

type lostError struct{}

func (lostError) Error() string {
	return Lost.description() + ": no server has the farm's users, pins and pushed images, " +
		"so requests for hosted images fail with status 503"
}

func (lostError) Is(target error) bool { return target == oci.ErrCatalogLost || target == ErrNoQuorum }

// setAsideMark is gossiped in place of a catalog ID after SetAside has archived a catalog with user data.
const setAsideMark = "set-aside"

// checkLost returns ErrLost if the most recent poll found that the catalog is lost.
func (c *Catalog) checkLost() error {
	if c.lost.Load() {
		return ErrLost
	}
	return nil
}

// IsWritten reports whether this node belongs to a catalog that a user has modified or restored. It does not block.
func (c *Catalog) IsWritten() bool { return c.local.identity().Written }

// updateLost updates the result of checkLost. It must be called within localReplica.change.
func (c *Catalog) updateLost(ctx context.Context) {
	lost := c.isLost()
	if c.lost.Swap(lost) == lost {
		return
	}
	if !lost {
		c.log.LogAttrs(ctx, slog.LevelInfo, "catalog is no longer considered lost")
		return
	}
	c.log.LogAttrs(ctx, slog.LevelError, "catalog is lost", slog.Any("remembered_by", c.missingCatalogs()))
}

// isLost reports whether a node remembers a catalog with user data that no longer exists on any server. If another node
// is the leader, isLost returns the leader's result.
func (c *Catalog) isLost() bool {
	// Use the leader's result, because only the leader polls all servers. Ignore a cached reply that describes a
	// different catalog, as happens after a restore.
	rt := c.route()
	if leader := c.members.recentReplies()[rt.leader]; leader != nil && leader.GetCatalog() == rt.catalog {
		return leader.GetLost()
	}

	if !c.cfg.Server && len(c.visibleCatalogs()) == 0 {
		return false // no server is reachable, which is an outage rather than data loss
	}
	if c.local.failure() != nil {
		return false // the failed replica may still contain the catalog
	}
	if c.ID() == "" && c.unreachableHolder() != "" {
		return false // an unreachable server may still have the catalog, and bootstrapping waits for that server
	}

	return len(c.missingCatalogs()) > 0 || c.awaitsSetAside()
}

// membersWithWrittenCatalog returns the members that have announced a catalog with user data. It includes failed
// members, because they may only be rebooting.
func (c *Catalog) membersWithWrittenCatalog() []member.Member {
	return slices.DeleteFunc(slices.Clone(c.deps.Farm.Members()), func(m member.Member) bool {
		return m.WrittenCatalog == "" || m.State == member.Left
	})
}

// unreachableHolder returns the name of a server that may still have a missing catalog, or "" if there is none. Such a
// server is alive and gossips the catalog's ID, but does not respond to Hello.
func (c *Catalog) unreachableHolder() string {
	missing := c.missingCatalogs()
	for _, m := range c.membersWithWrittenCatalog() {
		isUnresponsive := m.ID != c.cfg.Node && c.members.repliedAt(m.ID).IsZero()
		if m.Server && m.Alive() && isUnresponsive && missing[m.WrittenCatalog] != "" {
			return m.Label()
		}
	}
	return ""
}

// lostProblem returns the Status.Problem message for the Lost state.
func (c *Catalog) lostProblem() string {
	names := slices.Sorted(maps.Values(c.missingCatalogs()))
	if len(names) == 0 || !c.seesWrittenCatalog() {
		return ErrLost.Error()
	}
	return fmt.Sprintf(
		"%s: %s previously used a different catalog, so requests for hosted images fail with status 503. "+
			"To keep the current catalog, run `p2pctl catalog restore --force`. "+
			"To restore a different catalog instead, you must also specify --force", Lost.description(),
		names[0])
}

func (c *Catalog) seesWrittenCatalog() bool {
	return slices.ContainsFunc(c.visibleCatalogs(), func(s catalogSummary) bool { return s.written })
}

// missingCatalogs returns the catalogs that are announced in gossip but not found on any server. The result maps each
// catalog ID to the name of an announcing node, preferably a live one. Catalogs that an operator has replaced are
// excluded.
func (c *Catalog) missingCatalogs() map[string]string {
	missing := map[string]string{}
	for _, m := range c.membersWithWrittenCatalog() {
		isBetter := missing[m.WrittenCatalog] == "" || m.Alive()
		if isCatalogID(m.WrittenCatalog) && isBetter {
			missing[m.WrittenCatalog] = m.Label()
		}
	}

	for _, replica := range c.replicaReplies() {
		delete(missing, replica.GetCatalog())
		for _, id := range replica.GetReplaced() {
			delete(missing, id)
		}
	}

	return missing
}

// awaitsSetAside reports whether a catalog archived by SetAside still needs to be restored. It returns false if the
// farm already has a catalog with user data. Without that exception, a former standalone node that joined as a server
// would make that catalog appear lost.
func (c *Catalog) awaitsSetAside() bool {
	hasSetAside := func(m member.Member) bool { return m.WrittenCatalog == setAsideMark }
	return !c.seesWrittenCatalog() && slices.ContainsFunc(c.membersWithWrittenCatalog(), hasSetAside)
}

// recordWritten saves and gossips the Written flag once this node's catalog has user data. It must be called within
// localReplica.change.
func (c *Catalog) recordWritten() error {
	id := c.local.identity()
	isWritten := slices.ContainsFunc(c.visibleCatalogs(), func(s catalogSummary) bool { return s.own && s.written })
	isChanged := isWritten && !id.Written
	id.Written = id.Written || isWritten
	c.announceWritten(id) // announce first, because saving fails if the disk is full
	if isChanged {
		return c.local.setIdentity(id)
	}
	return nil
}

func (c *Catalog) announceWritten(id identity) {
	switch {
	case id.Written:
		c.deps.AnnounceWritten(id.Catalog)
	case c.hasSetAside:
		c.deps.AnnounceWritten(setAsideMark)
	default:
		c.deps.AnnounceWritten("")
	}
}
