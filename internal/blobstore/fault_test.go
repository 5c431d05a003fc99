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

// A fault makes chosen disk operations fail and counts them.
type fault struct {
	err  error
	ops  string // the operations that fail
	only string // in names that contain this
	skip atomic.Int64
	off  atomic.Bool
	hits atomic.Int64
}

func (f *fault) check(op, name string) error {
	if f.off.Load() || !strings.Contains(f.ops, op) || !strings.Contains(name, f.only) || f.skip.Add(-1) >= 0 {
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
	s, err := blobstore.OpenFaulty(cfg, quiet(t), f.check)
	if err != nil {
		t.Fatalf("OpenFaulty: %v", err)
	}
	t.Cleanup(func() {
		f.off.Store(true)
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

func TestAFailingDiskRefusesABlobUntilItIsRepaired(t *testing.T) {
	data := blobstoretest.Data(1, 12*blobstoretest.PieceSize)
	for name, f := range map[string]struct {
		err  error
		ops  string
		skip int64
	}{
		"FullFromTheStart":   {syscall.ENOSPC, "write", 0},
		"FullAfterThreeIOs":  {syscall.ENOSPC, "write", 3},
		"FullAfterTenIOs":    {syscall.ENOSPC, "write truncate", 10},
		"ReadOnly":           {syscall.EROFS, "create write truncate rename", 0},
		"ErrorsAfterTwoIOs":  {syscall.EIO, "create write truncate sync rename", 2},
		"NoSparseFiles":      {syscall.EFBIG, "truncate", 0},
		"SyncFails":          {syscall.EIO, "sync", 0},
		"RenameAndSyncFail":  {syscall.EIO, "sync rename", 0},
		"TooManyOpenFiles":   {syscall.EMFILE, "create", 0},
		"QuotaReachedLater":  {syscall.EDQUOT, "write", 7},
		"EverythingButReads": {syscall.EIO, "open create write truncate sync rename", 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			bad := &fault{err: f.err, ops: f.ops, only: "partial"}
			bad.skip.Store(f.skip)
			s := openFaulty(t, bad, nil)
			if err := pull(t, s, data); !errors.Is(err, blobstore.ErrNotStored) || !errors.Is(err, f.err) {
				t.Errorf("pull = %v; want ErrNotStored because of %v", err, f.err)
			}
			if alarm := s.Usage().Alarm; has(s, data) || alarm == "" {
				t.Errorf("kept %v, alarm %q; want it not kept, and an alarm", has(s, data), alarm)
			}
			bad.off.Store(true)
			if err := pull(t, s, data); err != nil || s.Unwritable() {
				t.Errorf("after the repair: pull = %v, Unwritable = %v; want nil, false", err, s.Unwritable())
			}
		})
	}
}

func TestAFullDiskShowsAnAlarmAndIsUsedAgainOnceItIsNot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bad := &fault{err: syscall.ENOSPC, ops: "write", only: "partial"}
		s := openFaulty(t, bad, func(c *blobstore.Config) { c.ScrubRate = 0 })
		data := blobstoretest.Data(1, 10*blobstoretest.PieceSize)
		l := blobstoretest.List(t, data)
		p := openPartial(t, s, l)
		if err := p.WritePiece(0, blobstoretest.Piece(l, data, 0)); !errors.Is(err, blobstore.ErrNotStored) ||
			!s.Unwritable() {
			t.Fatalf("on a full disk: WritePiece = %v, Unwritable = %v; want ErrNotStored, true", err, s.Unwritable())
		}
		if u := s.Usage(); !strings.Contains(u.Alarm, "no space left") {
			t.Errorf("Usage = %+v; want an alarm that says that no space is left", u)
		}
		if err := s.Put(t.Context(), blobstoretest.Digest([]byte("x")), []byte("x"),
			blobstore.Origin{}); !errors.Is(err, blobstore.ErrNotStored) {
			t.Errorf("Put on a full disk = %v; want ErrNotStored", err)
		}
		raw := []byte(`{}`)
		if err := s.PutManifest(blobstoretest.Digest(raw), raw,
			blobstore.Origin{Repository: nginx, MediaType: "application/json"}); !errors.Is(err,
			blobstore.ErrNotStored) {
			t.Errorf("PutManifest on a full disk = %v; want ErrNotStored", err)
		}
		if _, got, err := s.Manifest(blobstoretest.Digest(raw)); err != nil || !bytes.Equal(got, raw) {
			t.Errorf("Manifest that is in memory alone = %q, %v; want it", got, err)
		}
		p.Drop()
		p.Close()
		bad.off.Store(true)
		stop := running(t, s)
		time.Sleep(11 * time.Second) // the store tries the disk every ten seconds
		stop()
		if alarm := s.Usage().Alarm; alarm != "" || s.Unwritable() {
			t.Errorf("once the disk works: alarm %q, Unwritable = %v; want none, false", alarm, s.Unwritable())
		}
		blobstoretest.Commit(t, s, data)
	})
}

