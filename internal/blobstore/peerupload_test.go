package blobstore_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// chunks returns a function that yields data in n-byte chunks, each split into 16 KiB parts. Freeing a chunk increments
// the freed counter.
func chunks(data []byte, n int, freed *atomic.Int64) func(context.Context) (blobstore.Chunk, error) {
	return func(context.Context) (blobstore.Chunk, error) {
		if len(data) == 0 {
			return blobstore.Chunk{}, io.EOF
		}
		message := data[:min(n, len(data))]
		data = data[len(message):]
		return blobstore.Chunk{Parts: slices.Collect(slices.Chunk(message, 16<<10)), Free: func() { freed.Add(1) }}, nil
	}
}

// Uploads from other nodes are exempt from the MaxUploads and MaxBlobSize limits, which apply to clients.
func TestPeerUploadCommitsBlob(t *testing.T) {
	t.Parallel()
	s := openStore(t, func(c *blobstore.Config) {
		c.MaxUploads = 1
		c.MaxBlobSize = 1000
	})
	startUpload(t, s) // occupy the only client upload slot

	for _, algorithm := range []string{oci.SHA256, oci.SHA512} {
		for _, size := range []int{0, 1, mebi, 5*mebi + 3, 41*mebi + 3} {
			data := blobstoretest.Data(uint64(size), size)
			d := oci.FromBytes(algorithm, data)
			u, err := s.StartPeerUpload(algorithm, int64(size))
			if err != nil {
				t.Fatal(err)
			}

			var freed atomic.Int64
			if err := u.AppendChunks(t.Context(), chunks(data, mebi, &freed)); err != nil {
				t.Fatal(err)
			}
			if want := (size + mebi - 1) / mebi; int(freed.Load()) != want {
				t.Errorf("AppendChunks freed %d chunks; want %d", freed.Load(), want)
			}

			if err := u.Commit(t.Context(), d, blobstore.Origin{Hosted: true}); err != nil {
				t.Fatalf("Commit = %v; want nil", err)
			}
			got, err := blobstoretest.Read(t, s, d)
			if info, statErr := s.Stat(d); err != nil || !bytes.Equal(got, data) || statErr != nil || !info.Hosted {
				t.Errorf("reading blob %s returned %d bytes, %v, and Stat = %+v, %v; want an intact, hosted blob",
					d, len(got), err, info, statErr)
			}
		}
	}

	if use := s.Usage(); use.Uploads != 1 {
		t.Errorf("Usage().Uploads = %d; want 1 (the client upload)", use.Uploads)
	}
}

func TestPeerUploadCleansUpWhenAborted(t *testing.T) {
	dir := t.TempDir()
	s := openDir(t, dir, nil)
	data := blobstoretest.Data(1, 2*mebi)

	for _, abort := range []func(*blobstore.Upload) error{
		func(u *blobstore.Upload) error {
			err := u.Commit(t.Context(), blobstoretest.Digest(data[1:]), pushed)
			if _, ok := errors.AsType[*oci.MismatchError](err); !ok {
				t.Errorf("Commit with the wrong digest = %v; want a MismatchError", err)
			}
			return u.Close()
		},
		(*blobstore.Upload).Close,
		(*blobstore.Upload).Cancel,
	} {
		u, err := s.StartPeerUpload(oci.SHA256, -1)
		if err != nil {
			t.Fatal(err)
		}
		var freed atomic.Int64
		if err := u.AppendChunks(t.Context(), chunks(data, mebi, &freed)); err != nil {
			t.Fatal(err)
		}

		if _, err := s.ResumeUpload(u.ID()); !errors.Is(err, blobstore.ErrBusy) {
			t.Errorf("ResumeUpload of an open peer upload = %v; want ErrBusy", err)
		}
		if err := abort(u); err != nil {
			t.Error(err)
		}
		wantNoUploads(t, s, dir)
	}

	if use := s.Usage(); use.Blobs != 0 || use.UploadBytes != 0 {
		t.Errorf("aborted uploads left %d blobs and %d bytes of upload data; want none", use.Blobs, use.UploadBytes)
	}
}

func TestPeerUploadFailsOnQuotaOrSyncError(t *testing.T) {
	s := openStore(t, func(c *blobstore.Config) { c.MaxHosted = 3 * mebi })
	if _, err := s.StartPeerUpload(oci.SHA256, 4*mebi); !errors.Is(err, blobstore.ErrNotStored) {
		t.Errorf("StartPeerUpload exceeding MaxHosted = %v; want ErrNotStored", err)
	}

	u, err := s.StartPeerUpload(oci.SHA256, -1)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = u.Close() }()
	var freed atomic.Int64
	err = u.AppendChunks(t.Context(), chunks(make([]byte, 4*mebi), mebi, &freed))
	if !errors.Is(err, blobstore.ErrNotStored) || freed.Load() != 4 {
		t.Errorf("AppendChunks beyond the quota returned %v and freed %d chunks; want ErrNotStored and 4 chunks",
			err, freed.Load())
	}

	bad := &fault{err: syscall.EIO, ops: "sync", path: ".data"}
	s = openFaulty(t, bad, nil)
	if u, err = s.StartPeerUpload(oci.SHA256, -1); err != nil {
		t.Fatal(err)
	}
	data := blobstoretest.Data(1, mebi)
	if err := u.AppendChunks(t.Context(), chunks(data, mebi, &freed)); err != nil {
		t.Fatal(err)
	}

	// The kernel reports a sync error only once, but retrying the commit must still fail.
	for range 2 {
		if err := u.Commit(t.Context(), blobstoretest.Digest(data), pushed); err == nil || hasBlob(s, data) {
			t.Errorf("Commit after a sync error = %v (blob stored: %v); want an error and no stored blob",
				err, hasBlob(s, data))
		}
		bad.disabled.Store(true)
	}
	_ = u.Close()
}

func TestPeerUploadIsDeletedOnRestart(t *testing.T) {
	dir := t.TempDir()
	s, err := blobstore.Open(blobstore.Default(dir), testLogger(t))
	if err != nil {
		t.Fatal(err)
	}

	u, err := s.StartPeerUpload(oci.SHA256, -1)
	if err != nil {
		t.Fatal(err)
	}
	var freed atomic.Int64
	if err := u.AppendChunks(t.Context(), chunks(blobstoretest.Data(1, mebi), mebi, &freed)); err != nil {
		t.Fatal(err)
	}

	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	s = openDir(t, dir, nil)
	left, err := os.ReadDir(filepath.Join(dir, "uploads"))
	if err != nil || len(left) != 0 || s.Usage().UploadBytes != 0 {
		t.Errorf("upload files after a restart = %v (error: %v), using %d bytes; want no files and 0 bytes",
			left, err, s.Usage().UploadBytes)
	}
}
