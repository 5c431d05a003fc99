package blobstore_test

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// openRecreating returns a store that contains data and simulates a race. The first attempt to open the blob's file
// fails with ENOENT, because the blob is deleted and stored again during the call.
func openRecreating(t *testing.T, data []byte) *blobstore.Store {
	t.Helper()
	d := blobstoretest.Digest(data)
	var s *blobstore.Store
	var armed atomic.Bool
	recreate := func(op, name string) error {
		if op != "open" || !strings.HasSuffix(name, d.Hex()) || !armed.CompareAndSwap(true, false) {
			return nil
		}
		err := errors.Join(s.Delete(d), s.Put(t.Context(), d, data, blobstore.Origin{Repository: nginx}))
		if err != nil {
			t.Errorf("recreating the blob: %v", err)
		}
		return syscall.ENOENT
	}

	cfg := blobstore.Default(t.TempDir())
	cfg.ManifestCache = 1 // force manifests to be read from disk
	s, err := blobstore.OpenFaulty(cfg, testLogger(t), recreate)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })

	if err := s.PutManifest(d, data, blobstore.Origin{Repository: nginx, MediaType: "application/json"}); err != nil {
		t.Fatal(err)
	}

	armed.Store(true)
	t.Cleanup(func() {
		if armed.Load() {
			t.Error("the blob file was never opened, so the race was not simulated")
		}
	})
	return s
}

func TestOpenFindsBlobRecreatedDuringLookup(t *testing.T) {
	data := blobstoretest.Data(1, 1000)
	s := openRecreating(t, data)
	if got, err := blobstoretest.Read(t, s, blobstoretest.Digest(data)); err != nil || !bytes.Equal(got, data) {
		t.Errorf("Read = %d bytes, %v; want the recreated blob", len(got), err)
	}
}

func TestManifestFoundIfRecreatedDuringLookup(t *testing.T) {
	raw := []byte(`{"schemaVersion":2}`)
	s := openRecreating(t, raw)
	if _, got, err := s.Manifest(blobstoretest.Digest(raw)); err != nil || !bytes.Equal(got, raw) {
		t.Errorf("Manifest = %q, %v; want the recreated manifest", got, err)
	}
}

// A blob that is deleted and stored again after being selected for eviction is not evicted.
func TestEvictSkipsRecreatedBlob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		old := blobstoretest.Data(0, mebi)
		d := blobstoretest.Digest(old)
		var s *blobstore.Store
		s = openStore(t, func(c *blobstore.Config) {
			c.MaxBytes = 10 * mebi
			c.ScrubRate = 0
			c.MayEvict = func(ctx context.Context, candidates []oci.Digest) []oci.Digest {
				if err := errors.Join(s.Delete(d), s.Put(ctx, d, old, blobstore.Origin{})); err != nil {
					t.Errorf("recreating the blob: %v", err)
				}
				return candidates
			}
		})

		for k := range uint64(10) {
			blobstoretest.Commit(t, s, blobstoretest.Data(k, mebi))
			time.Sleep(2 * time.Minute)
		}

		stop := runStore(t, s)
		time.Sleep(30 * time.Second)
		stop()
		if !hasBlob(s, old) || s.Stats().Evicted == 0 {
			t.Errorf("recreated blob kept = %v after %d evictions; want it kept and another blob evicted",
				hasBlob(s, old), s.Stats().Evicted)
		}
	})
}

// Looking up an expired record deletes it. The deletion must not remove a value that is written concurrently.
func TestRecordExpiryKeepsNewerValue(t *testing.T) {
	s := openStore(t, nil)
	for k := range 3000 {
		if err := s.PutRecord("tag", "x", []byte("old"), time.Now().Add(-time.Second)); err != nil {
			t.Fatal(err)
		}

		var wg sync.WaitGroup
		wg.Go(func() { _, _, _ = s.Record("tag", "x") })
		if err := s.PutRecord("tag", "x", []byte("new"), time.Time{}); err != nil {
			t.Fatal(err)
		}
		wg.Wait()

		if got, _, err := s.Record("tag", "x"); err != nil || string(got) != "new" {
			t.Fatalf("round %d: Record = %q, %v; want the new record", k, got, err)
		}
	}
}

func TestBlobPushedDuringPullStaysHosted(t *testing.T) {
	s := openStore(t, nil)
	data := blobstoretest.Data(1, 2*blobstoretest.PieceSize)
	d := blobstoretest.Digest(data)
	p, err := s.OpenPartial(blobstoretest.List(t, data))
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()

	u := startUpload(t, s)
	appendAll(t, u, data)
	if err := u.Commit(t.Context(), d, pushed); err != nil {
		t.Fatal(err)
	}

	for i := range p.List().Count() {
		if err := p.WritePiece(i, blobstoretest.Piece(p.List(), data, i)); err != nil {
			t.Fatal(err)
		}
	}
	if err := p.Commit(blobstore.Origin{Repository: nginx}); err != nil {
		t.Fatal(err)
	}

	if info, err := s.Stat(d); err != nil || !info.Hosted || !s.HasRepoLink(team, d) || !s.HasRepoLink(nginx, d) {
		t.Errorf("Stat = %+v, %v, RepoLinks = %v; want a hosted blob linked to both repositories",
			info, err, s.RepoLinks(d))
	}
}
