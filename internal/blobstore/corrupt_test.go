package blobstore_test

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

func blobFile(dir string, d oci.Digest) string {
	return filepath.Join(dir, "blobs", d.Algorithm(), d.Hex()[:2], d.Hex())
}

func flipBit(t *testing.T, name string, at int64) {
	t.Helper()
	if err := os.Chmod(name, 0o600); err != nil {
		t.Fatal(err)
	}
	f, err := os.OpenFile(name, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = f.Close() }()

	b := make([]byte, 1)
	if _, err := f.ReadAt(b, at); err != nil {
		t.Fatal(err)
	}
	b[0] ^= 4
	if _, err := f.WriteAt(b, at); err != nil {
		t.Fatal(err)
	}
}

// A corruptionLog records the piece indexes passed to Config.OnCorrupt.
type corruptionLog struct {
	mu     sync.Mutex
	pieces []int
}

func (r *corruptionLog) record(_ oci.Digest, piece int) {
	r.mu.Lock()
	r.pieces = append(r.pieces, piece)
	r.mu.Unlock()
}

// reopenWithBlob commits data to a new store and reopens the store, leaving the blob unverified. It returns the store
// and its directory. If whileClosed is non-nil, it is called to modify the files before the store is reopened.
func reopenWithBlob(
	t *testing.T, data []byte, whileClosed func(dir string), change func(*blobstore.Config),
) (*blobstore.Store, string) {
	t.Helper()
	dir := t.TempDir()
	s := openDir(t, dir, nil)
	blobstoretest.Commit(t, s, data)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}

	if whileClosed != nil {
		whileClosed(dir)
	}
	return openDir(t, dir, change), dir
}

// A flipped bit invalidates only the piece that contains it, so rewriting that piece repairs the blob (P2).
func TestCorruptBlobKeepsIntactPieces(t *testing.T) {
	const bad = 7
	data := blobstoretest.Data(1, 20*blobstoretest.PieceSize+3)
	d := blobstoretest.Digest(data)
	var reported corruptionLog
	s, _ := reopenWithBlob(t, data, func(dir string) {
		flipBit(t, blobFile(dir, d), bad*blobstoretest.PieceSize+100)
	}, func(c *blobstore.Config) { c.OnCorrupt = reported.record })

	if info, err := s.Stat(d); err != nil || info.Checked {
		t.Fatalf("Stat after reopening = %+v, %v; want an unverified blob", info, err)
	}

	got, err := blobstoretest.Read(t, s, d)
	mismatch, ok := errors.AsType[*oci.MismatchError](err)
	if !ok || mismatch.Piece != bad || !bytes.HasPrefix(data, got) || len(got) > bad*blobstoretest.PieceSize {
		t.Errorf("Read of corrupt blob = %d bytes, %v; want a valid prefix, then a MismatchError at piece %d",
			len(got), err, bad)
	}
	if _, err := s.Open(d); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Open after the corruption was found = %v; want oci.ErrNotFound", err)
	}
	if len(reported.pieces) != 1 || reported.pieces[0] != bad {
		t.Errorf("OnCorrupt reported %v; want piece %d once", reported.pieces, bad)
	}

	p, err := s.FindPartial(d)
	if err != nil {
		t.Fatalf("FindPartial = %v; want a partial blob with the intact pieces", err)
	}
	defer p.Close()
	if missing := p.Bitmap().NextClear(0); missing != bad || p.Bitmap().Count() != p.List().Count()-1 {
		t.Errorf("first missing piece = %d, piece count = %d; want only piece %d missing",
			missing, p.Bitmap().Count(), bad)
	}
	if !s.HasRepoLink(oci.Repository{Upstream: "docker.io", Path: "library/nginx"}, d) {
		t.Error("HasRepoLink after corruption = false; want true")
	}

	if err := p.WritePiece(bad, blobstoretest.Piece(p.List(), data, bad)); err != nil {
		t.Fatal(err)
	}
	if err := p.Commit(blobstore.Origin{}); err != nil {
		t.Fatalf("Commit of repaired blob = %v; want nil", err)
	}
	if got, err := blobstoretest.Read(t, s, d); err != nil || !bytes.Equal(got, data) {
		t.Errorf("Read of repaired blob = %d bytes, %v; want the original data", len(got), err)
	}
}

