package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

func newCatalogRestore(a *app) *cobra.Command {
	var opts adminapi.Restore
	cmd := &cobra.Command{
		Use:   "restore [FILE]",
		Short: "Replace a catalog that is lost, or has permanently lost its quorum",
		Long: `p2pctl catalog restore creates a new catalog on the server that p2pctl connects to. All
other nodes switch to it, including servers that come back later.

Without FILE, it restores from the newest replica on any reachable server. There is one
exception. When a server's token or name changes, it keeps a copy of its old catalog. If
no user has written to the current catalog, the command restores that copy instead.

With FILE (- for stdin), it restores from a backup, and changes made since the backup are
lost. If a server still has such changes, the command lists them and requires --force.
With --empty, it discards all users, pins and pushed images.

The command lists the new catalog's users and pins. Review them if a server was compromised.`,
		Args: cobra.MaximumNArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error { return a.restoreCatalog(ctx, args, opts) }),
	}

	cmd.Flags().BoolVar(&opts.Force, "force", false,
		"replace the catalog even if it is working and contains user data, or has changed since the backup")
	cmd.Flags().BoolVar(&opts.PreRotation, "pre-rotation", false,
		"restore the catalog that the servers had before they moved to a new farm")
	cmd.Flags().BoolVar(&opts.Empty, "empty", false, "start with an empty catalog: no users, pins or pushed images")
	return cmd
}

// restoreCatalog replaces the farm's catalog and prints a summary. If args is not empty, args[0] is the backup file to
// restore.
func (a *app) restoreCatalog(ctx context.Context, args []string, opts adminapi.Restore) error {
	sources := slices.DeleteFunc([]bool{len(args) > 0, opts.PreRotation, opts.Empty}, func(chosen bool) bool {
		return !chosen
	})
	if len(sources) > 1 {
		return usageError("use only one of FILE, --pre-rotation and --empty")
	}

	if len(args) > 0 {
		backup, err := openBackup(args[0])
		if err != nil {
			return err
		}
		defer func() { _ = backup.Close() }()
		opts.Backup = backup
	}

	stop := a.progress("restoring", nil)
	report, err := a.client.RestoreCatalog(ctx, opts)
	stop()
	if apiErr, ok := errors.AsType[*adminapi.Error](err); ok && apiErr.Status == http.StatusConflict {
		return fmt.Errorf("%w; use --force to replace the catalog and discard its images, pins and users", err)
	}
	if err != nil {
		return err
	}

	return a.print(report, restoreText(report))
}

func restoreText(r adminapi.RestoreReport) string {
	var out strings.Builder
	fmt.Fprintf(&out, "restored %s and %s from %s\n",
		plural(r.Manifests, "manifest"), plural(r.Tags, "tag"), printable(r.Source))
	if !r.LastChange.IsZero() {
		fmt.Fprintf(&out, "the restored catalog was last changed at %s\n", r.LastChange.Format(time.RFC3339))
	}

	if r.Damage != "" {
		fmt.Fprintf(&out, "warning: %s\n", printable(r.Damage))
		fmt.Fprintf(&out, "unreadable log entries skipped: %d\n", r.Skipped)
		out.WriteString("Some changes may be missing from the restored catalog, so check the users, their " +
			"permissions and the pins.\n")
	}

	if len(r.Users)+len(r.Pins) == 0 {
		return out.String() + "the restored catalog has no users and no pins\n"
	}

	out.WriteString("\nReview the restored users and pins:\n")
	for _, user := range r.Users {
		fmt.Fprintf(&out, "  user %s\n", printable(user))
	}
	for _, pin := range r.Pins {
		if slices.Contains(r.PublicPins, pin) {
			pin += " (public)"
		}
		fmt.Fprintf(&out, "  pin  %s\n", printable(pin))
	}
	return out.String()
}

// openBackup opens a regular file, or stdin if file is "-". The caller closes the result.
func openBackup(file string) (io.ReadCloser, error) {
	if file == "-" {
		return io.NopCloser(os.Stdin), nil
	}

	info, err := os.Stat(file)
	if err != nil {
		return nil, fmt.Errorf("restore: %w", err)
	}
	if !info.Mode().IsRegular() {
		return nil, fmt.Errorf("cannot restore from %s: not a regular file", file)
	}

	f, err := os.Open(file)
	if err != nil {
		return nil, fmt.Errorf("restore: %w", err)
	}
	return f, nil
}
