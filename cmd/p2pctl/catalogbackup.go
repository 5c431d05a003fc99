package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/google/renameio/v2"
	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
)

func newCatalogBackup(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "backup FILE",
		Short: "Back up the catalog to FILE, or to stdout if FILE is -",
		Long: `p2pctl catalog backup saves the whole catalog: hosted repositories with their tags
and manifests, pins, users with their password hashes, and revocations. It does not
save the tokens. Run it on a server. To back up the images too, use
p2pctl backup.

FILE is replaced atomically when the backup is complete, and only its owner can
read it. A backup written to stdout is complete only if the exit code is 0.`,
		Args: cobra.ExactArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error { return a.backUpCatalog(ctx, args[0]) }),
	}
}

// backupResult is the JSON output of p2pctl catalog backup.
type backupResult struct {
	adminapi.Document
	File  string `json:"file"`
	Bytes int64  `json:"bytes"`
}

// backUpCatalog saves the catalog to a file and prints its size. If file is "-", it writes the catalog to
// stdout instead.
func (a *app) backUpCatalog(ctx context.Context, file string) error {
	if file == "-" {
		_, err := a.client.BackUpCatalog(ctx, a.stdout)
		return err
	}

	n, err := a.saveToFile(file, func(w io.Writer) error {
		_, err := a.client.BackUpCatalog(ctx, w)
		return err
	})
	if err != nil {
		return err
	}

	return a.print(backupResult{header, file, n}, fmt.Sprintf("saved %s to %s\n", formatSize(n), printable(file)))
}

// saveToFile atomically replaces file with the data produced by the write callback. It returns the number of bytes
// written.
func (a *app) saveToFile(file string, write func(io.Writer) error) (int64, error) {
	if info, err := os.Stat(file); err == nil && !info.Mode().IsRegular() {
		return 0, fmt.Errorf("cannot save to %s: not a regular file", file)
	} else if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return 0, fmt.Errorf("save: %w", err)
	}

	pending, err := renameio.NewPendingFile(file, renameio.WithTempDir(filepath.Dir(file)),
		renameio.WithStaticPermissions(0o600))
	if err != nil {
		return 0, fmt.Errorf("save to %s: %w", file, err)
	}
	defer func() { _ = pending.Cleanup() }() // removes the temporary file after a failure

	buffer := bufio.NewWriterSize(pending, 1<<20)
	out := &countingWriter{w: buffer}
	defer a.progress("saving", out.n.Load)()
	if err := write(out); err != nil {
		return 0, err
	}

	if err = buffer.Flush(); err == nil {
		err = pending.CloseAtomicallyReplace() // syncs the file before renaming it
	}
	if err == nil {
		err = atomicfile.SyncDir(filepath.Dir(file))
	}
	if err != nil {
		return 0, fmt.Errorf("save to %s: %w", file, err)
	}

	return out.n.Load(), nil
}
