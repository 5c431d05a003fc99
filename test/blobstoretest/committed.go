package blobstoretest

import (
	"bytes"
	"errors"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

// Commit writes all pieces of data to s and commits the blob. It fails the test on any error.
func Commit(t testing.TB, s *blobstore.Store, data []byte) {
	t.Helper()
	l := List(t, data)
	p, err := s.OpenPartial(l)
	if err != nil {
		t.Fatalf("OpenPartial: %v", err)
	}
	defer p.Close()

	for i := range l.Count() {
		if err := p.WritePiece(i, Piece(l, data, i)); err != nil {
			t.Fatalf("WritePiece(%d): %v", i, err)
		}
	}

	if err := p.Commit(blobstore.Origin{Repository: repo}); err != nil {
		t.Fatalf("Commit: %v", err)
	}
}

// Read returns the content of the committed blob d, or oci.ErrNotFound if s does not have it. After a read error, it
// also returns the bytes read so far.
func Read(t testing.TB, s *blobstore.Store, d oci.Digest) ([]byte, error) {
	t.Helper()
	b, err := s.Open(d)
	if err != nil {
		return nil, err
	}
	defer func() { _ = b.Close() }()

	r, err := b.NewReader()
	if err != nil {
		return nil, err
	}
	defer func() { _ = r.Close() }()

	var got bytes.Buffer
	err = r.WriteRange(t.Context(), &got, 0, b.Size())
	return got.Bytes(), err
}

func testCommit(t *testing.T, s *blobstore.Store) {
	data := Data(20, 5*PieceSize+1)
	d := Digest(data)
	Commit(t, s, data)

	got, err := Read(t, s, d)
	if err != nil || !bytes.Equal(got, data) {
		t.Errorf("Read after Commit = %d bytes, %v; want the full content", len(got), err)
	}

	info, err := s.Stat(d)
	if err != nil || info.Size != int64(len(data)) || info.Origin != repo || !info.Checked {
		t.Errorf("Stat = %+v, %v; want Size %d, Origin %v and Checked true", info, err, len(data), repo)
	}

	if _, err := s.OpenPartial(List(t, data)); !errors.Is(err, blobstore.ErrAlreadyCommitted) {
		t.Errorf("OpenPartial of a committed blob = %v; want ErrAlreadyCommitted", err)
	}

	b, err := s.Open(d)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = b.Close() }()
	l := b.List()
	if l == nil || l.Known() != l.Count() || l.PieceSize() != PieceSize {
		t.Fatalf("List() = %v; want a complete piece list with the original piece size", l)
	}

	buf := make([]byte, PieceSize)
	for i := range l.Count() {
		n, err := b.ReadPiece(t.Context(), i, buf)
		if err != nil || !bytes.Equal(buf[:n], Piece(l, data, i)) {
			t.Errorf("ReadPiece(%d) = %d, %v; want the piece's content", i, n, err)
		}
	}
	if _, err := b.ReadPiece(t.Context(), l.Count(), buf); err == nil {
		t.Error("ReadPiece past the end = nil; want an error")
	}

	seen := 0
	s.Each(func(got oci.Digest, size int64) bool {
		if got != d || size != int64(len(data)) {
			t.Errorf("Each visited %v with size %d; want %v with size %d", got, size, d, len(data))
		}
		seen++
		return true
	})
	if u := s.Usage(); seen != 1 || u.Blobs != 1 || u.Bytes != int64(len(data)) || u.Partials != 0 || u.Alarm != "" {
		t.Errorf("Each visited %d blobs, Usage() = %+v; want 1 committed blob, no partial blobs and no alarm", seen, u)
	}

	if err := s.Delete(d); err != nil {
		t.Fatal(err)
	}
	if _, err := s.Open(d); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Open after Delete = %v; want oci.ErrNotFound", err)
	}
}

func testCommitIncomplete(t *testing.T, s *blobstore.Store) {
	data := Data(21, 3*PieceSize)
	p := open(t, s, data)
	for _, i := range []int{0, 2} {
		if err := p.WritePiece(i, Piece(p.List(), data, i)); err != nil {
			t.Fatal(err)
		}
	}

	if err := p.Commit(blobstore.Origin{}); !errors.Is(err, blobstore.ErrIncomplete) {
		t.Errorf("Commit = %v; want ErrIncomplete", err)
	}
	if _, err := s.Stat(Digest(data)); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Stat = %v; want oci.ErrNotFound", err)
	}
}