// Reading a corrupt blob fails before the last piece is sent, even if the index with its piece hashes was deleted (P2).
func TestCorruptBlobIsDetectedBeforeLastPieceIsSent(t *testing.T) {
	data := blobstoretest.Data(2, 3*blobstoretest.PieceSize)
	d := blobstoretest.Digest(data)
	for _, indexLost := range []bool{false, true} {
		s, _ := reopenWithBlob(t, data, func(dir string) {
			flipBit(t, blobFile(dir, d), 0)
			if indexLost {
				if err := os.Remove(filepath.Join(dir, "index.db")); err != nil {
					t.Fatal(err)
				}
			}
		}, nil)

		b, err := s.Open(d)
		if err != nil {
			t.Fatal(err)
		}
		if got := b.List() == nil; got != indexLost {
			t.Errorf("piece list missing = %v; want %v", got, indexLost)
		}

		got, err := blobstoretest.Read(t, s, d)
		if _, ok := errors.AsType[*oci.MismatchError](err); !ok || len(got) > 2*blobstoretest.PieceSize {
			t.Errorf("indexLost=%v: Read = %d bytes, %v; want a MismatchError before the last piece",
				indexLost, len(got), err)
		}
		_ = b.Close()
	}
}

func TestReadRebuildsLostPieceList(t *testing.T) {
	data := blobstoretest.Data(3, 5*blobstoretest.PieceSize+1)
	d := blobstoretest.Digest(data)
	s, _ := reopenWithBlob(t, data, func(dir string) {
		if err := os.Remove(filepath.Join(dir, "index.db")); err != nil {
			t.Fatal(err)
		}
	}, nil)

	var readers sync.WaitGroup
	for range 4 {
		readers.Go(func() {
			if got, err := blobstoretest.Read(t, s, d); err != nil || !bytes.Equal(got, data) {
				t.Errorf("Read without a piece list = %d bytes, %v; want the original data", len(got), err)
			}
		})
	}
	readers.Wait()

	b, err := s.Open(d)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = b.Close() }()
	if b.List() == nil {
		t.Error("List() after reading the blob = nil; want a rebuilt piece list")
	}
	l, err := b.EnsureList(t.Context())
	if err != nil || l.Known() != l.Count() || l.Header().Issuer != "n1" || !b.Checked() {
		t.Errorf("EnsureList() = %v, %v (blob verified: %v); want a verified blob and a complete list from node n1",
			l, err, b.Checked())
	}
}

func TestCorruptionIsReportedOnceForConcurrentReaders(t *testing.T) {
	data := blobstoretest.Data(4, 30*blobstoretest.PieceSize)
	d := blobstoretest.Digest(data)
	var reported corruptionLog
	s, _ := reopenWithBlob(t, data, func(dir string) { flipBit(t, blobFile(dir, d), 29*blobstoretest.PieceSize) },
		func(c *blobstore.Config) { c.OnCorrupt = reported.record })

	var readers sync.WaitGroup
	start := make(chan struct{})
	for range 8 {
		b, err := s.Open(d)
		if err != nil {
			t.Fatal(err)
		}
		readers.Go(func() {
			defer func() { _ = b.Close() }()
			r, err := b.NewReader()
			if err != nil {
				t.Error(err)
				return
			}
			defer func() { _ = r.Close() }()

			<-start
			var got bytes.Buffer
			err = r.WriteRange(t.Context(), &got, 0, b.Size())
			if _, ok := errors.AsType[*oci.MismatchError](err); !ok || got.Len() > 29*blobstoretest.PieceSize {
				t.Errorf("WriteRange = %d bytes, %v; want a MismatchError before piece 29 is sent", got.Len(), err)
			}
		})
	}

	close(start)
	readers.Wait()
	if len(reported.pieces) != 1 {
		t.Errorf("OnCorrupt reported pieces %v; want exactly one call", reported.pieces)
	}
}

func TestCorruptManifestIsNotServed(t *testing.T) {
	raw := []byte(`{"schemaVersion":2,"config":{}}`)
	d := blobstoretest.Digest(raw)
	s, _ := reopenWithBlob(t, raw, func(dir string) { flipBit(t, blobFile(dir, d), 3) }, nil)
	if _, _, err := s.Manifest(d); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Manifest with a corrupt file = %v; want oci.ErrNotFound", err)
	}
}

func TestManifestSurvivesTransientReadError(t *testing.T) {
	raw := []byte(`{"schemaVersion":2,"config":{}}`)
	d := blobstoretest.Digest(raw)
	s, dir := reopenWithBlob(t, raw, nil, nil)
	file := blobFile(dir, d)

	if err := errors.Join(os.Rename(file, file+".away"), os.Mkdir(file, 0o700)); err != nil {
		t.Fatal(err)
	}
	if _, _, err := s.Manifest(d); err == nil || errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Manifest with an unreadable file = %v; want an error other than oci.ErrNotFound", err)
	}

	if err := errors.Join(os.Remove(file), os.Rename(file+".away", file)); err != nil {
		t.Fatal(err)
	}
	if _, got, err := s.Manifest(d); err != nil || !bytes.Equal(got, raw) {
		t.Errorf("Manifest after restoring the file = %q, %v; want the original manifest", got, err)
	}
}

