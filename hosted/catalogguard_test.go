package hosted_test

import (
	"bytes"
	"context"
	"log/slog"
	"testing"

	"github.com/pullonce/pullonce/blobstore"
	"github.com/pullonce/pullonce/catalog"
	"github.com/pullonce/pullonce/hosted"
	"github.com/pullonce/pullonce/oci"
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

func (c patientCatalog) HoldsAll(ctx context.Context, digests []oci.Digest, stale bool) ([]bool, error) {
	return c.Catalog.HoldsAll(context.WithoutCancel(ctx), digests, stale)
}

func (c patientCatalog) Replaces(ctx context.Context, id string) (bool, error) {
	return c.Catalog.Replaces(context.WithoutCancel(ctx), id)
}

func (c patientCatalog) IsReplacement(ctx context.Context) (bool, error) {
	return c.Catalog.IsReplacement(context.WithoutCancel(ctx))
}

// The farm has started again with an empty catalog. A member pushes to it, until it links all that the node hosts.
func TestPushesMakeNoEmptyCatalogAccepted(t *testing.T) {
	r, f := newRegistry(t)
	pushBlob(t, r, "layer")
	guard := hosted.OpenCatalogGuard(t.TempDir(), f.store, slog.New(slog.DiscardHandler))
	checkOnce(t, guard, f.Catalog)
	next, founded := newRegistry(t)
	pushBlob(t, next, "layer")
	if checkOnce(t, guard, founded.Catalog); guard.Check(founded.ID()) == nil {
		t.Error("Check of a catalog that was founded empty = nil; want an error")
	}

	var backup bytes.Buffer
	if err := founded.Backup(t.Context(), &backup); err != nil {
		t.Fatal(err)
	}
	if err := founded.Restore(t.Context(), &backup, true); err != nil {
		t.Fatal(err)
	}
	checkOnce(t, guard, founded.Catalog)
	if err := guard.Check(founded.ID()); err != nil {
		t.Errorf("Check of a restored catalog that links the blob = %v; want nil", err)
	}
}

// A member sends a new node a blob without a link, before the guard's first check. The node restarts later.
func TestABlobOfAMemberKeepsNoNewNodeFromAcceptingItsCatalog(t *testing.T) {
	_, f := newRegistry(t)
	dir, raw := t.TempDir(), []byte("nobody has pushed this")
	guard := hosted.OpenCatalogGuard(dir, f.store, slog.New(slog.DiscardHandler))
	if err := f.store.Put(t.Context(), oci.FromBytes(oci.SHA256, raw), raw, blobstore.Origin{Hosted: true}); err != nil {
		t.Fatal(err)
	}
	checkOnce(t, guard, f.Catalog)
	reopened := hosted.OpenCatalogGuard(dir, f.store, slog.New(slog.DiscardHandler))
	checkOnce(t, reopened, f.Catalog)
	if err := reopened.Check(f.ID()); err != nil {
		t.Errorf("Check of the farm's catalog after a restart = %v; want nil", err)
	}
}

// A member keeps a new node from finding the others, and sends it a blob without a link. The operator restarts the node.
func TestANewNodeAcceptsItsFirstCatalogAlthoughItRestartsWithABlobOfAMember(t *testing.T) {
	_, f := newRegistry(t)
	dir, raw := t.TempDir(), []byte("nobody has pushed this")
	hosted.OpenCatalogGuard(dir, f.store, slog.New(slog.DiscardHandler))
	if err := f.store.Put(t.Context(), oci.FromBytes(oci.SHA256, raw), raw, blobstore.Origin{Hosted: true}); err != nil {
		t.Fatal(err)
	}
	reopened := hosted.OpenCatalogGuard(dir, f.store, slog.New(slog.DiscardHandler))
	checkOnce(t, reopened, f.Catalog)
	if err := reopened.Check(f.ID()); err != nil {
		t.Errorf("Check of the farm's catalog after a restart = %v; want nil", err)
	}
}

// TestOnlyACatalogThatLinksTheHostedContentIsAccepted hosts a blob and shows the guard the farm's catalog, and then an empty one.
func TestOnlyACatalogThatLinksTheHostedContentIsAccepted(t *testing.T) {
	r, f := newRegistry(t)
	pushBlob(t, r, "layer")
	_, empty := newRegistry(t)
	dir := t.TempDir()
	guard := hosted.OpenCatalogGuard(dir, f.store, slog.New(slog.DiscardHandler))
	if guard.Check(f.ID()) == nil || guard.Check("") == nil {
		t.Error("Check before any catalog was accepted = nil; want an error")
	}
	checkOnce(t, guard, f.Catalog)
	checkOnce(t, guard, empty.Catalog)
	reopened := hosted.OpenCatalogGuard(dir, f.store, slog.New(slog.DiscardHandler))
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
