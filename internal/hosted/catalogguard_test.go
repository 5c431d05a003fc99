package hosted_test

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/support/dirguard"
)

// A namedCatalog has the content of a real catalog, and is the successor of the catalog with the ID replaced.
type namedCatalog struct {
	*catalog.Catalog
	id, replaced string
}

func (c namedCatalog) ID() string { return c.id }

func (c namedCatalog) Replaces(_ context.Context, old string) (bool, error) {
	return old != "" && old == c.replaced, nil
}

// checkAfterRestart opens the guard of the blobs of f, shows it c once, and returns its verdict.
func checkAfterRestart(t *testing.T, dir string, f *farm, c namedCatalog) error {
	t.Helper()
	guard := hosted.OpenCatalogGuard(dir, dirguard.Guard{}, f.store, slog.New(slog.DiscardHandler))
	ctx, stop := context.WithCancel(t.Context())
	stop()
	_ = guard.Run(ctx, c)
	return guard.Check(c.id)
}

// guardedBlob returns a farm with one pushed blob, which belongs to the catalog "old", its data directory, and an empty
// catalog.
func guardedBlob(t *testing.T) (f *farm, dir string, empty *catalog.Catalog) {
	t.Helper()
	r, f := newRegistry(t)
	dir = t.TempDir()
	if err := checkAfterRestart(t, dir, f, namedCatalog{Catalog: f.Catalog, id: "old"}); err != nil {
		t.Fatalf("Check of a new server's first catalog = %v; want nil", err)
	}
	pushBlob(t, r, "layer")
	_, other := newRegistry(t)
	return f, dir, other.Catalog
}

// The farm gets new tokens and founds an empty catalog. The server restarts before the operator restores the old one
// (P5).
func TestBlobsAreGuardedUntilTheirCatalogIsRestored(t *testing.T) {
	f, dir, empty := guardedBlob(t)
	for range 2 {
		if checkAfterRestart(t, dir, f, namedCatalog{Catalog: empty, id: "founded"}) == nil {
			t.Fatal("Check of a catalog that was founded empty = nil; want an error")
		}
	}
	if checkAfterRestart(t, dir, f, namedCatalog{Catalog: empty, id: "wrong", replaced: "founded"}) == nil {
		t.Fatal("Check of a catalog from a backup of the empty one = nil; want an error")
	}
	if err := checkAfterRestart(t, dir, f, namedCatalog{Catalog: empty, id: "restored", replaced: "old"}); err != nil {
		t.Errorf("Check of the restored catalog = %v; want nil", err)
	}
}

func TestWithoutItsFileTheGuardAcceptsOnlyACatalogThatLinksAllBlobs(t *testing.T) {
	f, _, empty := guardedBlob(t)
	dir := t.TempDir()
	if checkAfterRestart(t, dir, f, namedCatalog{Catalog: empty, id: "founded"}) == nil {
		t.Error("Check of an empty catalog = nil; want an error")
	}
	if err := checkAfterRestart(t, dir, f, namedCatalog{Catalog: f.Catalog, id: "old"}); err != nil {
		t.Errorf("Check of the catalog that links the blob = %v; want nil", err)
	}
}

func TestAnOperatorCanGiveTheBlobsOfAnEarlierCatalogUp(t *testing.T) {
	f, dir, empty := guardedBlob(t)
	founded, file := namedCatalog{Catalog: empty, id: "founded"}, filepath.Join(dir, "hosted-catalog")
	err := checkAfterRestart(t, dir, f, founded)
	if err == nil || !strings.Contains(err.Error(), "`any` to the file "+file) {
		t.Fatalf("Check = %v; want an error that says what to write into %s", err, file)
	}
	if err := os.WriteFile(file, []byte("any\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := checkAfterRestart(t, dir, f, founded); err != nil {
		t.Errorf("Check afterwards = %v; want nil", err)
	}
}

func TestTheGuardDoesNotWriteToAReplacedDirectory(t *testing.T) {
	_, f := newRegistry(t)
	dir := t.TempDir()
	dirGuard, err := dirguard.New(dir)
	guard := hosted.OpenCatalogGuard(dir, dirGuard, f.store, slog.New(slog.DiscardHandler))
	if err := errors.Join(err, os.Rename(dir, dir+".hidden"), os.Mkdir(dir, 0o700)); err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	stop()
	_ = guard.Run(ctx, namedCatalog{Catalog: f.Catalog, id: "new"})
	if files, err := os.ReadDir(dir); err != nil || len(files) > 0 {
		t.Errorf("ReadDir = %v, %v; want no files", files, err)
	}
}
