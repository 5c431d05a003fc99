package blobstore_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/upload"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

var team = oci.Repository{Upstream: "farm.internal", Path: "team/app"}

var pushed = blobstore.Origin{Repository: team, Hosted: true}

func startUpload(t testing.TB, s *blobstore.Store) *blobstore.Upload {
	t.Helper()
	u, err := s.StartUpload(team, oci.SHA256)
	if err != nil {
		t.Fatalf("StartUpload = %v; want nil", err)
	}
	t.Cleanup(func() { _ = u.Close() })
	return u
}

func reopenUpload(t testing.TB, s *blobstore.Store, id string) *blobstore.Upload {
	t.Helper()
	u, err := s.ResumeUpload(id)
	if err != nil {
		t.Fatalf("ResumeUpload = %v; want nil", err)
	}
	t.Cleanup(func() { _ = u.Close() })
	return u
}

func appendAll(t testing.TB, u *blobstore.Upload, data []byte) {
	t.Helper()
	if n, err := u.Append(t.Context(), bytes.NewReader(data)); err != nil || n != int64(len(data)) {
		t.Fatalf("appending %d bytes wrote %d bytes (error: %v); want all bytes written", len(data), n, err)
	}
}

func wantBlob(t *testing.T, s *blobstore.Store, d oci.Digest, data []byte) {
	t.Helper()
	got, err := blobstoretest.Read(t, s, d)
	if err != nil || !bytes.Equal(got, data) {
		t.Errorf("Read after Commit = %d bytes, %v; want the %d uploaded bytes", len(got), err, len(data))
	}
	info, err := s.Stat(d)
	if err != nil || !info.Hosted || info.Size != int64(len(data)) || info.Origin != team || !s.HasRepoLink(team, d) {
		t.Errorf("Stat = %+v, %v; want a hosted blob of the uploaded size, linked to team/app", info, err)
	}
}

func wantNoUploads(t *testing.T, s *blobstore.Store, dir string) {
	t.Helper()
	if u := s.Usage(); u.Uploads != 0 || u.UploadBytes != 0 {
		t.Errorf("store still has %d uploads that use %d bytes; want none", u.Uploads, u.UploadBytes)
	}
	files, err := os.ReadDir(filepath.Join(dir, "uploads"))
	if err != nil || len(files) != 0 {
		t.Errorf("ReadDir(uploads) = %v, %v; want an empty directory", files, err)
	}
}

func TestUploadCommitsBlobWithPieceList(t *testing.T) {
	for _, size := range []int{0, 1, 512<<10 - 1, 512 << 10, 3<<20 + 5} {
		dir := t.TempDir()
		s := openDir(t, dir, nil)
		data := blobstoretest.Data(1, size)

		u := startUpload(t, s)
		half := size / 2
		appendAll(t, u, data[:half])
		appendAll(t, u, data[half:])
		if u.Offset() != int64(size) || u.Repository() != team {
			t.Errorf("Offset, Repository = %d, %v; want %d, %v", u.Offset(), u.Repository(), size, team)
		}

		d := blobstoretest.Digest(data)
		if err := u.Commit(t.Context(), d, pushed); err != nil {
			t.Fatalf("Commit = %v; want nil", err)
		}
		wantBlob(t, s, d, data)

		b, err := s.Open(d)
		if err != nil || !b.Checked() || b.List() == nil || b.List().Known() != b.List().Count() {
			t.Errorf("Open = %v; want a verified blob with a complete piece list", err)
		}
		_ = b.Close()
		wantNoUploads(t, s, dir)
	}
}

func TestUploadAllowsDigestAlgorithmChange(t *testing.T) {
	data := blobstoretest.Data(2, 2<<20+9)
	for _, startAlg := range []string{oci.SHA256, oci.SHA512} {
		for _, commitAlg := range []string{oci.SHA256, oci.SHA512} {
			s := openStore(t, nil)
			u, err := s.StartUpload(team, startAlg)
			if err != nil {
				t.Fatal(err)
			}
			appendAll(t, u, data)

			d := oci.FromBytes(commitAlg, data)
			if err := u.Commit(t.Context(), d, pushed); err != nil {
				t.Fatalf("upload started with %s: Commit with a %s digest = %v; want nil", startAlg, commitAlg, err)
			}
			wantBlob(t, s, d, data)
		}
	}
}