func TestAFailedSyncAtCommitHarmsNoReader(t *testing.T) {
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
			t.Errorf("reader after a failed Commit: %d bytes, %v; want all", got.Len(), err)
		}
		_ = r.Close()
		p.Close()
		if has(s, data) || s.Usage().Alarm == "" {
			t.Errorf("failing %s: kept %v, alarm %q; want it not kept, and an alarm",
				ops, has(s, data), s.Usage().Alarm)
		}
	}
}

func TestAnUnreadablePieceIsRemoved(t *testing.T) {
	data := blobstoretest.Data(3, 3*blobstoretest.PieceSize)
	l := blobstoretest.List(t, data)
	bad := &fault{err: syscall.EIO, ops: "read", only: ".data"}
	var reported corruptions
	s := openFaulty(t, bad, func(c *blobstore.Config) { c.OnCorrupt = reported.on })
	p := openPartial(t, s, l)
	defer p.Close()
	if err := p.WritePiece(1, blobstoretest.Piece(l, data, 1)); err != nil {
		t.Fatal(err)
	}
	buf := make([]byte, blobstoretest.PieceSize)
	if _, err := p.ReadPiece(1, buf); !errors.Is(err, syscall.EIO) || p.Has(1) || len(reported.pieces) != 1 {
		t.Errorf("ReadPiece = %v, has %v, reported %v; want the error, the piece gone, and word of it",
			err, p.Has(1), reported.pieces)
	}
	bad.off.Store(true)
	if err := p.WritePiece(1, blobstoretest.Piece(l, data, 1)); err != nil || !p.Has(1) {
		t.Errorf("WritePiece again = %v, has %v; want it back", err, p.Has(1))
	}
}

// The disk fails for good after n operations, for every n, as if the process was killed there. A store on the same
// files then has every blob that was acknowledged before, and no wrong one (P9).
func TestAStopAfterAnyDiskOperationLeavesAStoreThatOpens(t *testing.T) {
	old := blobstoretest.Data(1, 2*blobstoretest.PieceSize)
	arriving := blobstoretest.Data(2,
		3*blobstoretest.PieceSize)
	small := []byte("{}")
	base := t.TempDir()
	s := openDir(t, base, nil)
	blobstoretest.Commit(t, s, old)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	flipBit(t, blobFile(base, blobstoretest.Digest(old)), 10)
	for n := int64(0); ; n++ {
		dir := t.TempDir()
		if err := os.CopyFS(dir, os.DirFS(base)); err != nil {
			t.Fatal(err)
		}
		bad := &fault{err: syscall.EIO, ops: "open create write truncate sync rename"}
		bad.skip.Store(n)
		acknowledged := useUntilStop(t, dir, bad, old, arriving, small)
		s := openDir(t, dir, nil)
		for d, data := range acknowledged {
			if got, err := blobstoretest.Read(t, s, d); err != nil ||
				!bytes.Equal(got, data) || !s.HasRepoLink(nginx, d) {
				t.Errorf("stop after %d operations: acknowledged blob %s: %d bytes, %v; want it whole and linked",
					n, d, len(got), err)
			}
		}
		s.Each(func(d oci.Digest, _ int64) bool {
			if got, err := blobstoretest.Read(t, s, d); err == nil && blobstoretest.Digest(got) != d {
				t.Errorf("stop after %d operations: blob %s is wrong", n, d)
			}
			return true
		})
		if err := pull(t, s, arriving); err != nil && !errors.Is(err, blobstore.ErrAlreadyCommitted) {
			t.Errorf("stop after %d operations: pull afterwards = %v; want nil", n, err)
		}
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		if bad.hits.Load() == 0 {
			t.Logf("stopped after each of %d operations", n)
			return
		}
	}
}

// useUntilStop reads a corrupt blob, commits, links and puts on a disk that fails somewhere. It returns the blobs that
// were acknowledged.
func useUntilStop(t *testing.T, dir string, bad *fault, old, arriving, small []byte) map[oci.Digest][]byte {
	t.Helper()
	acknowledged := make(map[oci.Digest][]byte)
	s, err := blobstore.OpenFaulty(blobstore.Default(dir), quiet(t), bad.check)
	if err != nil {
		return acknowledged
	}
	defer func() { _ = s.Close() }()
	if got, err := blobstoretest.Read(t, s, blobstoretest.Digest(old)); err == nil {
		t.Errorf("read of a corrupt blob = %d bytes, nil; want an error", len(got))
	}
	if pull(t, s, arriving) == nil && has(s, arriving) {
		if s.AddRepoLink(nginx, blobstoretest.Digest(arriving)) == nil && s.Usage().Alarm == "" {
			acknowledged[blobstoretest.Digest(arriving)] = arriving
		}
	}
	if err := s.PutManifest(blobstoretest.Digest(small), small,
		blobstore.Origin{Repository: nginx, MediaType: "x"}); err == nil {
		acknowledged[blobstoretest.Digest(small)] = small
	}
	return acknowledged
}
