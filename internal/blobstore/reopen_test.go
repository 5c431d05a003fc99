package blobstore_test

import (
	"bytes"
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

var nginx = oci.Repository{Upstream: "docker.io", Path: "library/nginx"}

func TestOpenRejectsLockedDirectory(t *testing.T) {
	dir := t.TempDir()
	openDir(t, dir, nil)
	_, err := blobstore.Open(blobstore.Default(dir), testLogger(t))
	if locked, ok := errors.AsType[*blobstore.LockedError](err); !ok || locked.PID != os.Getpid() {
		t.Errorf("second Open = %v; want a LockedError with PID %d", err, os.Getpid())
	}
}

func TestOpenSucceedsAfterClose(t *testing.T) {
	dir := t.TempDir()
	for range 2 {
		s := openDir(t, dir, nil)
		for range 2 {
			if err := s.Close(); err != nil {
				t.Errorf("Close() = %v; want nil", err)
			}
		}
	}
}

// truncateIndex returns a function that truncates the index file to the given percentage of its size.
func TestOpenRestoresCacheSize(t *testing.T) {
	dir := t.TempDir()
	s := openDir(t, dir, nil)
	for i, origin := range []blobstore.Origin{{Repository: nginx}, {Repository: nginx}, pushed} {
		data := blobstoretest.Data(uint64(i), 1000<<i)
		if err := s.Put(t.Context(), blobstoretest.Digest(data), data, origin); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}

	if u := openDir(t, dir, nil).Usage(); u.Blobs != 3 || u.Bytes != 7000 || u.HostedBytes != 4000 {
		t.Errorf("Usage after a restart = %+v; want 3 blobs with 7000 bytes, of which 4000 are hosted", u)
	}
}

func truncateIndex(percent int64) func(*testing.T, string) {
	return func(t *testing.T, index string) {
		info, err := os.Stat(index)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.Truncate(index, info.Size()*percent/100); err != nil {
			t.Fatal(err)
		}
	}
}

func removeIndex(t *testing.T, index string) {
	t.Helper()
	if err := os.Remove(index); err != nil {
		t.Fatal(err)
	}
}

// overwriteIndex replaces the contents of the index file with random data.
func overwriteIndex(t *testing.T, index string) {
	t.Helper()
	if err := os.WriteFile(index, blobstoretest.Data(9, 100_000), 0o600); err != nil {
		t.Fatal(err)
	}
}

// corruptIndexPages overwrites the start of every page except the two metadata pages with random data.
func corruptIndexPages(t *testing.T, index string) {
	t.Helper()
	f, err := os.OpenFile(index, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = f.Close() }()
	info, err := f.Stat()
	if err != nil {
		t.Fatal(err)
	}

	junk := make([]byte, 512)
	for at := int64(2 * os.Getpagesize()); at < info.Size(); at += int64(os.Getpagesize()) {
		_, _ = rand.Read(junk)
		if _, err := f.WriteAt(junk, at); err != nil {
			t.Fatal(err)
		}
	}
}

func replaceIndexWithDir(t *testing.T, index string) {
	t.Helper()
	if err := errors.Join(os.Remove(index), os.Mkdir(index, 0o755)); err != nil {
		t.Fatal(err)
	}
}

// Open rebuilds a missing or corrupt index from the blob and metadata files (P9).
func TestIndexRecoversFromDamageOnOpen(t *testing.T) {
	for name, damage := range map[string]func(*testing.T, string){
		"intact":                  func(*testing.T, string) {},
		"deleted":                 removeIndex,
		"empty file":              truncateIndex(0),
		"truncated to 10 percent": truncateIndex(10),
		"truncated to 50 percent": truncateIndex(50),
		"truncated to 92 percent": truncateIndex(92),
		"random data":             overwriteIndex,
		"corrupt pages":           corruptIndexPages,
		"replaced by directory":   replaceIndexWithDir,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			s := openDir(t, dir, nil)
			var all [][]byte
			for k := range 30 {
				all = append(all, blobstoretest.Data(uint64(k), 1000*k+1))
				blobstoretest.Commit(t, s, all[k])
			}

			raw := []byte(`{"mediaType":"x"}`)
			err := s.PutManifest(blobstoretest.Digest(raw), raw,
				blobstore.Origin{Repository: nginx, MediaType: oci.MediaTypeOCIManifest})
			if err != nil {
				t.Fatal(err)
			}
			if err := s.Close(); err != nil {
				t.Fatal(err)
			}

			damage(t, filepath.Join(dir, "index.db"))
			s = openDir(t, dir, nil)
			if u := s.Usage(); u.Blobs != 31 || u.Alarm != "" {
				t.Errorf("Usage = %+v; want 31 blobs and no alarm", u)
			}

			for k, data := range all {
				got, err := blobstoretest.Read(t, s, blobstoretest.Digest(data))
				if err != nil || !bytes.Equal(got, data) || !s.HasRepoLink(nginx, blobstoretest.Digest(data)) {
					t.Errorf("Read of blob %d = %d bytes, %v; want intact data and a repository link", k, len(got), err)
				}
			}

			mediaType, got, err := s.Manifest(blobstoretest.Digest(raw))
			if err != nil || mediaType != oci.MediaTypeOCIManifest || !bytes.Equal(got, raw) {
				t.Errorf("Manifest = %s, %q, %v; want the original media type and content", mediaType, got, err)
			}
		})
	}
}