// Committing with the wrong digest stores no blob and leaves the upload open for another attempt.
func TestUploadSurvivesDigestMismatch(t *testing.T) {
	s := openStore(t, nil)
	data := blobstoretest.Data(3, 100_000)
	other := blobstoretest.Data(4, 100_000)
	u := startUpload(t, s)
	appendAll(t, u, data)

	for _, algorithm := range []string{oci.SHA256, oci.SHA512} {
		wrong := oci.FromBytes(algorithm, other)
		err := u.Commit(t.Context(), wrong, pushed)
		if bad, ok := errors.AsType[*oci.MismatchError](err); !ok || bad.Digest != wrong {
			t.Errorf("Commit = %v; want a MismatchError", err)
		}
		if _, err := s.Stat(wrong); !errors.Is(err, oci.ErrNotFound) {
			t.Errorf("Stat of the wrong digest = %v; want ErrNotFound", err)
		}
	}
	if _, err := s.Stat(blobstoretest.Digest(data)); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Stat of the uncommitted blob = %v; want ErrNotFound", err)
	}

	if err := u.Commit(t.Context(), blobstoretest.Digest(data), pushed); err != nil {
		t.Errorf("Commit with the correct digest = %v; want nil", err)
	}
}

func TestUploadSurvivesRestart(t *testing.T) {
	dir := t.TempDir()
	data := blobstoretest.Data(5, 2<<20+77)
	s, err := blobstore.Open(blobstore.Default(dir), testLogger(t))
	if err != nil {
		t.Fatal(err)
	}

	u := startUpload(t, s)
	id := u.ID()
	errLost := errors.New("connection lost")
	n, err := u.Append(t.Context(), io.MultiReader(bytes.NewReader(data[:1_300_000]), iotest.ErrReader(errLost)))
	if !errors.Is(err, errLost) || n != 1_300_000 {
		t.Errorf("Append of a truncated body = %d, %v; want 1300000, %v", n, err, errLost)
	}

	// Simulate a crash by leaving the upload open and extending its data file beyond the saved offset.
	f, err := os.OpenFile(filepath.Join(dir, "uploads", id+".data"), os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		t.Fatal(err)
	}
	_, _ = f.Write(make([]byte, 5000))
	_ = f.Close()
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}

	s = openDir(t, dir, nil)
	if got := s.Usage(); got.Uploads != 1 || got.UploadBytes != n {
		t.Errorf("after a restart, the store has %d uploads that use %d bytes; want 1 upload that uses %d bytes",
			got.Uploads, got.UploadBytes, n)
	}

	u = reopenUpload(t, s, id)
	if u.Offset() != n || u.Repository() != team {
		t.Errorf("after restart: Offset = %d, Repository = %v; want %d, %v", u.Offset(), u.Repository(), n, team)
	}

	appendAll(t, u, data[n:])
	if err := u.Commit(t.Context(), blobstoretest.Digest(data), pushed); err != nil {
		t.Fatalf("Commit = %v; want nil", err)
	}
	wantBlob(t, s, blobstoretest.Digest(data), data)
	wantNoUploads(t, s, dir)
}

// A crash during Commit can leave the data file read-only. Resuming the upload makes the file writable again.
func TestUploadResumesWithReadOnlyFile(t *testing.T) {
	dir := t.TempDir()
	s := openDir(t, dir, nil)
	u := startUpload(t, s)
	appendAll(t, u, []byte("some"))
	_ = u.Close()

	name := filepath.Join(dir, "uploads", u.ID()+".data")
	if err := os.Chmod(name, 0o444); err != nil {
		t.Fatal(err)
	}

	u = reopenUpload(t, s, u.ID())
	appendAll(t, u, []byte(" bytes"))
	if info, err := os.Stat(name); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("Stat of the data file = %v, %v; want mode 0600", info, err)
	}
}

