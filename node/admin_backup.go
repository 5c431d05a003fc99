package node

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/rollout/archive"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// switchTimeout limits each step of replacing the catalog. Nodes normally switch to it within ten seconds.
	switchTimeout = 30 * time.Second
	switchPoll    = 250 * time.Millisecond
	// reconnectTime is how long surviving hosts may take to find a new server, and to tell it about their catalog.
	reconnectTime = 15 * time.Second
)

// wholeFarm is the target of an event about both parts of a backup.
const wholeFarm = "the catalog and images"

// BackUp implements adminserver.Backups.
func (o adminBackend) BackUp(
	ctx context.Context, q imageapi.BackupRequest,
) (func(context.Context, io.Writer) error, error) {
	b, err := o.n.operator.BackUp(ctx, q, o.n.catalog.Snapshot)
	if err != nil {
		return nil, o.backupError(err)
	}

	return func(ctx context.Context, w io.Writer) error {
		err := b.Write(ctx, w)
		if err == nil {
			o.Record(ctx, audit.New(ctx, audit.Backup).On(wholeFarm))
		}
		return err
	}, nil
}

// RecordBackup implements adminserver.Backups.
func (o adminBackend) RecordBackup(ctx context.Context) error {
	if !o.n.server {
		return adminapi.ErrNotServer
	}
	s := hosted.BackupSetting(time.Now())
	err := o.apply(ctx, catalog.SetSetting{Key: s.Key, Value: s.Value})
	if errors.Is(err, adminapi.ErrNoQuorum) {
		return notReady(err)
	}
	return err
}

// Restore implements adminserver.Backups.
func (o adminBackend) Restore(ctx context.Context, backup io.Reader) (out adminapi.Recovery, err error) {
	from, err := archive.StartRestore(backup)
	if err != nil {
		return out, err
	}

	if o.n.server && !o.n.catalog.IsWritten() && time.Since(o.n.started) < reconnectTime {
		return out, notReady(errors.New("this server has just started, so other hosts may not have found it yet"))
	}

	// A client that disconnects must not interrupt the switch to the new catalog.
	restoring, cancel := context.WithTimeout(context.WithoutCancel(ctx), switchTimeout)
	defer cancel()
	report, err := o.restoreCatalog(restoring, catalog.RestoreOptions{
		Backup:     bytes.NewReader(from.Catalog),
		IfEmpty:    true,
		DropUnused: true,
		Settings: []catalog.Setting{
			hosted.BackupSetting(from.Time), restoreEvent(ctx, wholeFarm, adminapi.RestoreBackup),
		},
	})

	switch {
	case err == nil:
		o.n.awaitSwitch(ctx)
		report.Catalog = o.CatalogStatus().NodeCatalog
		out.Catalog = &report
	case errors.Is(err, catalog.ErrNotEmpty):
		out.Unrelated, err = o.n.isUnrelated(ctx, from.Catalog)
	}
	if err != nil {
		return out, o.backupError(err)
	}

	out.Repaired, err = o.n.operator.Repair(ctx, from)
	if err == nil && out.Catalog == nil { // a restored catalog already has the event
		o.Record(ctx, audit.New(ctx, audit.Restore).On("images").Because("source: "+adminapi.RestoreBackup))
	}
	return out, o.imageError(err)
}

// isUnrelated reports whether the farm's catalog shares no history with a catalog backup.
func (n *Node) isUnrelated(ctx context.Context, backup []byte) (bool, error) {
	saved, err := state.ReadSnapshot(bytes.NewReader(backup))
	if err != nil {
		return false, err
	}
	current, err := n.catalog.Snapshot(ctx)
	if err != nil {
		return false, err
	}
	return !slices.ContainsFunc(saved.Replaced(), current.HasReplaced), nil
}

// awaitSwitch blocks until every live member uses this server's catalog and that catalog has a quorum, or until
// switchTimeout has passed. A member that is late only receives its replicas later.
func (n *Node) awaitSwitch(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, switchTimeout)
	defer cancel()

	for sleep.For(ctx, switchPoll) == nil {
		id, servers := n.catalog.ID(), n.catalog.Servers()
		isLate := func(m member.Member) bool {
			hasNoReplica := m.Server && !slices.Contains(servers, m.ID)
			return m.Alive() && (m.WrittenCatalog != id || hasNoReplica)
		}
		if slices.ContainsFunc(n.gossip.Members(), isLate) {
			continue
		}
		if _, err := n.catalog.Latest(ctx); err == nil {
			return
		}
	}
}

// backupError is like adminError, but returns adminapi.ErrNotReady for a problem that may end by itself.
func (o adminBackend) backupError(err error) error {
	switch {
	case errors.Is(err, catalog.ErrHolderUnreachable):
		return notReady(errors.New("a server that had the catalog has stopped responding, but may still be running"))
	case errors.Is(err, catalog.ErrNoQuorum):
		return notReady(o.adminError(err))
	}
	return o.adminError(err)
}

// notReady returns adminapi.ErrNotReady with the text of cause.
func notReady(cause error) error { return fmt.Errorf("%w: %s", adminapi.ErrNotReady, cause.Error()) }

// backupStatus describes the backups that v records. It returns nil unless this server has a catalog.
func (n *Node) backupStatus(v catalog.View) *adminapi.Backup {
	if !n.server || n.catalog.ID() == "" {
		return nil
	}

	s := &adminapi.Backup{Last: hosted.LastBackup(v)}
	if n.cfg.BackupMaxAge == 0 {
		return s
	}

	since := s.Last
	if since.IsZero() && n.cfg.BackupDir != "" {
		since = n.started
	}
	s.Overdue = !since.IsZero() && time.Since(since).Abs() > n.cfg.BackupMaxAge // a clock may have been far ahead
	s.Needed = s.Last.IsZero() && len(v.Repositories("", 1)) > 0
	return s
}
