package blobstore_test

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// verifiedBlobs has a function for each way in which a blob becomes verified. Each returns the store and its directory.
func verifiedBlobs() map[string]func(*testing.T, []byte) (*blobstore.Store, string) {
	read := func(t *testing.T, s *blobstore.Store, data []byte) {
		t.Helper()
		if _, err := blobstoretest.Read(t, s, blobstoretest.Digest(data)); err != nil {
			t.Fatal(err)
		}
	}

	return map[string]func(*testing.T, []byte) (*blobstore.Store, string){
		"downloaded": func(t *testing.T, data []byte) (*blobstore.Store, string) {
			dir := t.TempDir()
			s := openDir(t, dir, nil)
			blobstoretest.Commit(t, s, data)
			return s, dir
		},
		"read after restart": func(t *testing.T, data []byte) (*blobstore.Store, string) {
			s, dir := reopenWithBlob(t, data, nil, nil)
			read(t, s, data)
			return s, dir
		},
		"read after index loss": func(t *testing.T, data []byte) (*blobstore.Store, string) {
			s, dir := reopenWithBlob(t, data, func(dir string) {
				if err := os.Remove(filepath.Join(dir, "index.db")); err != nil {
					t.Fatal(err)
				}
			}, nil)
			read(t, s, data)
			return s, dir
		},
	}
}

// A read stops before a piece that was damaged after its verification (P2).
func TestChecksumFindsNewDamage(t *testing.T) {
	const damagedAt = 2<<20 + 300<<10
	data := blobstoretest.Data(1, 3<<20+5)
	d := blobstoretest.Digest(data)

	for name, open := range verifiedBlobs() {
		t.Run(name, func(t *testing.T) {
			s, dir := open(t, data)
			flipBit(t, blobFile(dir, d), damagedAt)

			got, err := blobstoretest.Read(t, s, d)
			if _, ok := errors.AsType[*oci.MismatchError](err); !ok || !bytes.HasPrefix(data[:damagedAt], got) {
				t.Errorf("Read = %d bytes, %v; want a valid prefix and a MismatchError", len(got), err)
			}
			if p, err := s.FindPartial(d); err != nil {
				t.Errorf("FindPartial = %v; want a partial blob with the intact pieces", err)
			} else {
				p.Close()
			}
		})
	}
}

// Reads of a verified blob do not hash it, which would cost several times the CPU (P10). The test observes this through
// a change that a hash would find, but that leaves the CRC-32C intact.
func TestChecksumReplacesHashOnLaterReads(t *testing.T) {
	data := blobstoretest.Data(1, 3<<20+5)
	d := blobstoretest.Digest(data)
	changed := bytes.Clone(data)
	for i, b := range []byte{0xf1, 0x76, 0xec, 0x05, 0x01} { // the generator polynomial
		changed[100+i] ^= b
	}

	for name, open := range verifiedBlobs() {
		t.Run(name, func(t *testing.T) {
			s, dir := open(t, data)
			file := blobFile(dir, d)
			if err := errors.Join(os.Chmod(file, 0o600), os.WriteFile(file, changed, 0o600)); err != nil {
				t.Fatal(err)
			}

			if _, err := blobstoretest.Read(t, s, d); err != nil {
				t.Errorf("Read = %v; want nil, because only a hash finds the change", err)
			}
		})
	}
}

// A countingDisk counts the bytes that the store reads. It does not see the copy to the client.
type countingDisk struct {
	disk.Kernel
	read atomic.Int64
}

func (d *countingDisk) ReadAt(f *os.File, data []byte, off int64) error {
	d.read.Add(int64(len(data)))
	return d.Kernel.ReadAt(f, data, off)
}

// commitInFrames commits data with the given piece size. It splits each piece into parts, as gRPC does.
func commitInFrames(t *testing.T, s *blobstore.Store, data []byte, pieceSize int64) {
	t.Helper()
	l := piece.Issue(blobstoretest.Digest(data), int64(len(data)), pieceSize, "n1")
	p, err := s.OpenPartial(l)
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()

	h := piece.NewHasher(p.List())
	for i := range l.Count() {
		whole := blobstoretest.Piece(l, data, i)
		parts := slices.Collect(slices.Chunk(whole, 16<<10-5))
		if err := errors.Join(h.Piece(whole), p.WritePiece(i, parts...)); err != nil {
			t.Fatal(err)
		}
	}
	if err := p.Commit(blobstore.Origin{}); err != nil {
		t.Fatal(err)
	}
}

func readRange(t *testing.T, s *blobstore.Store, d oci.Digest, off, n int64) ([]byte, error) {
	t.Helper()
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
	err = r.WriteRange(t.Context(), &got, off, n)
	return got.Bytes(), err
}

// A range request reads only the blocks that it overlaps, and still finds damage in its first and last byte (P2).
func TestChecksumCoversOnlyTheRange(t *testing.T) {
	const block = 128 << 10
	data := blobstoretest.Data(1, 3<<20+5)
	d := blobstoretest.Digest(data)

	for name, c := range map[string]struct{ pieceSize, off, n, reads int64 }{
		"inside a block":         {1 << 20, 1<<20 + block + 7, 4096, block},
		"exactly one block":      {1 << 20, 2 * block, block, block},
		"across blocks":          {1 << 20, block - 1, 2, 2 * block},
		"across pieces":          {1 << 20, 2<<20 - 1, 2, 2 * block},
		"end of the blob":        {1 << 20, 3 << 20, 5, 5},
		"piece with short block": {block + 1024, 2*block + 2047, 2, 1024 + block},
	} {
		for _, damagedAt := range []int64{c.off, c.off + c.n - 1} {
			t.Run(name, func(t *testing.T) {
				dir := t.TempDir()
				calls := &countingDisk{}
				s := openDir(t, dir, func(cfg *blobstore.Config) { cfg.Syscalls = calls })
				commitInFrames(t, s, data, c.pieceSize)
				want := data[c.off : c.off+c.n]

				calls.read.Store(0)
				if got, err := readRange(t, s, d, c.off, c.n); err != nil || !bytes.Equal(got, want) {
					t.Errorf("WriteRange = %d bytes, %v; want the %d requested bytes", len(got), err, c.n)
				}
				if got := calls.read.Load(); got != c.reads {
					t.Errorf("the store read %d bytes; want %d", got, c.reads)
				}

				flipBit(t, blobFile(dir, d), damagedAt)
				if got, err := readRange(t, s, d, c.off, c.n); !oci.IsMismatch(err) || !bytes.HasPrefix(want, got) {
					t.Errorf("WriteRange with damage at %d = %d bytes, %v; want a valid prefix and a MismatchError",
						damagedAt, len(got), err)
				}
			})
		}
	}
}