func TestOpenPrefersFilesOverStaleIndex(t *testing.T) {
	dir := t.TempDir()
	index := filepath.Join(dir, "index.db")
	s := openDir(t, dir, nil)
	kept := []byte("kept")
	gone := []byte("gone")
	late := []byte("late")

	blobstoretest.Commit(t, s, kept)
	blobstoretest.Commit(t, s, gone)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}

	old, err := os.ReadFile(index)
	if err != nil {
		t.Fatal(err)
	}

	s = openDir(t, dir, nil)
	other := oci.Repository{Upstream: "ghcr.io", Path: "org/app"}
	blobstoretest.Commit(t, s, late)
	err = errors.Join(s.AddRepoLink(other, blobstoretest.Digest(kept)), s.Delete(blobstoretest.Digest(gone)), s.Close())
	if err != nil {
		t.Fatal(err)
	}

	if err := os.WriteFile(index, old, 0o600); err != nil {
		t.Fatal(err)
	}
	s = openDir(t, dir, nil)

	if !s.HasRepoLink(other, blobstoretest.Digest(kept)) {
		t.Error("HasRepoLink = false for a link that is only in the metadata file; want true")
	}
	if _, err := s.Open(blobstoretest.Digest(gone)); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Open of a deleted blob that is still in the index = %v; want oci.ErrNotFound", err)
	}
	if got, err := blobstoretest.Read(t, s, blobstoretest.Digest(late)); err != nil || !bytes.Equal(got, late) {
		t.Errorf("Read of a blob missing from the index = %q, %v; want the original data", got, err)
	}
}

