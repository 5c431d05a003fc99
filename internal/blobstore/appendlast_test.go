package blobstore_test

import (
	"bytes"
	"errors"
	"syscall"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/baddisk"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

func appendLast(t *testing.T, u *blobstore.Upload, data []byte) {
	t.Helper()
	if n, err := u.AppendLast(t.Context(), bytes.NewReader(data)); err != nil || n != int64(len(data)) {
		t.Fatalf("AppendLast() = %d, %v; want %d, nil", n, err, len(data))
	}
}

func TestAppendLastAndCommitWriteNoState(t *testing.T) {
	counter := &fault{ops: "create sync", path: ".state"}
	s := openFaulty(t, counter, nil)
	data := blobstoretest.Data(1, 1000)
	u := startUpload(t, s)
	before := counter.hits.Load()

	appendLast(t, u, data)
	if err := errors.Join(u.Commit(t.Context(), blobstoretest.Digest(data), pushed), u.Close()); err != nil {
		t.Fatal(err)
	}

	if writes := counter.hits.Load() - before; writes != 0 {
		t.Errorf("the state file was created or synced %d times; want 0", writes)
	}
}

// A committed blob survives a power failure (P5).
func TestAppendLastAndCommitSyncBlob(t *testing.T) {
	dir := t.TempDir()
	bad := &baddisk.Disk{}
	s := openDir(t, dir, func(c *blobstore.Config) { c.Syscalls = bad })
	data := blobstoretest.Data(1, 1000)
	d := blobstoretest.Digest(data)

	u := startUpload(t, s)
	appendLast(t, u, data)
	if err := u.Commit(t.Context(), d, pushed); err != nil {
		t.Fatal(err)
	}

	for _, name := range []string{blobFile(dir, d), metadataFile(dir, d)} {
		after := readFile(t, name)
		bad.ZeroUnsynced(name, after)
		if !bytes.Equal(after, readFile(t, name)) {
			t.Errorf("%s changed in a power failure; want it synced", name)
		}
	}
}

func TestAppendLastResumesAfterFailedCommit(t *testing.T) {
	bad := &fault{err: syscall.EIO, ops: "rename", path: "blobs/" + oci.SHA256}
	s := openFaulty(t, bad, nil)
	data := blobstoretest.Data(1, 1000)
	d := blobstoretest.Digest(data)

	u := startUpload(t, s)
	appendLast(t, u, data)
	if err := u.Commit(t.Context(), d, pushed); !errors.Is(err, blobstore.ErrNotStored) {
		t.Fatalf("Commit() = %v; want %v", err, blobstore.ErrNotStored)
	}
	if err := u.Close(); err != nil {
		t.Fatal(err)
	}

	bad.disabled.Store(true)
	if err := reopenUpload(t, s, u.ID()).Commit(t.Context(), d, pushed); err != nil {
		t.Fatalf("Commit() of the resumed upload = %v; want nil", err)
	}
	wantBlob(t, s, d, data)
}
