package blobstore_test

import (
	"bytes"
	"errors"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// A fault injects an error into selected disk operations and counts the failures.
type fault struct {
	err      error
	ops      string       // space-separated list of operations that fail
	path     string       // substring that the file path must contain
	skip     atomic.Int64 // number of matching operations that succeed before the first failure
	disabled atomic.Bool
	hits     atomic.Int64
}

func (f *fault) check(op, name string) error {
	if f.disabled.Load() || !strings.Contains(f.ops, op) || !strings.Contains(name, f.path) || f.skip.Add(-1) >= 0 {
		return nil
	}
	f.hits.Add(1)
	return f.err
}

func openFaulty(t *testing.T, f *fault, change func(*blobstore.Config)) *blobstore.Store {
	t.Helper()
	cfg := blobstore.Default(t.TempDir())
	if change != nil {
		change(&cfg)
	}

	s, err := blobstore.OpenFaulty(cfg, testLogger(t), f.check)
	if err != nil {
		t.Fatalf("OpenFaulty: %v", err)
	}
	t.Cleanup(func() {
		f.disabled.Store(true)
		if err := s.Close(); err != nil {
			t.Errorf("Close() = %v; want nil", err)
		}
	})
	return s
}

func openPartial(t *testing.T, s *blobstore.Store, l *piece.List) *blobstore.Partial {
	t.Helper()
	p, err := s.OpenPartial(l)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

func TestStoreRejectsBlobsUntilDiskRecovers(t *testing.T) {
	data := blobstoretest.Data(1, 12*blobstoretest.PieceSize)
	for name, tc := range map[string]struct {
		err  error
		ops  string
		skip int64
	}{
		"disk full":                     {syscall.ENOSPC, "write", 0},
		"disk full after 3 writes":      {syscall.ENOSPC, "write", 3},
		"disk full after 10 operations": {syscall.ENOSPC, "write truncate", 10},
		"read-only disk":                {syscall.EROFS, "create write truncate rename", 0},
		"EIO after 2 operations":        {syscall.EIO, "create write truncate sync rename", 2},
		"truncate fails":                {syscall.EFBIG, "truncate", 0},
		"sync fails":                    {syscall.EIO, "sync", 0},
		"sync and rename fail":          {syscall.EIO, "sync rename", 0},
		"too many open files":           {syscall.EMFILE, "create", 0},
		"quota exceeded after 7 writes": {syscall.EDQUOT, "write", 7},
		"only reads succeed":            {syscall.EIO, "open create write truncate sync rename", 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			bad := &fault{err: tc.err, ops: tc.ops, path: "partial"}
			bad.skip.Store(tc.skip)
			s := openFaulty(t, bad, nil)

			if err := pull(t, s, data); !errors.Is(err, blobstore.ErrNotStored) || !errors.Is(err, tc.err) {
				t.Errorf("storing a blob on a failing disk returned %v; want ErrNotStored wrapping %v", err, tc.err)
			}
			if alarm := s.Usage().Alarm; hasBlob(s, data) || alarm == "" {
				t.Errorf("blob stored = %v, Alarm = %q; want false and a non-empty alarm", hasBlob(s, data), alarm)
			}

			bad.disabled.Store(true)
			if err := pull(t, s, data); err != nil || s.Unwritable() {
				t.Errorf("storing a blob after the disk recovered returned %v (store unwritable: %v); want success",
					err, s.Unwritable())
			}
		})
	}
}

func TestFullDiskRaisesAlarmUntilSpaceIsFreed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bad := &fault{err: syscall.ENOSPC, ops: "write", path: "partial"}
		s := openFaulty(t, bad, func(c *blobstore.Config) { c.ScrubRate = 0 })
		data := blobstoretest.Data(1, 10*blobstoretest.PieceSize)
		l := blobstoretest.List(t, data)
		p := openPartial(t, s, l)

		err := p.WritePiece(0, blobstoretest.Piece(l, data, 0))
		if !errors.Is(err, blobstore.ErrNotStored) || !s.Unwritable() {
			t.Fatalf("WritePiece on a full disk = %v, Unwritable = %v; want ErrNotStored and an unwritable store",
				err, s.Unwritable())
		}
		if u := s.Usage(); !strings.Contains(u.Alarm, "no space left") {
			t.Errorf(`Usage = %+v; want an alarm containing "no space left"`, u)
		}

		err = s.Put(t.Context(), blobstoretest.Digest([]byte("x")), []byte("x"), blobstore.Origin{})
		if !errors.Is(err, blobstore.ErrNotStored) {
			t.Errorf("Put on a full disk = %v; want ErrNotStored", err)
		}

		raw := []byte(`{}`)
		err = s.PutManifest(blobstoretest.Digest(raw), raw,
			blobstore.Origin{Repository: nginx, MediaType: "application/json"})
		if !errors.Is(err, blobstore.ErrNotStored) {
			t.Errorf("PutManifest on a full disk = %v; want ErrNotStored", err)
		}
		if _, got, err := s.Manifest(blobstoretest.Digest(raw)); err != nil || !bytes.Equal(got, raw) {
			t.Errorf("Manifest on a full disk = %q, %v; want the in-memory copy", got, err)
		}

		p.Drop()
		p.Close()
		bad.disabled.Store(true)
		stop := runStore(t, s)
		time.Sleep(11 * time.Second) // the store probes the disk every ten seconds
		stop()
		if alarm := s.Usage().Alarm; alarm != "" || s.Unwritable() {
			t.Errorf("after the disk recovered, Alarm = %q and Unwritable = %v; want no alarm and a writable store",
				alarm, s.Unwritable())
		}
		blobstoretest.Commit(t, s, data)
	})
}