func TestWriteRangeVerifiesOnlyRequestedPieces(t *testing.T) {
	data := blobstoretest.Data(5, 10*blobstoretest.PieceSize)
	d := blobstoretest.Digest(data)
	s, _ := reopenWithBlob(t, data, func(dir string) { flipBit(t, blobFile(dir, d), 0) }, nil)

	b, err := s.Open(d)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = b.Close() }()
	r, err := b.NewReader()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = r.Close() }()

	var got bytes.Buffer
	off := int64(5*blobstoretest.PieceSize + 1)
	if err := r.WriteRange(t.Context(), &got, off, b.Size()-off); err != nil || !bytes.Equal(got.Bytes(), data[off:]) {
		t.Errorf("WriteRange over intact pieces = %d bytes, %v; want the requested data", got.Len(), err)
	}

	err = r.Ready(t.Context(), 0)
	if _, ok := errors.AsType[*oci.MismatchError](err); !ok {
		t.Errorf("waiting for the corrupt first piece returned %v; want a MismatchError", err)
	}
}

func TestTruncatedBlobIsNotServed(t *testing.T) {
	data := blobstoretest.Data(6, 3*blobstoretest.PieceSize)
	d := blobstoretest.Digest(data)
	s, dir := reopenWithBlob(t, data, nil, nil)

	if err := os.Chmod(blobFile(dir, d), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Truncate(blobFile(dir, d), 100); err != nil {
		t.Fatal(err)
	}

	got, err := blobstoretest.Read(t, s, d)
	if _, ok := errors.AsType[*oci.MismatchError](err); !ok || len(got) != 0 {
		t.Errorf("Read of truncated file = %d bytes, %v; want 0 bytes and a MismatchError", len(got), err)
	}
	if _, err := s.Open(d); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("Open after the failed read = %v; want oci.ErrNotFound", err)
	}
}

// The OnCorrupt callback can call the store's methods without deadlocking.
func TestCorruptionCallbackCanRepairBlob(t *testing.T) {
	data := blobstoretest.Data(7, 10*blobstoretest.PieceSize)
	d := blobstoretest.Digest(data)
	old := runtime.GOMAXPROCS(1) // make the store verify one piece at a time
	defer runtime.GOMAXPROCS(old)

	var s *blobstore.Store
	repairErr := errors.New("OnCorrupt did not run")
	s, _ = reopenWithBlob(t, data, func(dir string) { flipBit(t, blobFile(dir, d), 0) }, func(c *blobstore.Config) {
		c.OnCorrupt = func(d oci.Digest, i int) {
			p, err := s.FindPartial(d)
			if err != nil {
				repairErr = err
				return
			}
			defer p.Close()
			repairErr = errors.Join(
				p.WritePiece(i, blobstoretest.Piece(p.List(), data, i)),
				p.Commit(blobstore.Origin{}),
			)
		}
	})

	_, err := blobstoretest.Read(t, s, d)
	if _, ok := errors.AsType[*oci.MismatchError](err); !ok {
		t.Errorf("Read of corrupt blob = %v; want a MismatchError", err)
	}
	if repairErr != nil {
		t.Fatalf("repairing the blob in OnCorrupt: %v", repairErr)
	}

	if got, err := blobstoretest.Read(t, s, d); err != nil || !bytes.Equal(got, data) {
		t.Errorf("Read of repaired blob = %d bytes, %v; want the original data", len(got), err)
	}
}

// If the stored media type is corrupt, Manifest derives the media type from the manifest's content (P18).
func TestManifestRecoversFromCorruptMediaType(t *testing.T) {
	s := openStore(t, nil)
	raw := []byte(`{"schemaVersion":2,"mediaType":"` + oci.MediaTypeOCIManifest + `","config":{}}`)
	d := blobstoretest.Digest(raw)
	damaged := blobstore.Origin{MediaType: "application/vnd.nci.image.manifest.v1+json"}
	if err := s.Put(t.Context(), d, raw, damaged); err != nil {
		t.Fatal(err)
	}

	if got, _, err := s.Manifest(d); err != nil || got != oci.MediaTypeOCIManifest {
		t.Errorf("Manifest media type = %s, %v; want %s", got, err, oci.MediaTypeOCIManifest)
	}
}
