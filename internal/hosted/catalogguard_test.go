package hosted_test

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
)

// checkOnce lets the guard compare its catalog with c once.
func checkOnce(t *testing.T, guard *hosted.CatalogGuard, c *catalog.Catalog) {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	stop()
	if err := guard.Run(ctx, patientCatalog{c}); err != nil {
		t.Errorf("Run = %v; want nil", err)
	}
}

// A patientCatalog also answers after the context of a question has ended.
type patientCatalog struct{ *catalog.Catalog }

func (c patientCatalog) Covers(ctx context.Context, node, old string) (bool, error) {
	return c.Catalog.Covers(context.WithoutCancel(ctx), node, old)
}

// guardedBlob returns a farm with one pushed blob, and a guard that has accepted the farm's catalog.
func guardedBlob(t *testing.T) (*farm, *hosted.CatalogGuard) {
	t.Helper()
	r, f := newRegistry(t)
	guard := hosted.OpenCatalogGuard(t.TempDir(), self, f.store, slog.New(slog.DiscardHandler))
	checkOnce(t, guard, f.Catalog)
	pushBlob(t, r, "layer")
	return f, guard
}

// restore replaces the catalog of to by a backup of the catalog of from.
func restore(t *testing.T, to, from *farm) {
	t.Helper()
	var backup bytes.Buffer
	if err := errors.Join(from.Backup(t.Context(), &backup), to.Restore(t.Context(), &backup, true)); err != nil {
		t.Fatal(err)
	}
}

// The farm has started again with an empty catalog. A member pushes to it, until it links all that the node hosts.
func TestPushesMakeNoEmptyCatalogAccepted(t *testing.T) {
	_, guard := guardedBlob(t)
	next, founded := newRegistry(t)
	pushBlob(t, next, "layer")
	if checkOnce(t, guard, founded.Catalog); guard.Check(founded.ID()) == nil {
		t.Error("Check of a catalog that was founded empty = nil; want an error")
	}
	restore(t, founded, founded)
	if checkOnce(t, guard, founded.Catalog); guard.Check(founded.ID()) == nil {
		t.Error("Check of a catalog from a backup of the empty one = nil; want an error")
	}
}

// All nodes have lost the catalog, so the restored one cannot learn its ID from them.
func TestBlobsOfAMemberKeepNoNodeFromAcceptingARestoredCatalog(t *testing.T) {
	f, guard := guardedBlob(t)
	for _, raw := range [][]byte{[]byte("junk 1"), []byte("junk 2")} {
		if err := f.store.Put(t.Context(), oci.FromBytes(oci.SHA256, raw), raw, blobstore.Origin{Hosted: true}); err != nil {
			t.Fatal(err)
		}
	}
	_, next := newRegistry(t)
	restore(t, next, f)
	checkOnce(t, guard, next.Catalog)
	if err := guard.Check(next.ID()); err != nil {
		t.Errorf("Check of a catalog from a backup of the node's catalog = %v; want nil", err)
	}
}

// A member sends a new node a blob without a link, before the guard's first check. The node restarts later.
func TestABlobOfAMemberKeepsNoNewNodeFromAcceptingItsCatalog(t *testing.T) {
	_, f := newRegistry(t)
	dir, raw := t.TempDir(), []byte("nobody has pushed this")
	guard := hosted.OpenCatalogGuard(dir, self, f.store, slog.New(slog.DiscardHandler))
	if err := f.store.Put(t.Context(), oci.FromBytes(oci.SHA256, raw), raw, blobstore.Origin{Hosted: true}); err != nil {
		t.Fatal(err)
	}
	checkOnce(t, guard, f.Catalog)
	reopened := hosted.OpenCatalogGuard(dir, self, f.store, slog.New(slog.DiscardHandler))
	checkOnce(t, reopened, f.Catalog)
	if err := reopened.Check(f.ID()); err != nil {
		t.Errorf("Check of the farm's catalog after a restart = %v; want nil", err)
	}
}

// A member keeps a new node from finding the others, and sends it a blob without a link. The operator restarts the node.
func TestANewNodeAcceptsItsFirstCatalogAlthoughItRestartsWithABlobOfAMember(t *testing.T) {
	_, f := newRegistry(t)
	dir, raw := t.TempDir(), []byte("nobody has pushed this")
	hosted.OpenCatalogGuard(dir, self, f.store, slog.New(slog.DiscardHandler))
	if err := f.store.Put(t.Context(), oci.FromBytes(oci.SHA256, raw), raw, blobstore.Origin{Hosted: true}); err != nil {
		t.Fatal(err)
	}
	reopened := hosted.OpenCatalogGuard(dir, self, f.store, slog.New(slog.DiscardHandler))
	checkOnce(t, reopened, f.Catalog)
	if err := reopened.Check(f.ID()); err != nil {
		t.Errorf("Check of the farm's catalog after a restart = %v; want nil", err)
	}
}

// The guard's file is lost. The guard sees a catalog that was rebuilt with the notes of its node, and then one with those of another node.
func TestOnlyACatalogThatCoversTheHostedContentIsAccepted(t *testing.T) {
	r, f := newRegistry(t)
	pushBlob(t, r, "layer")
	_, empty := newRegistry(t)
	for node, to := range map[string]*farm{self: f, "n2": empty} {
		if err := to.Recover(t.Context(), state.NewView(), true, state.CoverNode(node)); err != nil {
			t.Fatal(err)
		}
	}
	dir := t.TempDir()
	guard := hosted.OpenCatalogGuard(dir, self, f.store, slog.New(slog.DiscardHandler))
	if guard.Check(f.ID()) == nil || guard.Check("") == nil {
		t.Error("Check before any catalog was accepted = nil; want an error")
	}
	checkOnce(t, guard, f.Catalog)
	checkOnce(t, guard, empty.Catalog)
	reopened := hosted.OpenCatalogGuard(dir, self, f.store, slog.New(slog.DiscardHandler))
	for name, g := range map[string]*hosted.CatalogGuard{"guard": guard, "reopened guard": reopened} {
		if err := g.Check(f.ID()); err != nil {
			t.Errorf("%s: Check of the farm's catalog = %v; want nil", name, err)
		}
		if g.Check(empty.ID()) == nil {
			t.Errorf("%s: Check of an empty catalog = nil; want an error", name)
		}
	}
	if err := guard.Release(); err != nil {
		t.Fatal(err)
	}
	if err := guard.Check(empty.ID()); err != nil {
		t.Errorf("Check after Release = %v; want nil", err)
	}
}