func TestPartialBlobReadableAfterFailedCommit(t *testing.T) {
	data := blobstoretest.Data(2, 5*blobstoretest.PieceSize)
	l := blobstoretest.List(t, data)
	for _, ops := range []string{"sync", "rename"} {
		bad := &fault{err: syscall.EIO, ops: ops}
		s := openFaulty(t, bad, nil)
		p := openPartial(t, s, l)
		for i := range l.Count() {
			if err := p.WritePiece(i, blobstoretest.Piece(l, data, i)); err != nil {
				t.Fatal(err)
			}
		}

		if err := p.Commit(blobstore.Origin{}); !errors.Is(err, blobstore.ErrNotStored) {
			t.Errorf("Commit with failing %s = %v; want ErrNotStored", ops, err)
		}

		r, err := p.OpenReader()
		if err != nil {
			t.Fatal(err)
		}
		var got bytes.Buffer
		if err := r.WriteRange(t.Context(), &got, 0, r.Size()); err != nil || !bytes.Equal(got.Bytes(), data) {
			t.Errorf("WriteRange after a failed Commit = %d bytes, %v; want the original data", got.Len(), err)
		}
		_ = r.Close()
		p.Close()

		if hasBlob(s, data) || s.Usage().Alarm == "" {
			t.Errorf("after %s failed: blob stored = %v, Alarm = %q; want false and a non-empty alarm",
				ops, hasBlob(s, data), s.Usage().Alarm)
		}
	}
}

// A single read error does not discard a verified blob, which may be the only copy.
func TestVerifiedBlobSurvivesTransientReadError(t *testing.T) {
	data := blobstoretest.Data(3, 3*blobstoretest.PieceSize)
	d := blobstoretest.Digest(data)
	bad := &fault{err: syscall.EIO, ops: "read"}
	bad.disabled.Store(true)
	s := openFaulty(t, bad, nil)
	blobstoretest.Commit(t, s, data)

	bad.disabled.Store(false)
	if _, err := blobstoretest.Read(t, s, d); !errors.Is(err, syscall.EIO) {
		t.Errorf("Read on a failing disk = %v; want EIO", err)
	}

	bad.disabled.Store(true)
	if got, err := blobstoretest.Read(t, s, d); err != nil || blobstoretest.Digest(got) != d {
		t.Errorf("Read after the disk has recovered = %d bytes, %v; want the blob", len(got), err)
	}
}

// Whatever the error is, the second failed read discards the piece, so that it can be repaired.
func TestVerifiedBlobDiscardsUnreadablePiece(t *testing.T) {
	data := blobstoretest.Data(3, 3*blobstoretest.PieceSize)
	d := blobstoretest.Digest(data)

	for _, errno := range []syscall.Errno{syscall.EIO, syscall.EBADMSG, syscall.ENXIO} {
		t.Run(errno.Error(), func(t *testing.T) {
			bad := &fault{err: errno, ops: "read"}
			bad.disabled.Store(true)
			s := openFaulty(t, bad, nil)
			blobstoretest.Commit(t, s, data)

			bad.disabled.Store(false)
			if _, err := blobstoretest.Read(t, s, d); !errors.Is(err, errno) {
				t.Errorf("first Read = %v; want %v", err, errno)
			}

			_, err := blobstoretest.Read(t, s, d)
			if _, ok := errors.AsType[*oci.MismatchError](err); !ok {
				t.Errorf("second Read = %v; want a MismatchError", err)
			}
		})
	}
}