func testReaderSurvivesDelete(t *testing.T, s *blobstore.Store) {
	data := Data(22, 6*PieceSize)
	l := List(t, data)
	p, err := s.OpenPartial(l)
	if err != nil {
		t.Fatal(err)
	}

	r, err := p.OpenReader()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = r.Close() }()

	for i := range l.Count() {
		if err := p.WritePiece(i, Piece(l, data, i)); err != nil {
			t.Fatal(err)
		}
	}

	var got bytes.Buffer
	if err := r.WriteRange(t.Context(), &got, 0, PieceSize); err != nil {
		t.Fatal(err)
	}

	for range 2 {
		if err := p.Commit(blobstore.Origin{}); err != nil {
			t.Fatal(err)
		}
	}
	p.Close()
	if err := s.Delete(l.Digest()); err != nil {
		t.Fatal(err)
	}

	if err := r.WriteRange(t.Context(), &got, PieceSize, 5*PieceSize); err != nil || !bytes.Equal(got.Bytes(), data) {
		t.Errorf("reader opened before Commit and Delete returned %d bytes, %v; want the full content", got.Len(), err)
	}
}

func testPiecesSurviveClose(t *testing.T, s *blobstore.Store) {
	data := Data(23, 4*PieceSize)
	l := List(t, data)
	p, err := s.OpenPartial(l)
	if err != nil {
		t.Fatal(err)
	}
	if err := p.WritePiece(2, Piece(l, data, 2)); err != nil {
		t.Fatal(err)
	}
	p.Close()

	p, err = s.FindPartial(l.Digest())
	if err != nil {
		t.Fatalf("FindPartial after Close = %v; want the partial blob", err)
	}
	if !p.Has(2) || p.Bitmap().Count() != 1 || p.List().ID() != l.ID() {
		t.Errorf("reopened partial blob: Has(2) = %v, piece count = %d; want true, 1 and the original list ID",
			p.Has(2), p.Bitmap().Count())
	}

	p.Drop()
	p.Close()
	if _, err := s.FindPartial(l.Digest()); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("FindPartial after Drop = %v; want oci.ErrNotFound", err)
	}
}

func testPut(t *testing.T, s *blobstore.Store) {
	raw := []byte(`{"schemaVersion":2}`)
	d := Digest(raw)

	err := s.PutManifest(d, append([]byte("x"), raw...),
		blobstore.Origin{Repository: repo, MediaType: oci.MediaTypeOCIManifest})
	if err == nil {
		t.Error("PutManifest(corrupt data) = nil; want a MismatchError")
	} else if _, ok := errors.AsType[*oci.MismatchError](err); !ok {
		t.Errorf("PutManifest(corrupt data) = %v; want a MismatchError", err)
	}

	err = s.PutManifest(d, raw, blobstore.Origin{Repository: repo, MediaType: oci.MediaTypeOCIManifest})
	if err != nil {
		t.Fatal(err)
	}

	mediaType, got, err := s.Manifest(d)
	if err != nil || mediaType != oci.MediaTypeOCIManifest || !bytes.Equal(got, raw) {
		t.Errorf("Manifest = %s, %q, %v; want %s, %q, nil", mediaType, got, err, oci.MediaTypeOCIManifest, raw)
	}
	if !s.HasRepoLink(repo, d) {
		t.Error("HasRepoLink after PutManifest = false; want true")
	}

	if _, _, err := s.Manifest(Digest([]byte("none"))); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Manifest(unknown digest) = %v; want oci.ErrNotFound", err)
	}

	if err := s.Put(t.Context(), Digest(nil), nil, blobstore.Origin{}); err != nil {
		t.Errorf("Put(empty blob) = %v; want nil", err)
	}
	if got, err := Read(t, s, Digest(nil)); err != nil || len(got) != 0 {
		t.Errorf("Read(empty blob) = %d bytes, %v; want 0 bytes, nil", len(got), err)
	}
}

func testRepoLinks(t *testing.T, s *blobstore.Store) {
	data := Data(24, 2*PieceSize)
	d := Digest(data)
	other := oci.Repository{Upstream: "ghcr.io", Path: "org/app"}

	if err := s.AddRepoLink(repo, d); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("AddRepoLink(unknown blob) = %v; want oci.ErrNotFound", err)
	}

	p := open(t, s, data)
	if err := s.AddRepoLink(other, d); err != nil || !s.HasRepoLink(other, d) {
		t.Errorf("AddRepoLink(partial blob) = %v, HasRepoLink = %v; want nil, true", err, s.HasRepoLink(other, d))
	}

	for i := range 2 {
		if err := p.WritePiece(i, Piece(p.List(), data, i)); err != nil {
			t.Fatal(err)
		}
	}
	if err := p.Commit(blobstore.Origin{Repository: repo}); err != nil {
		t.Fatal(err)
	}
	if !s.HasRepoLink(repo, d) || !s.HasRepoLink(other, d) || len(s.RepoLinks(d)) != 2 {
		t.Errorf("RepoLinks after Commit = %v; want both repositories", s.RepoLinks(d))
	}

	if err := s.RemoveRepoLink(repo, d); err != nil || s.HasRepoLink(repo, d) || !s.HasRepoLink(other, d) {
		t.Errorf("RemoveRepoLink = %v, RepoLinks = %v; want nil, [%v]", err, s.RepoLinks(d), other)
	}
}
