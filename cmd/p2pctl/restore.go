package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/backupdir"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

func newRestore(a *app) *cobra.Command {
	var from int
	var list, verify bool
	cmd := &cobra.Command{
		Use:     "restore DIR",
		Short:   "Recover an empty farm from a backup, or repair lost images",
		Example: "  p2pctl restore /mnt/backup/pullonce\n  p2pctl restore /mnt/backup/pullonce --verify",
		Long: `p2pctl restore reads a directory that p2pctl backup wrote. Run it as root on a server. It waits
up to two minutes for the farm to become ready, and is safe to repeat.

If no server has any users, pins or images, it restores the catalog and the images of
the latest backup. Otherwise, it never replaces the catalog or changes a tag. It only
repairs the images that the catalog lists, with the blobs of all backups in DIR.

The exit code is 3 if an image is still lost afterwards, unless that image is blocked.`,
		Args: cobra.ExactArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error {
			d, number, err := a.openBackupDir(ctx, args[0], from)
			if err != nil {
				return err
			}
			defer func() { _ = d.Close() }()

			if list {
				return a.listBackups(d)
			}
			record, err := d.Record(number)
			if err != nil {
				return fmt.Errorf("backup %d is unusable: %w; use --list to see the other backups, "+
					"and --from to choose one", number, err)
			}
			if verify {
				return a.verifyBackup(ctx, d, number, record)
			}
			return a.restore(ctx, d, number)
		}),
	}

	cmd.Flags().IntVar(&from, "from", 0, "`number` of the backup to use (default: the latest)")
	cmd.Flags().BoolVar(&list, "list", false, "only list the backups; needs no node")
	cmd.Flags().BoolVar(&verify, "verify", false, "only check every file of the backup; needs no node")
	cmd.MarkFlagsMutuallyExclusive("list", "verify")
	cmd.MarkFlagsMutuallyExclusive("list", "from")
	return cmd
}

// openBackupDir opens a directory that has the backup with the given number. For 0, it returns the latest number.
func (a *app) openBackupDir(ctx context.Context, dir string, number int) (*backupdir.Dir, int, error) {
	d, err := backupdir.Open(ctx, dir, a.reportWait)
	if err != nil {
		return nil, 0, err
	}

	numbers, err := d.Numbers()
	switch {
	case err != nil:
	case len(numbers) == 0:
		err = fmt.Errorf("%s holds no backups", dir)
	case number == 0:
		return d, slices.Max(numbers), nil
	case slices.Contains(numbers, number):
		return d, number, nil
	default:
		err = fmt.Errorf("%s has no backup %d; use --list to see its backups", dir, number)
	}
	return nil, 0, errors.Join(err, d.Close())
}

// A listedBackup describes one backup in the JSON output of p2pctl restore --list and --verify.
type listedBackup struct {
	Number int `json:"number"`
	imageapi.BackupSummary
	Problems []string `json:"problems,omitempty"` // files that are missing or damaged
}

type backupList struct {
	adminapi.Document
	Backups []listedBackup `json:"backups"`
}

func (a *app) listBackups(d *backupdir.Dir) error {
	numbers, err := d.Numbers()
	if err != nil {
		return err
	}

	result := backupList{Document: header}
	rows := newTable("BACKUP", "TIME", "IMAGES", "BLOCKED", "MISSING")
	for _, n := range numbers {
		r, err := d.Record(n)
		listed := listedBackup{Number: n, BackupSummary: r.BackupSummary}
		if err != nil {
			listed.Problems = []string{err.Error()}
			rows.add(strconv.Itoa(n), "damaged", "-", "-", "-")
		} else {
			rows.add(strconv.Itoa(n), formatTime(r.Time), strconv.Itoa(r.Images), strconv.Itoa(len(r.Blocked)),
				strconv.Itoa(len(r.Missing)))
		}
		result.Backups = append(result.Backups, listed)
	}
	return a.print(result, rows.String())
}

// verifyBackup fails if a file is missing or damaged, and returns errDegraded if the backup never had some image.
func (a *app) verifyBackup(ctx context.Context, d *backupdir.Dir, number int, record imageapi.BackupRecord) error {
	stop := a.progress("verifying", nil)
	problems, err := d.Verify(ctx, number, record)
	stop()
	if err != nil {
		return err
	}

	text := fmt.Sprintf("backup %d is intact: the catalog and %s\n", number, plural(record.Images, "image"))
	if len(problems) > 0 {
		text = ""
		err = fmt.Errorf("backup %d is damaged; if the farm still works, make a new backup, "+
			"which replaces the damaged blobs that the farm still has", number)
	}
	for _, problem := range problems {
		text += printable(problem) + "\n"
	}

	result := backupList{header, []listedBackup{{number, record.BackupSummary, problems}}}
	return cmp.Or(a.print(result, text+omissionsText(record.BackupSummary)), err, degradedIf(len(record.Missing) > 0))
}

func (a *app) restore(ctx context.Context, d *backupdir.Dir, number int) error {
	stop := a.progress("restoring", nil)
	r, err := d.Restore(ctx, a.client, number)
	stop()

	advice := fmt.Sprintf("to replace the farm's catalog with the backup, run p2pctl catalog restore %s, "+
		"and then repeat this command", d.CatalogFile(number))
	if response, ok := errors.AsType[*adminapi.Error](err); ok {
		if response.Status == http.StatusConflict || response.Code == adminapi.CodeNotReady {
			return fmt.Errorf("%w; %s", err, advice)
		}
	}
	if err != nil {
		return err
	}

	if r.Unrelated {
		err = fmt.Errorf("the backup's users, pins and tags were not restored, "+
			"because the farm has its own, unrelated catalog; %s", advice)
	}
	return cmp.Or(a.print(r, recoveryText(r, number)), err, degradedIf(len(r.Lost) > 0))
}

func recoveryText(r adminapi.Recovery, number int) string {
	var out strings.Builder
	if r.Catalog == nil {
		out.WriteString("the farm has a catalog, which was not changed\n")
	} else {
		catalog := *r.Catalog
		catalog.Source = fmt.Sprint("backup ", number)
		out.WriteString(restoreText(catalog) + "\n")
	}

	fmt.Fprintf(&out, "the backups cover %s; any of their blobs that the farm lacked were restored\n",
		plural(r.Images, "image"))
	for _, name := range r.Damaged {
		fmt.Fprintf(&out, "skipped %s, which is damaged\n", printable(name))
	}
	for _, image := range r.Blocked {
		fmt.Fprintf(&out, "skipped %s, which is blocked\n", image)
	}
	out.WriteString(lostText(r.Lost))
	if len(r.Lost)+len(r.Blocked) > 0 {
		out.WriteString("Push or import the lost images again, or remove them and any blocked images " +
			"with p2pctl image rm.\n")
	}
	return out.String()
}

func lostText(lost []oci.Image) string {
	var out strings.Builder
	for _, image := range lost {
		fmt.Fprintf(&out, "still lost: %s\n", image)
	}
	return out.String()
}
