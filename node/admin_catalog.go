package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/health"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout"
)

// CatalogStatus returns this node's view of the catalog and its voters, without querying other nodes.
func (o adminBackend) CatalogStatus() adminapi.CatalogStatus {
	s := o.n.catalog.Status()
	out := adminapi.CatalogStatus{
		Self:             o.n.id,
		NodeCatalog:      *o.nodeCatalog(s),
		Term:             s.Term,
		FailureTolerance: s.FailureTolerance,
		Quorum:           s.Quorum,
	}

	for _, v := range s.Voters {
		out.Voters = append(out.Voters, adminapi.Voter{
			Node:       v.Node,
			Name:       v.Name,
			Replica:    v.Replica,
			Zone:       v.Zone,
			Leader:     v.Leader,
			Alive:      v.Alive,
			LagEntries: v.LagEntries,
			Problem:    v.Problem,
		})
	}

	return out
}

func (o adminBackend) nodeCatalog(s catalog.Status) *adminapi.NodeCatalog {
	if s.State == catalog.NoQuorum && s.Problem == "" {
		s.Problem = s.NoQuorumWarning(o.n.hosted.StaleTagsLeft() > 0)
	}

	return &adminapi.NodeCatalog{
		State:   string(s.State),
		ID:      s.Catalog,
		Leader:  s.Leader,
		Commit:  s.Commit,
		Applied: s.Applied,
		Problem: s.Problem,
	}
}

// BackUpCatalog writes a backup of the farm's catalog to w. On error, the caller must discard the output.
func (o adminBackend) BackUpCatalog(ctx context.Context, w io.Writer) error {
	if err := o.n.catalog.Backup(ctx, w); err != nil {
		return o.adminError(err)
	}
	o.Record(ctx, audit.New(ctx, audit.Backup).On("the catalog"))
	return nil
}

// RestoreCatalog implements adminserver.Catalog.
func (o adminBackend) RestoreCatalog(ctx context.Context, opts adminapi.Restore) (adminapi.RestoreReport, error) {
	report, err := o.restoreCatalog(ctx, catalog.RestoreOptions{
		Backup:   opts.Backup,
		SetAside: opts.PreRotation,
		Empty:    opts.Empty,
		Force:    opts.Force,
		Settings: []catalog.Setting{restoreEvent(ctx, "the catalog", sourceOf(opts))},
	})
	if undo, ok := errors.AsType[*adminapi.UndoError](err); ok && errors.Is(err, catalog.ErrQuorum) {
		return report, fmt.Errorf("%w: %w", adminapi.ErrHasQuorum, undo)
	}
	return report, o.adminError(err)
}

// restoreCatalog replaces the catalog and pauses garbage collection, giving the operator time to notice missing
// content. It returns the errors of package catalog.
func (o adminBackend) restoreCatalog(ctx context.Context, opts catalog.RestoreOptions) (adminapi.RestoreReport, error) {
	opts.Settings = append(opts.Settings, hosted.CollectionPause())
	opts.CheckUndo = o.n.checkUndo
	restored, err := o.n.catalog.Restore(ctx, opts)
	if err != nil {
		return adminapi.RestoreReport{}, err
	}

	content := restored.Content
	report := adminapi.RestoreReport{
		Source:     restored.Source,
		LastChange: content.Time().UTC(),
		Damage:     restored.Damage,
		Skipped:    restored.Skipped,
	}
	report.Tags, report.Manifests, _ = content.Counts()

	for user := range content.Settings(access.UserKeys, "") {
		report.Users = append(report.Users, strings.TrimPrefix(user.Key, access.UserKeys))
	}
	for pin := range content.Pins() {
		name := pin.Name + "@" + pin.Digest.String()
		report.Pins = append(report.Pins, name)
		if rollout.WasPinnedAsPublic(content, pin) {
			report.PublicPins = append(report.PublicPins, name)
		}
	}

	return report, nil
}

// sourceOf returns the source parameter that selects opts.
func sourceOf(opts adminapi.Restore) string {
	switch {
	case opts.Backup != nil:
		return adminapi.RestoreBackup
	case opts.PreRotation:
		return adminapi.RestorePreRotation
	case opts.Empty:
		return adminapi.RestoreEmpty
	}
	return adminapi.RestoreNewest
}

// restoreEvent returns the setting that records a restore in the new catalog.
func restoreEvent(ctx context.Context, target, source string) catalog.Setting {
	put := catalog.PutEvent(audit.New(ctx, audit.Restore).On(target).Because("source: " + source))
	return catalog.Setting{Key: put.Key, Value: put.Value}
}

// adminError maps catalog errors to admin API errors. Other errors are returned unchanged.
func (o adminBackend) adminError(err error) error {
	switch {
	case errors.Is(err, catalog.ErrNoQuorum):
		return fmt.Errorf("%w: %s; see p2pctl catalog", adminapi.ErrNoQuorum, o.noQuorumReason(err))
	case errors.Is(err, catalog.ErrQuorum):
		return adminapi.ErrHasQuorum
	case errors.Is(err, catalog.ErrSnapshotInvalid):
		return fmt.Errorf("%w: %w", adminapi.ErrBadBackup, err)
	case errors.Is(err, oci.ErrDenied):
		return adminapi.ErrNotServer
	case errors.Is(err, oci.ErrTooLarge), errors.Is(err, catalog.ErrNothingToRestore),
		errors.Is(err, catalog.ErrHolderUnreachable), errors.Is(err, catalog.ErrUnreadableReplica):
		return fmt.Errorf("%w: %w", adminapi.ErrInvalid, err)
	}
	return err
}

// noQuorumReason explains a catalog.ErrNoQuorum error. If the farm has no catalog yet, it describes what the node is
// waiting for, because err may be an uninformative timeout.
func (o adminBackend) noQuorumReason(err error) string {
	if s := o.n.catalog.Status(); s.State == catalog.WaitingForCatalog && s.Catalog == "" {
		return health.Advise(adminapi.NodeStatus{InPod: o.n.cfg.InPod}, s.Problem)
	}
	return strings.Replace(err.Error(), catalog.ErrNoQuorum.Error()+": ", "", 1)
}

// CollectGarbage applies hosted.retention and then deletes unreferenced hosted blobs from all servers. If dryRun is
// true, nothing is deleted. The report includes each server's result or error.
func (o adminBackend) CollectGarbage(ctx context.Context, dryRun bool) (adminapi.GarbageReport, error) {
	retention, err := o.n.operator.Retain(ctx, dryRun)
	if err != nil {
		return adminapi.GarbageReport{}, o.adminError(err)
	}
	out := adminapi.GarbageReport{DryRun: dryRun, Retention: retention}

	c, err := o.n.hosted.Collect(ctx, dryRun)
	out.DeletedBytes = o.n.hosted.KeptBytes()
	out.UnusedLinks = len(c.RepoLinks)
	for _, l := range c.RepoLinks {
		out.RepoLinks = append(out.RepoLinks, adminapi.UnusedRepoLink{
			Repository: o.n.hosted.Prefix() + "/" + l.Repository,
			Digest:     l.Digest.String(),
			Bytes:      l.Size,
		})
	}

	for _, s := range c.Servers {
		g := adminapi.NodeGarbage{
			ID:            s.Node,
			Blobs:         int(s.Blobs),
			Bytes:         s.Bytes,
			InGracePeriod: int(s.InGracePeriod),
			Kept:          int(s.Kept),
		}
		if s.Err != nil {
			g.Error = s.Err.Error()
		}
		out.Nodes = append(out.Nodes, g)
	}

	return out, o.adminError(err)
}
