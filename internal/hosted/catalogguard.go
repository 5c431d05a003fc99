package hosted

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
	"github.com/pullonce/pullonce/internal/support/dirguard"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// guardFile is a file in the data directory. It contains the ID of the catalog that owns the hosted blobs.
	guardFile = "hosted-catalog"
	// anyCatalog is the guardFile value that lets the next catalog take ownership of the blobs.
	anyCatalog    = "any"
	guardInterval = 2 * time.Second
)

// A CatalogGuard records which catalog owns this server's hosted blobs, and prevents any other catalog from garbage
// collecting them. For example, changing a farm's tokens creates an empty catalog, but the blobs must survive until the
// old catalog is restored. A CatalogGuard is safe for concurrent use.
type CatalogGuard struct {
	path     string
	dirGuard dirguard.Guard
	store    *blobstore.Store
	log      *slog.Logger
	owner    atomic.Value // string: the owning catalog's ID, anyCatalog, or "" if the file is missing
}

// OpenCatalogGuard returns the guard for the hosted blobs in store. The guard saves its state in the data directory
// dir. Before each write, it uses dirGuard to check that dir has not been replaced.
func OpenCatalogGuard(dir string, dirGuard dirguard.Guard, store *blobstore.Store, log *slog.Logger) *CatalogGuard {
	g := &CatalogGuard{path: filepath.Join(dir, guardFile), dirGuard: dirGuard, store: store, log: log}
	raw, _ := os.ReadFile(g.path) // if the file is missing, the owner is unknown
	g.owner.Store(strings.TrimSpace(string(raw)))
	if g.isEmpty() {
		g.owner.Store(anyCatalog)
	}
	return g
}

// Check returns an error with recovery instructions if the hosted blobs do not belong to the given catalog.
func (g *CatalogGuard) Check(current string) error {
	owner := g.owner.Load()
	if g.isEmpty() || owner == anyCatalog {
		return nil
	}
	if owner == current && current != "" {
		return nil
	}

	return fmt.Errorf("the hosted blobs on this server belong to an earlier catalog: "+
		"if that catalog was used by this farm, run `p2pctl catalog restore`; "+
		"otherwise push the images again, write the word `%s` to the file %s, and restart p2pd", anyCatalog, g.path)
}

// GuardedCatalog is the part of the catalog that a CatalogGuard uses.
type GuardedCatalog interface {
	// ID returns the ID of this server's catalog, or "".
	ID() string
	// Local returns a view of this server's catalog replica.
	Local() catalog.View
	// Replaces reports whether the current catalog is the successor of the given catalog, for example because it was
	// restored from that catalog's backup.
	Replaces(ctx context.Context, old string) (bool, error)
}

// Run periodically checks for a new catalog and makes it the owner of the hosted blobs as soon as that is safe. Run
// blocks until ctx is done and returns the context's error.
func (g *CatalogGuard) Run(ctx context.Context, c GuardedCatalog) error {
	for {
		if err := g.update(ctx, c); err != nil && ctx.Err() == nil {
			g.log.Debug("cannot confirm that the hosted blobs belong to the current catalog", slog.Any("error", err))
		}
		if err := sleep.For(ctx, guardInterval); err != nil {
			return err
		}
	}
}

// update makes the current catalog the owner of the hosted blobs if that is safe. It is safe if the catalog references
// every blob, or if an operator has made it the successor of the previous owner.
func (g *CatalogGuard) update(ctx context.Context, c GuardedCatalog) error {
	current := c.ID()
	owner, _ := g.owner.Load().(string)
	if current == "" || current == owner {
		return nil
	}

	if owner != anyCatalog && !g.holdsAll(c.Local()) {
		if isSuccessor, err := c.Replaces(ctx, owner); err != nil || !isSuccessor {
			return err
		}
	}

	if err := g.dirGuard.Check(); err != nil {
		return err
	}
	if err := atomicfile.WriteDurable(g.path, []byte(current+"\n"), 0o644); err != nil {
		return fmt.Errorf("cannot record which catalog the hosted blobs belong to: %w", err)
	}

	g.owner.Store(current)
	return nil
}

func (g *CatalogGuard) holdsAll(content catalog.View) bool {
	all := true
	check := func(d oci.Digest, _ int64) bool {
		all = all && content.Retains(d)
		return all
	}
	g.store.EachHosted(check)
	g.store.EachQuarantined(check)
	return all
}

// isEmpty reports whether the server has no hosted blobs, not even ones that are temporarily unreadable.
func (g *CatalogGuard) isEmpty() bool {
	u := g.store.Usage()
	return u.Hosted+u.Quarantined == 0
}
