package hosted_test

import (
	"bytes"
	"errors"
	"testing"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
)

// The blob is deleted during the renewal of its replicas, which begins with the list of servers.
func TestAClientThatAsksForABlobUndoesNoDeletion(t *testing.T) {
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
		t.Errorf("ResolveBlob of the deleted blob = %v; want ErrNotFound", err)
	}
}

// The collection has begun before the restore, so it has not seen the pause. Many unused links can make it take
// minutes.
func TestACollectionEndsWhenTheCatalogIsReplaced(t *testing.T) {
	r, f := newRegistry(t)
	var backup bytes.Buffer
	if err := f.Backup(t.Context(), &backup); err != nil {
		t.Fatal(err)
	}
	pushBlob(t, r, "after the backup")
	f.onCall = func(string) {
		f.onCall = nil
		if _, err := f.Restore(t.Context(), catalog.RestoreOptions{
			Backup:   &backup,
			Force:    true,
			Settings: []catalog.Setting{hosted.CollectionPause()},
		}); err != nil {
			t.Error(err)
		}
	}
	if c, err := r.Collect(t.Context(), false); err == nil || len(c.Servers) > 0 {
		t.Errorf("Collect = %+v, %v; want an error, and no node that collects", c, err)
	}
}
