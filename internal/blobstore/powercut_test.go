package blobstore_test

import (
	"bytes"
	"os"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/test/baddisk"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// A noSyncDisk ignores syncs, so a power failure loses all of its writes.
type noSyncDisk struct{ baddisk.Disk }

func (*noSyncDisk) Sync(*os.File) error { return nil }

// Pushed manifests are stored with Put. Both the data and the metadata that protects it from eviction must survive a
// power failure (P5).
func TestPutSyncsBlobAndMetadata(t *testing.T) {
	dir := t.TempDir()
	bad := &baddisk.Disk{}
	s := openDir(t, dir, func(c *blobstore.Config) { c.Syscalls = bad })
	data := blobstoretest.Data(1, 1000)
	d := blobstoretest.Digest(data)
	if err := s.Put(t.Context(), d, data, blobstore.Origin{Hosted: true}); err != nil {
		t.Fatal(err)
	}

	for _, name := range []string{blobFile(dir, d), metadataFile(dir, d)} {
		after := readFile(t, name)
		bad.ZeroUnsynced(name, after)
		if !bytes.Equal(after, readFile(t, name)) {
			t.Errorf("Put did not sync %s to disk", name)
		}
	}

	// Confirm that the simulated power failure affects both files if they are not synced.
	dir = t.TempDir()
	noSync := &noSyncDisk{}
	s = openDir(t, dir, func(c *blobstore.Config) { c.Syscalls = noSync })
	if err := s.Put(t.Context(), d, data, blobstore.Origin{Hosted: true}); err != nil {
		t.Fatal(err)
	}

	for _, name := range []string{blobFile(dir, d), metadataFile(dir, d)} {
		after := readFile(t, name)
		noSync.ZeroUnsynced(name, after)
		if bytes.Equal(after, readFile(t, name)) {
			t.Errorf("%s survived a power failure without a sync; want its content to be lost", name)
		}
	}
}
