package mirror

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

// A response must be aborted if the stored blob is corrupt and the store has lost the per-piece checksums that it needs
// to repair the blob.
func TestWriteRangeAbortsOnUnrepairableBlob(t *testing.T) {
	t.Parallel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	dir := t.TempDir()
	log := slog.New(slog.DiscardHandler)
	data := bytes.Repeat([]byte("a"), 3<<20)
	d := oci.FromBytes(oci.SHA256, data)
	store, err := blobstore.Open(blobstore.Default(dir), log)
	must(err)
	must(store.Put(t.Context(), d, data, blobstore.Origin{}))
	must(store.Close())

	must(os.Remove(filepath.Join(dir, "index.db")))
	file := filepath.Join(dir, "blobs", d.Algorithm(), d.Hex()[:2], d.Hex())
	data[0]++
	must(os.Remove(file))
	must(os.WriteFile(file, data, 0o600))

	store, err = blobstore.Open(blobstore.Default(dir), log)
	must(err)
	blob, err := store.Open(d)
	must(err)
	reader, err := blob.NewReader()
	must(err)

	// The timeout prevents a hang if WriteRange attempts a repair, which cannot complete without a farm.
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	b := &storedBlob{m: &Mirror{policy: emptyPolicy{}}, blob: blob, reader: reader}
	err = b.WriteRange(ctx, io.Discard, 0, b.Size())
	if _, ok := errors.AsType[*oci.MismatchError](err); !ok {
		t.Errorf("WriteRange(corrupt blob) = %v; want a MismatchError", err)
	}

	must(errors.Join(reader.Close(), blob.Close(), store.Close()))
}
