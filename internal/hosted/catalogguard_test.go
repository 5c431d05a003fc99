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

// A namedCatalog wraps a real catalog, overriding its ID and the ID of the catalog that it replaces.
type namedCatalog struct {
	*catalog.Catalog
	id, replaced string
}

func (c namedCatalog) ID() string { return c.id }

func (c namedCatalog) Replaces(_ context.Context, old string) (bool, error) {
	return old != "" && old == c.replaced, nil
}

// checkAfterRestart simulates a restart: it opens a new CatalogGuard for f's blob store, runs it once with catalog c,
// and returns the result of Check.
func checkAfterRestart(t *testing.T, dir string, f *farm, c namedCatalog) error {
	t.Helper()
	guard := hosted.OpenCatalogGuard(dir, dirguard.Guard{}, f.store, slog.New(slog.DiscardHandler))
	ctx, stop := context.WithCancel(t.Context())
	stop()
	_ = guard.Run(ctx, c)
	return guard.Check(c.id)
}

// newGuardedFarm returns a farm with one pushed blob that belongs to the catalog "old". It also returns the
// CatalogGuard's data directory and a separate, empty catalog.
func newGuardedFarm(t *testing.T) (f *farm, dir string, empty *catalog.Catalog) {
	t.Helper()
	r, f := newRegistry(t)
	dir = t.TempDir()
	if err := checkAfterRestart(t, dir, f, namedCatalog{Catalog: f.Catalog, id: "old"}); err != nil {
		t.Fatalf("Check(first catalog) on a new server = %v; want nil", err)
	}
	pushBlob(t, r, "layer")
	_, other := newRegistry(t)
	return f, dir, other.Catalog
}

// Hosted blobs must stay protected across restarts until the operator restores the catalog that they belong to. This
// matters after a token change, when the farm bootstraps an empty catalog (P5).
func TestCatalogGuardProtectsBlobsUntilRestore(t *testing.T) {
	f, dir, empty := newGuardedFarm(t)
	for range 2 {
		if checkAfterRestart(t, dir, f, namedCatalog{Catalog: empty, id: "founded"}) == nil {
			t.Fatal("Check(newly bootstrapped catalog) = nil; want an error")
		}
	}

	if checkAfterRestart(t, dir, f, namedCatalog{Catalog: empty, id: "wrong", replaced: "founded"}) == nil {
		t.Fatal("Check(catalog restored from the wrong backup) = nil; want an error")
	}

	if err := checkAfterRestart(t, dir, f, namedCatalog{Catalog: empty, id: "restored", replaced: "old"}); err != nil {
		t.Errorf("Check(restored catalog) = %v; want nil", err)
	}
}

// A CatalogGuard whose state file is missing accepts only a catalog that references all hosted blobs.
func TestCatalogGuardWithoutStateFile(t *testing.T) {
	f, _, empty := newGuardedFarm(t)
	dir := t.TempDir()
	if checkAfterRestart(t, dir, f, namedCatalog{Catalog: empty, id: "founded"}) == nil {
		t.Error("Check(empty catalog) = nil; want an error")
	}
	if err := checkAfterRestart(t, dir, f, namedCatalog{Catalog: f.Catalog, id: "old"}); err != nil {
		t.Errorf("Check(catalog that references the blob) = %v; want nil", err)
	}
}

// An operator can abandon an earlier catalog's blobs by writing "any" to the CatalogGuard's state file.
func TestCatalogGuardManualOverride(t *testing.T) {
	f, dir, empty := newGuardedFarm(t)
	fresh := namedCatalog{Catalog: empty, id: "founded"}
	file := filepath.Join(dir, "hosted-catalog")

	err := checkAfterRestart(t, dir, f, fresh)
	if err == nil || !strings.Contains(err.Error(), "`any` to the file "+file) {
		t.Fatalf("Check() = %v; want an error that explains what to write to %s", err, file)
	}

	if err := os.WriteFile(file, []byte("any\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := checkAfterRestart(t, dir, f, fresh); err != nil {
		t.Errorf("Check() after the manual override = %v; want nil", err)
	}
}

func TestCatalogGuardDoesNotWriteToReplacedDir(t *testing.T) {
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
		t.Errorf("replaced data directory contains %v (error: %v); want no files", files, err)
	}
}
