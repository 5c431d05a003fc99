package blobstore_test

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/blobstoretest"
	"github.com/pullonce/pullonce/internal/oci"
)

// halfFetched opens a partial blob of two pieces, and stores the first one.
func halfFetched(t *testing.T, s *blobstore.Store) (p *blobstore.Partial, data []byte) {
	t.Helper()
	data = blobstoretest.Data(1, 2*blobstoretest.PieceSize)
	p, err := s.OpenPartial(blobstoretest.List(t, data))
	if err == nil {
		err = p.WritePiece(0, blobstoretest.Piece(p.List(), data, 0))
	}
	if err != nil {
		t.Fatal(err)
	}
	return p, data
}

func mustDiscard(t *testing.T, s *blobstore.Store) {
	t.Helper()
	if err := s.DiscardPartials(); err != nil {
		t.Fatalf("DiscardPartials() = %v; want nil", err)
	}
}

func TestNothingIsLeftOfADiscardedPartialBlob(t *testing.T) {
	for name, story := range map[string]func(*testing.T, *blobstore.Store, *blobstore.Partial){
		"closed before": func(t *testing.T, s *blobstore.Store, p *blobstore.Partial) { p.Close(); mustDiscard(t, s) },
		"closed later":  func(t *testing.T, s *blobstore.Store, p *blobstore.Partial) { mustDiscard(t, s); p.Close() },
		"fails later": func(t *testing.T, s *blobstore.Store, p *blobstore.Partial) {
			mustDiscard(t, s)
			p.Fail(errors.New("no source"))
			p.Close()
		},
		"the node stops": func(t *testing.T, s *blobstore.Store, p *blobstore.Partial) {
			t.Cleanup(p.Close)
			mustDiscard(t, s)
		},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			s := openDir(t, dir, nil)
			p, _ := halfFetched(t, s)
			p.Close() // writes the state file
			p, _ = halfFetched(t, s)
			story(t, s, p)
			if kept := s.PartialDigests(); len(kept) > 0 {
				t.Errorf("PartialDigests() = %v; want none", kept)
			}
			if err := s.Close(); err != nil {
				t.Fatal(err)
			}
			openDir(t, dir, nil)
			if files, err := os.ReadDir(filepath.Join(dir, "partial")); err != nil || len(files) > 0 {
				t.Errorf("files after a restart = %v, %v; want none", files, err)
			}
		})
	}
}

func TestDiscardingPartialBlobsDisturbsNoRunningFetch(t *testing.T) {
	s := openStore(t, nil)
	p, data := halfFetched(t, s)
	defer p.Close()
	mustDiscard(t, s)
	if err := errors.Join(p.WritePiece(1, blobstoretest.Piece(p.List(), data, 1)), p.Commit(blobstore.Origin{})); err != nil {
		t.Fatalf("the rest of the fetch = %v; want nil", err)
	}
	if got, err := blobstoretest.Read(t, s, p.List().Digest()); err != nil || !bytes.Equal(got, data) {
		t.Errorf("read = %d bytes, %v; want the blob", len(got), err)
	}
}

func TestADamagedReplicaIsNotDiscarded(t *testing.T) {
	data := blobstoretest.Data(1, 3*blobstoretest.PieceSize)
	d := blobstoretest.Digest(data)
	s, _ := stored(t, data, func(dir string) { flipBit(t, blobFile(dir, d), 1) }, nil)
	if err := s.SetHosted(d, true); err != nil {
		t.Fatal(err)
	}
	if _, err := blobstoretest.Read(t, s, d); err == nil {
		t.Fatal("read of the damaged replica = nil; want an error")
	}
	mustDiscard(t, s)
	if !s.HasPartial(d) {
		t.Error("HasPartial = false; want the good pieces kept")
	}
}

// A member offers a blob that is evicted at that moment. The mark would keep the member's piece list after its revocation.
func TestAPartialBlobCannotBeMarkedAsHosted(t *testing.T) {
	s := openStore(t, nil)
	p, _ := halfFetched(t, s)
	p.Close()
	d := p.List().Digest()
	if err := s.SetHosted(d, true); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("SetHosted() = %v; want ErrNotFound", err)
	}
	if mustDiscard(t, s); s.HasPartial(d) {
		t.Error("HasPartial = true; want the partial blob discarded")
	}
}
