package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/hosted/replicas"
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

// hostedStatus returns counters of the hosted content on this node.
func (o adminBackend) hostedStatus() *adminapi.Hosted {
	n := o.n
	s := n.replicas.Stats()
	return &adminapi.Hosted{
		Prefix: n.cfg.Hosted.Prefix, Blobs: s.Hosted, Bytes: s.HostedBytes, BelowCopies: s.BelowCopies,
		Repairing: s.Repairing, Uploads: n.store.Usage().Uploads, Copies: n.cfg.Copies.Copies,
	}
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

// errNamesChanged means that a recovery has not replaced the catalog, because that could lose pushes or deletions.
var errNamesChanged = errors.New("hosted names may have changed, so the catalog stays: stop all pushes, and run the command again")

// RecoverCatalog replaces the catalog by one that is rebuilt from the recovery notes beside hosted manifests on all members.
// What the old catalog knows about these manifests counts too, if this node can read it.
// It keeps the farm's users and rights, and uses replaceCatalog. It skips damaged notes, and reports members that do
// not answer. It fails when this node is not trusted. Without how.Force, it fails while the current catalog works. Without
// how.WithoutUsers, it fails with adminapi.ErrUsersUnknown when it reaches no replica with the latest rights. It fails with
// errNamesChanged when the current catalog changes a tag or a manifest meanwhile, or gains or loses its quorum.
func (o adminBackend) RecoverCatalog(ctx context.Context, how adminapi.Recovery) (adminapi.RecoveryReport, error) {
	// Without the farm's rights, every member could change hosted names as soon as the catalog has a leader.
	saved, err := o.savedAccess(ctx)
	if err != nil && !(how.WithoutUsers && errors.Is(err, adminapi.ErrUsersUnknown)) {
		return adminapi.RecoveryReport{}, err
	}
	old, version := o.n.catalog.Names(ctx)
	gathered, answered, err := o.n.replicas.ManifestNotes(ctx)
	silent := replicas.NodeErrors(err)
	notes, incomplete := o.n.believedNotes(gathered, how.Accept)
	rebuilt, r := state.Rebuild(append(notes, old.NotesAbout(notes, version != 0)), time.Now())
	if how.Force {
		if _, now := o.n.catalog.Names(ctx); now != version { // the notes may lack these changes
			return adminapi.RecoveryReport{}, errNamesChanged
		}
	}
	// A member can delay its notes for minutes. A catalog that still works may have other users and rights by now.
	if latest, err := o.n.catalog.Settings(ctx, access.Keys, false); err == nil {
		saved = latest
	}
	for _, u := range r.Unconfirmed {
		incomplete[u.Node] = true
	}
	for _, id := range answered {
		if !incomplete[id] { // any other node keeps its blobs, because the new catalog may lack their names
			saved = append(saved, state.CoverNode(id))
		}
	}
	err = o.replaceCatalog(ctx, func(pause catalog.Setting) error {
		return o.n.catalog.Recover(ctx, rebuilt, how.Force, append(saved, pause)...)
	})
	if err != nil {
		return adminapi.RecoveryReport{}, adminError(err)
	}
	out := adminapi.RecoveryReport{Manifests: r.Manifests, Tags: r.Tags, Asked: len(o.n.directory.Others()) + 1}
	for _, e := range silent {
		out.Silent = append(out.Silent, e.Node)
	}
	for _, c := range r.Incomplete {
		out.Incomplete = append(out.Incomplete, c.Repository+"@"+c.Descriptor.Digest.String())
	}
	for _, u := range r.Unconfirmed {
		name := u.Repository + "@" + u.Digest.String()
		if u.Tag != "" {
			name = u.Repository + ":" + u.Tag + "@" + u.Digest.String()
		}
		out.Unconfirmed = append(out.Unconfirmed, adminapi.UnconfirmedName{Name: name, Node: u.Node})
	}
	return out, nil
}

// maxRebuildBytes is the memory that the notes of one ordinary member may take in a recovery: about 70,000 images.
const maxRebuildBytes = 256 << 20

// believedNotes decodes the recovery notes that nodes vouch for. It leaves out damaged notes, and those of revoked nodes. The members in
// accept count as trusted. Of a readmitted node, only the notes on its own disk count: its claims may be older than its revocation.
// It also leaves out the notes of an ordinary member beyond maxRebuildBytes, logs that, and adds its ID to tooMany.
func (n *Node) believedNotes(gathered []replicas.ManifestNote, accept []string) (found []state.NodeNotes, tooMany map[string]bool) {
	found = make([]state.NodeNotes, 0, len(gathered))
	used, tooMany := map[string]int{}, map[string]bool{} // by node ID
	for _, one := range gathered {
		entries, err := state.DecodeNote(one.Note)
		if err != nil {
			n.log.Warn("recovery note not readable", slog.String("peer", one.Node), slog.String("digest", one.Digest.String()), slog.Any("error", err))
			continue
		}
		trusted := n.isServer(one.Node) || slices.Contains(accept, one.Node)
		bytes := used[one.Node] + state.RebuildBytes(entries)
		if !trusted && bytes > maxRebuildBytes {
			tooMany[one.Node] = true
			continue
		}
		used[one.Node], found = bytes, append(found, state.NodeNotes{Node: one.Node, Trusted: trusted, Entries: entries})
	}
	for id := range tooMany {
		n.log.Warn("recovery notes left out, the member has too many", slog.String("peer", id))
	}
	return found, tooMany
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
	for id, n := range c.Nodes {
		out.Nodes = append(out.Nodes, adminapi.NodeGarbage{
			ID: id, Blobs: int(n.Blobs), Bytes: n.Bytes, Young: int(n.Young), Kept: int(n.Kept),
		})
	}
	for _, e := range c.Failed {
		out.Nodes = append(out.Nodes, adminapi.NodeGarbage{ID: e.Node, Error: e.Err.Error()})
	}
	slices.SortFunc(out.Nodes, func(a, b adminapi.NodeGarbage) int { return cmp.Compare(a.ID, b.ID) })
	return out, adminError(err)
}
