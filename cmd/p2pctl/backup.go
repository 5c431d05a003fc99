package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/backupdir"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// backupRetryDelay is how long p2pctl backup --every waits after a failure.
	backupRetryDelay = 10 * time.Minute
	// timerPeriod is the interval of p2pd-backup.timer.
	timerPeriod = 24 * time.Hour
)

type backupOptions struct {
	keep      int
	every     time.Duration
	scheduled bool
}

func newBackup(a *app) *cobra.Command {
	var o backupOptions
	cmd := &cobra.Command{
		Use:     "backup DIR",
		Short:   "Back up the catalog and all hosted and imported images",
		Example: "  p2pctl backup /mnt/backup/pullonce",
		Long: `p2pctl backup adds a backup to DIR, and deletes the oldest backups there. Run it as root on
a server. It saves the catalog and all hosted and imported images, but not the tokens.
To run it daily, set backup.dir in p2pd.yaml.

DIR is an OCI image layout that only its owner can read. Only the blobs that DIR lacks are
copied. An interrupted run leaves the earlier backups intact.

Blocked images are skipped and listed. If an image is lost, the command saves all others,
lists it, keeps the last complete backup, and exits with code 3.`,
		Args: func(cmd *cobra.Command, args []string) error {
			if o.scheduled {
				return cobra.NoArgs(cmd, args)
			}
			return cobra.ExactArgs(1)(cmd, args)
		},
		RunE: a.command(func(ctx context.Context, args []string) error {
			switch {
			case o.keep < 1:
				return usageError("--keep must be at least 1")
			case o.scheduled:
				return a.backUpAsConfigured(ctx, o.keep)
			case o.every == 0:
				return a.backUp(ctx, args[0], o.keep)
			case o.every < time.Minute:
				return usageError("--every must be at least 1m")
			}
			a.backUpRepeatedly(ctx, args[0], o)
			return nil
		}),
	}

	cmd.Flags().IntVar(&o.keep, "keep", 7, "number of backups to keep")
	cmd.Flags().DurationVar(&o.every, "every", 0, "keep running, and back up whenever the latest backup is this old")
	cmd.Flags().BoolVar(&o.scheduled, "scheduled", false, "back up to backup.dir, if that is set")
	_ = cmd.Flags().MarkHidden("scheduled") // used by p2pd-backup.service
	cmd.MarkFlagsMutuallyExclusive("every", "scheduled")
	return cmd
}

// savedBackup is the JSON output of p2pctl backup.
type savedBackup struct {
	adminapi.Document
	Dir string `json:"dir"`
	backupdir.Saved
}

func (a *app) backUp(ctx context.Context, dir string, keep int) error {
	return a.writeBackupDir(ctx, dir, func(d *backupdir.Dir) error { return a.addBackup(ctx, d, dir, keep) })
}

// writeBackupDir calls write while no other process uses dir.
func (a *app) writeBackupDir(ctx context.Context, dir string, write func(*backupdir.Dir) error) error {
	if err := a.client.RequireSocket(); err != nil {
		return err
	}
	n, err := a.client.Node(ctx, a.queryTimeout())
	if err != nil {
		return err
	}
	if !n.Server {
		return fmt.Errorf("back up: %w", adminapi.ErrNotServer)
	}

	d, err := backupdir.Create(ctx, dir, a.reportWait)
	if err != nil {
		return fmt.Errorf("back up: %w", err)
	}
	defer func() { _ = d.Close() }()
	return write(d)
}

// addBackup adds a backup to d, whose path is dir. It returns errDegraded if the backup lacks an image that is not
// blocked.
func (a *app) addBackup(ctx context.Context, d *backupdir.Dir, dir string, keep int) error {
	stop := a.progress("saving", nil)
	saved, err := d.BackUp(ctx, a.client, keep)
	stop()
	if saved.Number == 0 {
		return err
	}

	text := fmt.Sprintf("saved backup %d to %s: the catalog and %s (copied %s, %s)\n",
		saved.Number, printable(dir), plural(saved.Images, "image"),
		plural(saved.CopiedBlobs, "blob"), formatSize(saved.CopiedBytes))
	text += omissionsText(saved.BackupSummary)
	return cmp.Or(a.print(savedBackup{header, dir, saved}, text), err, degradedIf(len(saved.Missing) > 0))
}

func (a *app) reportWait(reason string) { a.inform("waiting: %s", reason) }

// omissionsText lists the images that a backup lacks.
func omissionsText(s imageapi.BackupSummary) string {
	var out strings.Builder
	for _, image := range s.Blocked {
		fmt.Fprintf(&out, "skipped %s, which is blocked\n", image)
	}
	for _, image := range s.Missing {
		fmt.Fprintf(&out, "missing %s: %s\n", image.Name, printable(image.Error))
	}
	return out.String()
}

// backUpAsConfigured backs up to the backup.dir of p2pd.service. It does nothing if that is unset, or on an agent,
// which may share its configuration with the servers. It does not ask the node for the directory, because that would
// let a compromised node choose where root writes.
func (a *app) backUpAsConfigured(ctx context.Context, keep int) error {
	p2pd, err := findP2pd()
	if err != nil {
		return err
	}
	query := exec.CommandContext(ctx, p2pd, "backup-dir")
	query.Stderr = a.stderr
	if query.Env, err = engineconfig.ServiceEnvironment(ctx); err != nil {
		return err
	}
	dir, err := query.Output()
	if err != nil {
		return fmt.Errorf("read backup.dir: %w", err)
	}
	if len(dir) == 0 {
		return nil
	}

	if err := a.backUpForTimer(ctx, string(dir), keep); !errors.Is(err, adminapi.ErrNotServer) {
		return err
	}
	return nil
}

// backUpForTimer backs up unless dir has a recent backup, because the timers of several servers may share it.
func (a *app) backUpForTimer(ctx context.Context, dir string, keep int) error {
	return a.writeBackupDir(ctx, dir, func(d *backupdir.Dir) error {
		if latest := latestBackupTime(d); time.Since(latest).Abs() < timerPeriod/2 {
			a.inform("skipped the backup, because %s has one from %s", dir, formatTime(latest))
			return nil
		}
		return a.addBackup(ctx, d, dir, keep)
	})
}

// backUpRepeatedly backs up at intervals until ctx is done. It prints errors, and tries again. It schedules each backup
// by the age of the latest one, so that restarts neither delay a backup nor displace older ones.
func (a *app) backUpRepeatedly(ctx context.Context, dir string, o backupOptions) {
	for wait := time.Duration(0); sleep.For(ctx, wait) == nil; {
		wait = min(o.every, backupRetryDelay)
		err := a.writeBackupDir(ctx, dir, func(d *backupdir.Dir) error {
			// Check while holding the lock, because several servers may share the directory.
			if left := o.every - time.Since(latestBackupTime(d)).Abs(); left > 0 {
				wait = left
				return nil
			}
			return a.addBackup(ctx, d, dir, o.keep)
		})
		if err != nil && !errors.Is(err, errDegraded) && ctx.Err() == nil {
			a.inform("%v", err)
		}
	}
}

// latestBackupTime returns the time of the latest backup, or the zero time if there is none or it is unreadable.
func latestBackupTime(d *backupdir.Dir) time.Time {
	numbers, err := d.Numbers()
	if err != nil || len(numbers) == 0 {
		return time.Time{}
	}
	record, err := d.Record(slices.Max(numbers))
	if err != nil {
		return time.Time{}
	}
	return record.Time
}
