package blobstore_test

import (
	"bytes"
	"errors"
	"os"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

// copyWithDamage returns a copy of data in which the given pieces are damaged. It appends each piece that is read to
// reads.
func copyWithDamage(data []byte, reads *[]int64, pieces ...int) blobstore.Copy {
	data = bytes.Clone(data)
	for _, i := range pieces {
		data[i*mebi]++
	}
	return func(buf []byte, off int64) error {
		*reads = append(*reads, off/mebi)
		copy(buf, data[off:])
		return nil
	}
}

// openAndQuarantine opens a store, and makes it find the damage in the second piece of d.
func openAndQuarantine(t *testing.T, dir string, d oci.Digest) *blobstore.Store {
	t.Helper()
	s := openDir(t, dir, nil)
	b, err := s.Open(d)
	if err == nil {
		_, err = b.ReadPiece(t.Context(), 1, make([]byte, mebi))
		_ = b.Close()
	}
	if err == nil || !s.IsQuarantined(d) {
		t.Fatalf("reading a damaged piece = %v, quarantined: %t; want an error and true", err, s.IsQuarantined(d))
	}
	return s
}

func TestMendTakesOnlyDamagedPieces(t *testing.T) {
	for name, damage := range map[string]func(*testing.T, string){
		"flipped bits": func(t *testing.T, file string) {
			flipBit(t, file, mebi)
			flipBit(t, file, 2*mebi)
		},
		"truncated file": func(t *testing.T, file string) {
			if err := errors.Join(os.Chmod(file, 0o600), os.Truncate(file, mebi+1)); err != nil {
				t.Fatal(err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			dir, data, d := storeHosted(t)
			damage(t, blobFile(dir, d))

			// The piece list must survive a restart during the quarantine.
			if err := openAndQuarantine(t, dir, d).Close(); err != nil {
				t.Fatal(err)
			}
			s := openAndQuarantine(t, dir, d)

			var reads []int64
			err := s.Mend(t.Context(), d, []blobstore.Copy{copyWithDamage(data, &reads, 0, 2)})
			if _, statErr := s.Stat(d); err == nil || !errors.Is(statErr, oci.ErrNotFound) {
				t.Fatalf("Mend without an intact last piece = %v, then Stat = %v; want errors", err, statErr)
			}

			err = s.Mend(t.Context(), d, []blobstore.Copy{copyWithDamage(data, &reads, 0, 1)})
			if want := []int64{1, 2, 2}; err != nil || !slices.Equal(reads, want) {
				t.Errorf("Mend = %v after reading pieces %v; want nil after %v", err, reads, want)
			}
			wantHosted(t, s, data)
		})
	}
}
