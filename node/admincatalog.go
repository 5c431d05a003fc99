package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
)

// usualServers is the default of catalog.expect on a node that has `join`.
const usualServers = 3

// CatalogStatus returns the state of the catalog and its voters as this node knows them, without asking other nodes.
func (o adminBackend) CatalogStatus() adminapi.CatalogStatus {
	s := o.n.catalog.Status()
	out := adminapi.CatalogStatus{Self: o.n.id, NodeCatalog: *o.nodeCatalog(s), Term: s.Term, Tolerance: s.Tolerance}
	for _, v := range s.Voters {
		out.Voters = append(out.Voters, adminapi.Voter{
			Node: v.Node, Name: v.Name, Replica: v.Replica, Zone: v.Zone, Leader: v.Leader, Alive: v.Alive, Trails: v.Trails, Problem: v.Problem,
		})
	}
	return out
}

// nodeCatalog converts the status of the catalog for the admin API.
func (o adminBackend) nodeCatalog(s catalog.Status) *adminapi.NodeCatalog {
	if s.State == catalog.NoQuorum && s.Trouble == "" {
		s.Trouble = quorumTrouble(s.Voters, o.n.hosted.StaleTagsLeft() > 0)
	}
	return &adminapi.NodeCatalog{
		State: string(s.State), ID: s.Catalog, Leader: s.Leader, Commit: s.Commit, Applied: s.Applied, Trouble: s.Trouble,
	}
}

// quorumTrouble returns the warning of a node whose catalog has no quorum: what fails, which voters are missing, and what to do.
// staleTags says that hosted tags still resolve.
func quorumTrouble(voters []catalog.VoterStatus, staleTags bool) string {
	effect, todo := "pushes fail, and so do pulls of hosted tags", "see"
	if staleTags {
		effect = "pushes fail, and hosted tags may be out of date"
	}
	var missing []string
	for _, v := range voters {
		if !v.Alive {
			missing = append(missing, v.Name)
		}
	}
	if len(missing) > 0 {
		todo = "start p2pd on " + strings.Join(missing, ", ") + ", or see"
	}
	return fmt.Sprintf("%s: %s (hosted.stale_tags); %s p2pctl catalog", catalog.NoQuorum, effect, todo)
}

// BackUpCatalog writes a backup of the farm's catalog to w. Do not use the bytes in w after an error.
func (o adminBackend) BackUpCatalog(ctx context.Context, w io.Writer) error {
	return adminError(o.n.catalog.Backup(ctx, w))
}

// RestoreCatalog replaces the catalog, and pauses garbage collection: the operator needs time to notice what the new one lacks.
func (o adminBackend) RestoreCatalog(ctx context.Context, how adminapi.Restore) (adminapi.RestoreReport, error) {
	restored, err := o.n.catalog.Restore(ctx, catalog.RestoreOptions{
		Backup: how.Backup, SetAside: how.SetAside, Force: how.Force, Settings: []catalog.Setting{hosted.CollectionPause()},
	})
	if err != nil {
		return adminapi.RestoreReport{}, adminError(err)
	}
	content := restored.Content
	report := adminapi.RestoreReport{Source: restored.Source, LastChange: content.Time().UTC()}
	report.Tags, report.Manifests, _ = content.Counts()
	for user := range content.Settings(access.UserKeys, "") {
		report.Users = append(report.Users, strings.TrimPrefix(user.Key, access.UserKeys))
	}
	for pin := range content.Pins() {
		report.Pins = append(report.Pins, pin.Name+"@"+pin.Digest.String())
	}
	return report, nil
}

// adminError converts an error of the catalog to the matching error of the admin API, and returns other errors unchanged.
func adminError(err error) error {
	switch {
	case errors.Is(err, catalog.ErrNoQuorum):
		return fmt.Errorf("%w: %w", adminapi.ErrNoQuorum, err)
	case errors.Is(err, catalog.ErrQuorum):
		return fmt.Errorf("%w: %w", adminapi.ErrHasQuorum, err)
	case errors.Is(err, catalog.ErrSnapshotInvalid):
		return fmt.Errorf("%w: %w", adminapi.ErrBadBackup, err)
	case errors.Is(err, oci.ErrDenied):
		return fmt.Errorf("%w: %w", adminapi.ErrNotServer, err)
	case errors.Is(err, oci.ErrTooLarge), errors.Is(err, catalog.ErrNothingToRestore):
		return fmt.Errorf("%w: %w", adminapi.ErrInvalid, err)
	}
	return err
}

// CollectGarbage applies hosted.retention. It then removes hosted blobs that no manifest needs, on all members, and reports what each member removed. With dryRun
// it removes nothing. It fails without a quorum; a member that fails is reported instead.
func (o adminBackend) CollectGarbage(ctx context.Context, dryRun bool) (adminapi.GarbageReport, error) {
	retention, err := o.n.operator.Retain(ctx, dryRun)
	if err != nil {
		return adminapi.GarbageReport{}, adminError(err)
	}
	out := adminapi.GarbageReport{DryRun: dryRun, Retention: retention}
	c, err := o.n.hosted.Collect(ctx, dryRun)
	out.Unused = len(c.Links)
	for _, l := range c.Links {
		out.Links = append(out.Links, adminapi.UnusedLink{
			Repository: o.n.hosted.Prefix() + "/" + l.Repository, Digest: l.Digest.String(), Bytes: l.Size,
		})
	}
	for _, s := range c.Servers {
		g := adminapi.NodeGarbage{ID: s.Node, Blobs: int(s.Blobs), Bytes: s.Bytes, Young: int(s.Young), Kept: int(s.Kept)}
		if s.Err != nil {
			g.Error = s.Err.Error()
		}
		out.Nodes = append(out.Nodes, g)
	}
	return out, adminError(err)
}
