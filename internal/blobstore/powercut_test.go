package blobstore_test

import (
	"bytes"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/test/baddisk"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// A pushed manifest is stored by Put. Its metadata says that it must not be evicted (P5).
func TestAPowerCutAfterPutLosesNeitherTheBlobNorItsMetadata(t *testing.T) {
	dir, bad := t.TempDir(), &baddisk.Disk{}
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
			t.Errorf("%s was not synced", name)
		}
	}
}
