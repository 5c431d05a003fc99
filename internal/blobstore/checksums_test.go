package blobstore_test

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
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
