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
	"github.com/pullonce/pullonce/internal/oci"
)

// CatalogStatus returns the state of the catalog and its voters as this node knows them, without asking other nodes.
func (o adminBackend) CatalogStatus() adminapi.CatalogStatus {
	s := o.n.catalog.Status()
	out := adminapi.CatalogStatus{Self: o.n.id, NodeCatalog: *o.nodeCatalog(s), Term: s.Term, Tolerance: s.Tolerance}
	for _, v := range s.Voters {
		out.Voters = append(out.Voters, adminapi.Voter{
			Node: v.Node, Replica: v.Replica, Zone: v.Zone, Leader: v.Leader, Alive: v.Alive, Trails: v.Trails, Problem: v.Problem,
		})
	}
	return out
}

// nodeCatalog converts the status of the catalog for the admin API. The state is adminapi.CatalogLost when this node hosts content and no
// catalog that names it can be reached.
func (o adminBackend) nodeCatalog(s catalog.Status) *adminapi.NodeCatalog {
	text := string(s.State)
	if s.State == catalog.WaitingForCatalog && o.n.guard.Check("") != nil {
		text = adminapi.CatalogLost
	}
	if s.State == catalog.NoQuorum && s.Trouble == "" {
		s.Trouble = quorumTrouble(s.Voters, o.n.hosted.StaleTagsLeft() > 0)
	}
	return &adminapi.NodeCatalog{
		State: text, ID: s.Catalog, Leader: s.Leader, Commit: s.Commit, Applied: s.Applied, Trouble: s.Trouble,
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
			missing = append(missing, v.Node)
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

// PrepareRepair fails with adminapi.ErrNotTrusted on an agent.
func (o adminBackend) PrepareRepair(context.Context, []string) error {
	if !o.n.server {
		return fmt.Errorf("%w: only servers may replace the catalog", adminapi.ErrNotTrusted)
	}
	return nil
}

// RestoreCatalog founds a new catalog on this node from a backup, by replaceCatalog. It fails when the backup is damaged, and
// without force also while the farm's catalog has a leader.
func (o adminBackend) RestoreCatalog(ctx context.Context, backup io.Reader, force bool) error {
	return adminError(o.replaceCatalog(ctx, func(pause catalog.Setting) error { return o.n.catalog.Restore(ctx, backup, force, pause) }))
}

// BootstrapCatalog founds a new catalog on this node with the content of its replica, for a farm whose other voters do not come
// back. It uses replaceCatalog. It fails while the farm's catalog has a leader, and when this node has no replica.
func (o adminBackend) BootstrapCatalog(ctx context.Context) error {
	return adminError(o.replaceCatalog(ctx, func(pause catalog.Setting) error { return o.n.catalog.Bootstrap(ctx, pause) }))
}

// replaceCatalog calls replace, which founds a new catalog, with the setting that pauses garbage collection.
func (o adminBackend) replaceCatalog(_ context.Context, replace func(pause catalog.Setting) error) error {
	return replace(hosted.CollectionPause())
}

// RecoverCatalog refuses, because replicas have no recovery notes.
func (o adminBackend) RecoverCatalog(context.Context, adminapi.Recovery) (adminapi.RecoveryReport, error) {
	return adminapi.RecoveryReport{}, fmt.Errorf("%w: use p2pctl catalog restore", adminapi.ErrRefused)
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
		return fmt.Errorf("%w: %w", adminapi.ErrNotTrusted, err)
	case errors.Is(err, oci.ErrTooLarge), errors.Is(err, catalog.ErrNoReplica):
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