func TestOpenDeletesLeftoverFiles(t *testing.T) {
	data := blobstoretest.Data(1, 2*blobstoretest.PieceSize)
	d := blobstoretest.Digest(data)
	orphan := blobstoretest.Digest([]byte("orphan"))
	junk := func(dir string) []string {
		return []string{
			filepath.Join(dir, "partial", "put-1-1.tmp"),
			filepath.Join(dir, "partial", "whatever"),
			filepath.Join(dir, "partial", "sha256-"+orphan.Hex()+".data"),
			filepath.Join(dir, "partial", "sha256-"+orphan.Hex()+".state"),
			blobFile(dir, d) + ".meta.tmp",
			filepath.Join(filepath.Dir(blobFile(dir, d)), d.Hex()[:2]+orphan.Hex()[2:]+".meta"),
		}
	}

	s, dir := reopenWithBlob(t, data, func(dir string) {
		for _, name := range junk(dir) {
			if err := os.WriteFile(name, []byte("{"), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if err := os.WriteFile(blobFile(dir, d)+".meta", []byte("not a sidecar"), 0o600); err != nil {
			t.Fatal(err)
		}
	}, nil)

	for _, name := range junk(dir) {
		if _, err := os.Stat(name); !os.IsNotExist(err) {
			t.Errorf("leftover file %s exists after Open; want it deleted", name)
		}
	}
	if got, err := blobstoretest.Read(t, s, d); err != nil || !bytes.Equal(got, data) || len(s.RepoLinks(d)) != 0 {
		t.Errorf("with corrupt metadata: Read = %d bytes, %v, RepoLinks = %v; want intact data and no links",
			len(got), err, s.RepoLinks(d))
	}
}

// openSnapshot simulates a restart after a crash by opening a store on a copy of the files currently in dir.
func openSnapshot(t *testing.T, dir string, change func(*blobstore.Config)) *blobstore.Store {
	t.Helper()
	copied := t.TempDir()
	if err := os.CopyFS(copied, os.DirFS(dir)); err != nil {
		t.Fatal(err)
	}
	return openDir(t, copied, change)
}

// A partial blob keeps its pieces across a restart, except for any that were corrupted on disk in the meantime (P9).
func TestPartialBlobSurvivesRestart(t *testing.T) {
	data := blobstoretest.Data(2, 10*blobstoretest.PieceSize+5)
	l := blobstoretest.List(t, data)
	dir := t.TempDir()
	s := openDir(t, dir, nil)
	p, err := s.OpenPartial(l)
	if err != nil {
		t.Fatal(err)
	}

	for _, i := range []int{0, 1, 4, 10} {
		if err := p.WritePiece(i, blobstoretest.Piece(l, data, i)); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.AddRepoLink(nginx, l.Digest()); err != nil {
		t.Fatal(err)
	}

	p.Close()
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	flipBit(t, filepath.Join(dir, "partial", "sha256-"+l.Digest().Hex()+".data"), 4*blobstoretest.PieceSize)

	var reported corruptionLog
	s = openDir(t, dir, func(c *blobstore.Config) { c.OnCorrupt = reported.record })
	p, err = s.FindPartial(l.Digest())
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	if p.List().ID() != l.ID() ||
		p.List().Known() != l.Count() || p.Bitmap().Count() != 4 || !s.HasRepoLink(nginx, l.Digest()) {
		t.Errorf("after a restart, the partial blob has piece list %v with %d hashes, and %d stored pieces; "+
			"want the complete original list, 4 pieces and a repository link",
			p.List().ID(), p.List().Known(), p.Bitmap().Count())
	}

	buf := make([]byte, blobstoretest.PieceSize)
	if n, err := p.ReadPiece(1, buf); err != nil || !bytes.Equal(buf[:n], blobstoretest.Piece(l, data, 1)) {
		t.Errorf("ReadPiece(1) = %d, %v; want the original piece", n, err)
	}
	if _, err := p.ReadPiece(4, buf); err == nil || p.Has(4) || len(reported.pieces) != 1 {
		t.Errorf("corrupt piece: ReadPiece(4) = %v, Has(4) = %v, OnCorrupt calls = %v; want an error, false, 1 call",
			err, p.Has(4), reported.pieces)
	}

	for i := range l.Count() {
		if err := p.WritePiece(i, blobstoretest.Piece(l, data, i)); err != nil {
			t.Fatal(err)
		}
	}
	if err := p.Commit(blobstore.Origin{}); err != nil {
		t.Fatal(err)
	}

	if got, err := blobstoretest.Read(t, s, l.Digest()); err != nil || !bytes.Equal(got, data) {
		t.Errorf("Read after Commit = %d bytes, %v; want the original data", len(got), err)
	}
}

func TestPartialBlobReadableAfterRestart(t *testing.T) {
	data := blobstoretest.Data(3, 6*blobstoretest.PieceSize)
	l := blobstoretest.List(t, data)
	dir := t.TempDir()
	s := openDir(t, dir, nil)
	p, err := s.OpenPartial(l)
	if err != nil {
		t.Fatal(err)
	}

	for i := range l.Count() {
		if err := p.WritePiece(i, blobstoretest.Piece(l, data, i)); err != nil {
			t.Fatal(err)
		}
	}
	p.Close()
	_ = s.Close()

	s = openDir(t, dir, nil)
	// Reopen the blob with a piece list that has no hashes yet, as a node does when it resumes a download.
	fresh, err := piece.FromHeader(l.Header())
	if err != nil {
		t.Fatal(err)
	}
	p, err = s.OpenPartial(fresh)
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()

	r, err := p.OpenReader()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = r.Close() }()
	var got bytes.Buffer
	if err := r.WriteRange(t.Context(), &got, 0, r.Size()); err != nil || !bytes.Equal(got.Bytes(), data) {
		t.Errorf("WriteRange on a resumed partial blob = %d bytes, %v; want the original data", got.Len(), err)
	}
}

// When a partial blob is reopened with different piece hashes, it keeps its pieces only if they all match those hashes.
func TestPartialBlobIsReverifiedWhenPieceHashesChange(t *testing.T) {
	data := blobstoretest.Data(4, 6*blobstoretest.PieceSize)
	forged := bytes.Clone(data)
	forged[3*blobstoretest.PieceSize] ^= 1
	d := blobstoretest.Digest(data)

	old := piece.Issue(d, int64(len(data)), blobstoretest.PieceSize, "liar")
	h := piece.NewHasher(old)
	for i := range 5 {
		if err := h.Piece(blobstoretest.Piece(old, forged, i)); err != nil {
			t.Fatal(err)
		}
	}

	for stored, want := range map[int]int{3: 3, 4: 0} {
		s := openStore(t, nil)
		p, err := s.OpenPartial(old)
		if err != nil {
			t.Fatal(err)
		}
		for i := range stored {
			if err := p.WritePiece(i, blobstoretest.Piece(old, forged, i)); err != nil {
				t.Fatal(err)
			}
		}
		p.Fail(&oci.MismatchError{Digest: d, Piece: -1})
		p.Close()

		if p, err = s.OpenPartial(blobstoretest.List(t, data)); err != nil {
			t.Fatal(err)
		}
		if got := p.Bitmap().Count(); got != want {
			t.Errorf("reopening the partial blob with different piece hashes kept %d of %d pieces; want %d",
				got, stored, want)
		}

		for i := range p.List().Count() {
			if err := p.WritePiece(i, blobstoretest.Piece(p.List(), data, i)); err != nil {
				t.Fatal(err)
			}
		}
		if err := p.Commit(blobstore.Origin{}); err != nil {
			t.Fatal(err)
		}
		p.Close()

		if got, err := blobstoretest.Read(t, s, d); err != nil || !bytes.Equal(got, data) {
			t.Errorf("Read after Commit = %d bytes, %v; want the original data", len(got), err)
		}
	}
}
