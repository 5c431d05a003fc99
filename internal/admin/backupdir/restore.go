package backupdir

import (
	"archive/tar"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/tarfile"
)

// A Target is the server to which a backup is restored. *adminclient.Client implements it.
type Target interface {
	Restore(ctx context.Context, backup io.Reader) (adminapi.Recovery, error)
}

// Restore sends the catalog of a backup to a server, followed by the blobs of all backups, because the farm's own
// catalog may need any of them. It waits for a farm that is not ready yet.
func (d *Dir) Restore(ctx context.Context, to Target, number int) (result adminapi.Recovery, _ error) {
	record, err := d.Record(number)
	if err != nil {
		return result, err
	}
	if err := d.verifyFile(catalogOf(number), record.Catalog, nil); err != nil {
		return result, err
	}
	blobs, err := d.blobs()
	if err != nil {
		return result, err
	}

	err = d.whenReady(ctx, func() (err error) {
		r, w := io.Pipe()
		var packing sync.WaitGroup
		packing.Go(func() { _ = w.CloseWithError(d.pack(w, number, record.Time, blobs)) })

		result, err = to.Restore(ctx, r)
		_ = r.Close()
		packing.Wait()
		return err
	})
	return result, err
}

// pack writes the tar file that Restore sends.
func (d *Dir) pack(w io.Writer, number int, made time.Time, blobs map[oci.Digest]int64) error {
	saved, err := d.root.ReadFile(catalogOf(number))
	if err != nil {
		return err
	}

	out := tar.NewWriter(w)
	header := &tar.Header{Name: imageapi.BackupCatalogFile, Size: int64(len(saved)), ModTime: made}
	if err := out.WriteHeader(header); err != nil {
		return err
	}
	if _, err := out.Write(saved); err != nil {
		return err
	}

	for digest, size := range blobs {
		if err := d.packBlob(out, oci.LayoutPath(digest), size); err != nil {
			return err
		}
	}
	return out.Close()
}

// packBlob writes one blob. It replaces whatever it cannot read with zeros, so that the server reports the blob as
// damaged and restores the others.
func (d *Dir) packBlob(out *tar.Writer, name string, size int64) error {
	if err := out.WriteHeader(&tar.Header{Name: name, Size: size}); err != nil {
		return err
	}

	var copied int64
	if f, err := d.root.Open(name); err == nil {
		copied, _ = io.CopyN(out, f, size) // the next write repeats a write error
		_ = f.Close()
	}
	return tarfile.Pad(out, size-copied)
}

// Verify reads every file of a backup, and returns a description of each one that is missing or damaged. It marks
// damaged blobs, so that the next backup replaces them.
func (d *Dir) Verify(ctx context.Context, number int, record imageapi.BackupRecord) (problems []string, _ error) {
	numbers, err := d.Numbers()
	if err != nil {
		return nil, err
	}
	if err := d.verifyFile(catalogOf(number), record.Catalog, nil); err != nil {
		problems = append(problems, err.Error())
	}
	if err := d.verifyIndex(number, record, numbers); err != nil {
		problems = append(problems, err.Error())
	}

	buffer := make([]byte, 256<<10)
	for _, digest := range record.Blobs {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		problem := d.verifyFile(oci.LayoutPath(digest), digest, buffer)
		if problem == nil {
			continue
		}
		if err := d.markDamaged(digest, numbers); err != nil && !errors.Is(err, fs.ErrNotExist) {
			problem = fmt.Errorf("%w; delete it before the next backup, because marking it failed: %w", problem, err)
		}
		problems = append(problems, problem.Error())
	}
	return problems, nil
}

// verifyIndex checks index.json if number is the latest of numbers. It also accepts the index of an earlier backup,
// which an interrupted run leaves in place.
func (d *Dir) verifyIndex(number int, record imageapi.BackupRecord, numbers []int) error {
	if slices.ContainsFunc(numbers, func(n int) bool { return n > number }) {
		return nil
	}

	err := d.verifyFile(oci.LayoutIndexFile, record.Index, nil)
	matches := func(n int) bool {
		r, err := d.Record(n)
		return err == nil && !r.Index.IsZero() && d.verifyFile(oci.LayoutIndexFile, r.Index, nil) == nil
	}
	if err != nil && !slices.ContainsFunc(numbers, matches) {
		return err
	}
	return nil
}

func (d *Dir) verifyFile(name string, digest oci.Digest, buffer []byte) error {
	f, err := d.root.Open(name)
	if err == nil {
		err = copyVerified(io.Discard, f, digest, buffer)
		_ = f.Close()
	}

	_, isDamaged := errors.AsType[*oci.MismatchError](err)
	switch {
	case isDamaged:
		return fmt.Errorf("%s is damaged", d.pathOf(name))
	case errors.Is(err, fs.ErrNotExist):
		return fmt.Errorf("%s is missing", d.pathOf(name))
	case err != nil:
		return fmt.Errorf("read %s: %w", d.pathOf(name), err)
	}
	return nil
}