func TestPartialBlobDiscardsUnreadablePiece(t *testing.T) {
	data := blobstoretest.Data(3, 3*blobstoretest.PieceSize)
	l := blobstoretest.List(t, data)
	bad := &fault{err: syscall.EIO, ops: "read", path: ".data"}
	var reported corruptionLog
	s := openFaulty(t, bad, func(c *blobstore.Config) { c.OnCorrupt = reported.record })
	p := openPartial(t, s, l)
	defer p.Close()
	if err := p.WritePiece(1, blobstoretest.Piece(l, data, 1)); err != nil {
		t.Fatal(err)
	}

	buf := make([]byte, blobstoretest.PieceSize)
	if _, err := p.ReadPiece(1, buf); !errors.Is(err, syscall.EIO) || p.Has(1) || len(reported.pieces) != 1 {
		t.Errorf("ReadPiece(1) = %v (piece kept: %v, reports: %v); want EIO, with the piece discarded and reported",
			err, p.Has(1), reported.pieces)
	}

	bad.disabled.Store(true)
	if err := p.WritePiece(1, blobstoretest.Piece(l, data, 1)); err != nil || !p.Has(1) {
		t.Errorf("WritePiece(1) after the disk recovered = %v (piece stored: %v); want the piece stored without error",
			err, p.Has(1))
	}
}

// This test simulates a crash at every possible point by failing all disk operations after the first n. The reopened
// store must contain every acknowledged blob and must never return corrupt data (P9).
func TestCrashRecoveryAfterEachDiskOperation(t *testing.T) {
	corrupt := blobstoretest.Data(1, 2*blobstoretest.PieceSize)
	layer := blobstoretest.Data(2, 3*blobstoretest.PieceSize)
	manifest := []byte("{}")

	base := t.TempDir()
	s := openDir(t, base, nil)
	blobstoretest.Commit(t, s, corrupt)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	flipBit(t, blobFile(base, blobstoretest.Digest(corrupt)), 10)

	for n := int64(0); ; n++ {
		dir := t.TempDir()
		if err := os.CopyFS(dir, os.DirFS(base)); err != nil {
			t.Fatal(err)
		}

		bad := &fault{err: syscall.EIO, ops: "open create write truncate sync rename"}
		bad.skip.Store(n)
		acknowledged := runUntilCrash(t, dir, bad, corrupt, layer, manifest)

		s := openDir(t, dir, nil)
		for d, data := range acknowledged {
			got, err := blobstoretest.Read(t, s, d)
			if err != nil || !bytes.Equal(got, data) || !s.HasRepoLink(nginx, d) {
				t.Errorf("crash after %d operations: Read(%s) = %d bytes, %v; want intact data and a repository link",
					n, d, len(got), err)
			}
		}

		s.Each(func(d oci.Digest, _ int64) bool {
			if got, err := blobstoretest.Read(t, s, d); err == nil && blobstoretest.Digest(got) != d {
				t.Errorf("crash after %d operations: Read(%s) returned corrupt data without an error", n, d)
			}
			return true
		})

		if err := pull(t, s, layer); err != nil && !errors.Is(err, blobstore.ErrAlreadyCommitted) {
			t.Errorf("crash after %d operations: storing the layer again returned %v; want nil or ErrAlreadyCommitted",
				n, err)
		}
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}

		if bad.hits.Load() == 0 {
			t.Logf("simulated a crash at each of %d disk operations", n)
			return
		}
	}
}

// runUntilCrash opens a store on a faulty disk, reads a corrupt blob, pulls a layer and stores a manifest. It returns
// the blobs whose writes the store acknowledged.
func runUntilCrash(t *testing.T, dir string, bad *fault, corrupt, layer, manifest []byte) map[oci.Digest][]byte {
	t.Helper()
	acknowledged := make(map[oci.Digest][]byte)
	s, err := blobstore.OpenFaulty(blobstore.Default(dir), testLogger(t), bad.check)
	if err != nil {
		return acknowledged
	}
	defer func() { _ = s.Close() }()

	if got, err := blobstoretest.Read(t, s, blobstoretest.Digest(corrupt)); err == nil {
		t.Errorf("Read of corrupt blob = %d bytes, nil; want an error", len(got))
	}

	if pull(t, s, layer) == nil && hasBlob(s, layer) {
		if s.AddRepoLink(nginx, blobstoretest.Digest(layer)) == nil && s.Usage().Alarm == "" {
			acknowledged[blobstoretest.Digest(layer)] = layer
		}
	}

	err = s.PutManifest(blobstoretest.Digest(manifest), manifest, blobstore.Origin{Repository: nginx, MediaType: "x"})
	if err == nil {
		acknowledged[blobstoretest.Digest(manifest)] = manifest
	}
	return acknowledged
}
