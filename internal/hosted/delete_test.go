package hosted_test

import (
	"bytes"
	"errors"
	"testing"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/oci"
)

// StatBlob must not bring back a blob that is deleted while StatBlob is running. The test deletes the blob from a hook
// in the catalog's Servers method, which StatBlob calls.
func TestStatBlobDoesNotRestoreDeletedBlob(t *testing.T) {
	r, f := newRegistry(t)
	d := pushBlob(t, r, "secret").Digest
	f.onCall = func(string) {
		f.onCall = nil
		if err := r.DeleteBlob(t.Context(), app, d); err != nil {
			t.Error(err)
		}
	}

	_, _ = r.StatBlob(t.Context(), app, d)
	if _, err := r.ResolveBlob(t.Context(), app, d); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("ResolveBlob(deleted blob) = %v; want ErrNotFound", err)
	}
}

// Garbage collection must abort if the catalog is restored from a backup during the run. A restore pauses only
// the runs that start after it.
func TestCollectAbortsIfCatalogIsReplaced(t *testing.T) {
	r, f := newRegistry(t)
	var backup bytes.Buffer
	if err := f.Backup(t.Context(), &backup); err != nil {
		t.Fatal(err)
	}
	pushBlob(t, r, "after the backup")

	f.onCall = func(string) {
		f.onCall = nil
		_, err := f.Restore(t.Context(), catalog.RestoreOptions{
			Backup:   &backup,
			Force:    true,
			Settings: []catalog.Setting{hosted.CollectionPause()},
		})
		if err != nil {
			t.Error(err)
		}
	}

	if c, err := r.Collect(t.Context(), false); !errors.Is(err, replicas.ErrCatalogReplaced) || len(c.Servers) > 0 {
		t.Errorf("Collect() = %+v, %v; want ErrCatalogReplaced and no collection on any server", c, err)
	}
	if f.onCall != nil {
		t.Error("Collect returned before the catalog was restored; want the restore to happen during the run")
	}
}