func TestUploadAllowsOneOpenHandle(t *testing.T) {
	s := openStore(t, nil)
	u := startUpload(t, s)
	if _, err := s.ResumeUpload(u.ID()); !errors.Is(err, blobstore.ErrBusy) {
		t.Errorf("ResumeUpload of an open upload = %v; want ErrBusy", err)
	}

	if err := u.Close(); err != nil {
		t.Errorf("Close = %v; want nil", err)
	}
	if _, err := u.Append(t.Context(), bytes.NewReader(nil)); !errors.Is(err, upload.ErrClosed) {
		t.Errorf("Append after Close = %v; want ErrClosed", err)
	}

	again := reopenUpload(t, s, u.ID())
	if err := errors.Join(again.Cancel(), again.Cancel(), again.Close()); err != nil {
		t.Errorf("Cancel = %v; want nil", err)
	}

	for _, id := range []string{u.ID(), "", "../../../../etc/passwd", "00000000-0000-4000-8000-000000000000"} {
		if _, err := s.ResumeUpload(id); !errors.Is(err, oci.ErrNotFound) {
			t.Errorf("ResumeUpload(%q) = %v; want ErrNotFound", id, err)
		}
	}
}

func TestUploadLimitsParallelAppends(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := openStore(t, nil)
		wait := make(chan struct{})
		for range 128 {
			u := startUpload(t, s)
			go func() {
				_, _ = u.Append(t.Context(), readerFunc(func([]byte) (int, error) {
					<-wait
					return 0, io.EOF
				}))
			}()
		}
		synctest.Wait()

		u := startUpload(t, s)
		if _, err := u.Append(t.Context(), bytes.NewReader(nil)); !errors.Is(err, blobstore.ErrTooManyUploads) {
			t.Errorf("Append with 128 appends in progress = %v; want ErrTooManyUploads", err)
		}

		close(wait)
		synctest.Wait()
		appendAll(t, u, []byte("x"))
	})
}

func TestUploadEnforcesSizeAndCountLimits(t *testing.T) {
	dir := t.TempDir()
	s := openDir(t, dir, func(c *blobstore.Config) { c.MaxBlobSize = 600_000 })
	data := blobstoretest.Data(6, 600_001)
	u := startUpload(t, s)
	appendAll(t, u, data[:100_000])

	_, err := u.Append(t.Context(), bytes.NewReader(data[100_000:]))
	if !errors.Is(err, oci.ErrTooLarge) {
		t.Errorf("Append beyond the limit = %v; want ErrTooLarge", err)
	}
	wantNoUploads(t, s, dir)

	u = startUpload(t, s)
	appendAll(t, u, data[:600_000])
	if err := u.Commit(t.Context(), blobstoretest.Digest(data[:600_000]), pushed); err != nil {
		t.Errorf("Commit of exactly MaxBlobSize bytes = %v; want nil", err)
	}

	// The second iteration checks that Cancel frees the upload slot.
	s = openStore(t, func(c *blobstore.Config) { c.MaxUploads = 1 })
	for range 2 {
		u := startUpload(t, s)
		if _, err := s.StartUpload(team, oci.SHA256); !errors.Is(err, blobstore.ErrTooManyUploads) {
			t.Errorf("second StartUpload = %v; want ErrTooManyUploads", err)
		}
		if err := u.Cancel(); err != nil {
			t.Errorf("Cancel = %v; want nil", err)
		}
	}
}

