package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"

	"github.com/google/renameio/v2"
	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

func newBackup(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "backup FILE",
		Short: "Back up the catalog to FILE, or to stdout if FILE is -",
		Long: `p2pctl catalog backup saves the whole catalog: hosted repositories with their tags
and manifests, pins, and the farm's secrets in encrypted form. It does not save the
blobs. Whoever reads the backup can use the join tokens that are still valid.

The command creates or replaces FILE only when the backup is complete. Only its
owner can read the file. On stdout, the backup is complete if the exit code is 0.`,
		Args: cobra.ExactArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error { return a.backUp(ctx, args[0]) }),
	}
}

// backupResult is the result of a backup to a file.
type backupResult struct {
	adminapi.Document
	File  string `json:"file"`
	Bytes int64  `json:"bytes"`
}

// backUp saves the catalog to a file and prints its size. If file is "-", it writes the catalog to
// stdout instead.
func (a *app) backUp(ctx context.Context, file string) error {
	if file == "-" {
		_, err := a.client.BackUpCatalog(ctx, a.stdout)
		return err
	}
	n, err := a.backUpToFile(ctx, file)
	if err != nil {
		return err
	}
	return a.print(backupResult{header, file, n}, fmt.Sprintf("saved %s to %s\n", formatSize(n), printable(file)))
}

// backUpToFile saves the catalog to a file, which it replaces, and returns the size in bytes. After
// an error the old file is unchanged.
func (a *app) backUpToFile(ctx context.Context, file string) (int64, error) {
	if info, err := os.Stat(file); err == nil && !info.Mode().IsRegular() {
		return 0, fmt.Errorf("save to %s: not a regular file", file)
	} else if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return 0, fmt.Errorf("save: %w", err)
	}
	pending, err := renameio.NewPendingFile(file, renameio.WithStaticPermissions(0o600))
	if err != nil {
		return 0, fmt.Errorf("save to %s: %w", file, err)
	}
	defer func() { _ = pending.Cleanup() }() // removes the temporary file after a failure
	buffer := bufio.NewWriterSize(pending, 1<<20)
	out := &countingWriter{w: buffer}
	defer a.progress("saving", out.n.Load)()
	n, err := a.client.BackUpCatalog(ctx, out)
	if err != nil {
		return 0, err
	}
	if err = buffer.Flush(); err == nil {
		err = pending.CloseAtomicallyReplace() // it syncs the file first
	}
	if err != nil {
		return 0, fmt.Errorf("save to %s: %w", file, err)
	}
	return n, nil
}

func newRestore(a *app) *cobra.Command {
	force := false
	var lost []string
	cmd := &cobra.Command{
		Use:   "restore FILE",
		Short: "Replace a lost catalog by the backup in FILE, or on stdin if FILE is -",
		Long: `p2pctl catalog restore creates a new catalog from a backup, on the node that p2pctl
asks. The new catalog lacks everything that was pushed, tagged, deleted or pinned
after the backup. The blobs of these pushes stay on disk until the next garbage
collection. p2pctl catalog recover also finds later pushes, but no pins.

` + afterReplacing,
		Args: cobra.ExactArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error { return a.restore(ctx, args[0], force, lost) }),
	}
	cmd.Flags().BoolVar(&force, "force", false, "replace a catalog that works")
	addLostFlag(cmd, &lost)
	return cmd
}

// restore replaces the farm's catalog by the backup in a file, or on stdin if file is "-", and prints the new state. It
// fails when the backup cannot be read, when the node cannot be reached, and when the node refuses; the error then
// suggests --force where that helps.
func (a *app) restore(ctx context.Context, file string, force bool, lost []string) error {
	backup, size, err := openBackup(file)
	if err != nil {
		return err
	}
	defer func() { _ = backup.Close() }()
	a.inform("replacing the catalog on the node at %s by %s: later changes are lost", a.client.Address(), file)
	stop := a.progress("restoring", nil)
	s, err := a.client.RestoreCatalog(ctx, backup, size, force, lost...)
	stop()
	if err != nil {
		return suggestForce(err, "it is replaced anyway, but changes after the backup are lost")
	}
	a.inform("users and passwords are those of the backup: change stolen passwords again. Earlier join tokens may be deleted")
	return a.printCatalog(s)
}

// openBackup opens a file, or stdin if file is "-". It returns the size in bytes, or -1 for stdin. It fails when the
// file does not exist, cannot be read or is not a regular file. The caller must close the result.
func openBackup(file string) (backup io.ReadCloser, size int64, err error) {
	if file == "-" {
		return io.NopCloser(os.Stdin), -1, nil
	}
	info, err := os.Stat(file)
	if err != nil {
		return nil, 0, fmt.Errorf("restore: %w", err)
	}
	if !info.Mode().IsRegular() {
		return nil, 0, fmt.Errorf("restore from %s: not a regular file", file)
	}
	f, err := os.Open(file)
	if err != nil {
		return nil, 0, fmt.Errorf("restore: %w", err)
	}
	return f, info.Size(), nil
}
