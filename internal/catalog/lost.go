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

// Servers that start without their data would bootstrap an empty catalog, which accepts anonymous pushes and has no
// pins. To prevent this, every node records that users have written to its catalog, gossips the ID, and stays with that
// catalog until an operator replaces it. Catalog requests fail while any recorded catalog is missing (ADR 8).

// ErrLost means that a catalog that users have written to no longer exists on any server. It matches both
// oci.ErrCatalogLost and ErrNoQuorum, because callers treat it as an outage.
var ErrLost error = lostError{}

type lostError struct{}

func (lostError) Error() string {
	return string(Lost) + ": no server has the farm's users, pins and pushed images, " +
		"so requests for hosted images fail with status 503"
}

func (lostError) Is(target error) bool { return target == oci.ErrCatalogLost || target == ErrNoQuorum }

// setAsideMark is announced in place of a catalog ID by a node that set aside a written catalog when its tokens or
// identity changed.
const setAsideMark = "set-aside"

// checkLost returns ErrLost if the last round of poll found that the catalog is lost.
func (c *Catalog) checkLost() error {
	if c.lost.Load() {
		return ErrLost
	}
	return nil
}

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

// isLost reports whether nodes remember a written catalog that no server has. A node that follows a leader adopts the
// leader's verdict.
func (c *Catalog) isLost() bool {
	// Only the leader polls all servers. After a restore, its last reply may still describe the replaced catalog.
	rt := c.route()
	if leader := c.members.recentReplies()[rt.leader]; leader != nil && leader.GetCatalog() == rt.catalog {
		return leader.GetLost()
	}
	if !c.cfg.Server && len(c.visibleCatalogs()) == 0 {
		return false // an ordinary outage
	}
	if c.local.failure() != nil {
		return false // this server may still have it
	}
	if c.ID() == "" && c.unreachableHolder() != "" {
		return false // bootstrapping is blocked while another server is unreachable
	}
	return len(c.missingCatalogs()) > 0 || c.awaitsSetAside()
}

// membersWithWrittenCatalog returns the members that remember a written catalog. It includes those that are gone,
// because they may only be rebooting.
func (c *Catalog) membersWithWrittenCatalog() []member.Member {
	return slices.DeleteFunc(c.parts.Farm.Members(), func(m member.Member) bool {
		return m.WrittenCatalog == "" || m.State == member.Left
	})
}

// unreachableHolder returns the name of a live server that announces a missing catalog but does not respond, or "".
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

// lostProblem returns Status.Trouble for the state Lost.
func (c *Catalog) lostProblem() string {
	names := slices.Sorted(maps.Values(c.missingCatalogs()))
	if len(names) == 0 || !c.seesWrittenCatalog() {
		return ErrLost.Error()
	}
	return fmt.Sprintf(
		"%s: %s previously used a different catalog, so requests for hosted images fail with status 503. "+
			"To keep the current catalog, run `p2pctl catalog restore --force`. "+
			"To restore a different catalog instead, you must also specify --force", Lost,
		names[0])
}

func (c *Catalog) seesWrittenCatalog() bool {
	return slices.ContainsFunc(c.visibleCatalogs(), func(s catalogSummary) bool { return s.written })
}

// missingCatalogs returns the IDs of the catalogs that nodes remember, that no server has, and that no operator has
// replaced. Each maps to the name of one such node, a live one if possible.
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

// awaitsSetAside reports whether a node has set a catalog aside while the current one is empty. The second condition
// lets a former standalone node become a server of a farm that is in use.
func (c *Catalog) awaitsSetAside() bool {
	hasSetAside := func(m member.Member) bool { return m.WrittenCatalog == setAsideMark }
	return !c.seesWrittenCatalog() && slices.ContainsFunc(c.membersWithWrittenCatalog(), hasSetAside)
}

// recordWritten records on disk and in gossip that users have written to this node's catalog, if they have. It must
// be called within localReplica.change.
func (c *Catalog) recordWritten() error {
	id := c.local.identity()
	isWritten := slices.ContainsFunc(c.visibleCatalogs(), func(s catalogSummary) bool { return s.own && s.written })
	isChanged := isWritten && !id.Written
	id.Written = id.Written || isWritten
	c.announceWritten(id) // even if the disk is full
	if isChanged {
		return c.local.setIdentity(id)
	}
	return nil
}

func (c *Catalog) announceWritten(id identity) {
	switch {
	case id.Written:
		c.parts.AnnounceWritten(id.Catalog)
	case c.hasSetAside:
		c.parts.AnnounceWritten(setAsideMark)
	default:
		c.parts.AnnounceWritten("")
	}
}