func TestUploadResumesAfterDiskError(t *testing.T) {
	for name, tc := range map[string]struct {
		ops string
		err error
	}{
		"write fails":  {"write", syscall.EIO},
		"sync fails":   {"sync", syscall.EIO},
		"rename fails": {"rename", syscall.EIO},
		"create fails": {"create", syscall.EIO},
	} {
		t.Run(name, func(t *testing.T) {
			bad := &fault{err: tc.err, ops: tc.ops, path: "uploads"}
			bad.disabled.Store(true)
			s := openFaulty(t, bad, nil)
			data := blobstoretest.Data(7, 3<<20)
			d := blobstoretest.Digest(data)
			u := startUpload(t, s)
			appendAll(t, u, data[:1<<20])

			bad.disabled.Store(false)
			n, err := u.Append(t.Context(), bytes.NewReader(data[1<<20:]))
			if !errors.Is(err, blobstore.ErrNotStored) || u.Offset() != 1<<20+n {
				t.Errorf("Append on a failing disk = %d bytes, %v at offset %d; want ErrNotStored at offset %d",
					n, err, u.Offset(), 1<<20+n)
			}
			if s.Usage().Alarm == "" {
				t.Error("Usage().Alarm is empty after a disk error; want an alarm")
			}

			bad.disabled.Store(true)
			id := u.ID()
			if err := u.Close(); err != nil {
				t.Fatal(err)
			}
			u = reopenUpload(t, s, id)
			appendAll(t, u, data[u.Offset():])
			if err := u.Commit(t.Context(), d, pushed); err != nil {
				t.Fatalf("Commit = %v; want nil", err)
			}
			wantBlob(t, s, d, data)
		})
	}
}

func TestUploadCommitCanBeRetried(t *testing.T) {
	bad := &fault{err: syscall.ENOSPC, ops: "create rename", path: "blobs"}
	s := openFaulty(t, bad, nil)
	data := blobstoretest.Data(8, 1<<20)
	d := blobstoretest.Digest(data)
	u := startUpload(t, s)
	appendAll(t, u, data)

	for range 2 {
		if err := u.Commit(t.Context(), d, pushed); !errors.Is(err, blobstore.ErrNotStored) {
			t.Errorf("Commit on a full disk = %v; want ErrNotStored", err)
		}
	}
	if _, err := s.Stat(d); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Stat = %v; want ErrNotFound", err)
	}

	bad.disabled.Store(true)
	if err := u.Commit(t.Context(), d, pushed); err != nil {
		t.Fatalf("Commit after the disk recovered = %v; want nil", err)
	}
	wantBlob(t, s, d, data)
}

func TestUploadExpiresWhenAbandoned(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		s := openDir(t, dir, func(c *blobstore.Config) { c.ScrubRate = 0 })
		abandoned := startUpload(t, s)
		active := startUpload(t, s)
		appendAll(t, abandoned, make([]byte, 1000))
		if err := abandoned.Close(); err != nil {
			t.Fatal(err)
		}

		stop := runStore(t, s)
		time.Sleep(23 * time.Hour)
		u := reopenUpload(t, s, abandoned.ID())
		_ = u.Close()
		time.Sleep(23 * time.Hour)
		if got := s.Usage().Uploads; got != 2 {
			t.Errorf("upload count after 23h of inactivity = %d; want 2", got)
		}

		time.Sleep(2 * time.Hour)
		if got := s.Usage().Uploads; got != 1 {
			t.Errorf("upload count after 25h of inactivity = %d; want 1 (the open upload)", got)
		}

		stop()
		if err := active.Cancel(); err != nil {
			t.Error(err)
		}
		wantNoUploads(t, s, dir)
	})
}

func TestUploadAppendStopsOnContextCancel(t *testing.T) {
	s := openStore(t, nil)
	u := startUpload(t, s)
	ctx, cancel := context.WithCancel(t.Context())
	r := io.MultiReader(bytes.NewReader(make([]byte, 5000)), readerFunc(func([]byte) (int, error) {
		cancel()
		return 0, nil
	}))

	if n, err := u.Append(ctx, r); !errors.Is(err, context.Canceled) || n != 5000 {
		t.Errorf("Append = %d, %v; want 5000, %v", n, err, context.Canceled)
	}
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(p []byte) (int, error) { return f(p) }
