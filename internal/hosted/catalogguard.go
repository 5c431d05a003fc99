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
	// guardFile is the file in the data directory with the ID of the catalog that the hosted blobs belong to.
	guardFile = "hosted-catalog"
	// anyCatalog is the guardFile value that lets the next catalog take ownership of the blobs.
	anyCatalog    = "any"
	guardInterval = 2 * time.Second
)

// A CatalogGuard protects this server's hosted blobs from a catalog that does not reference them, such as the empty
// catalog created when a farm's tokens change. The blobs could otherwise be garbage collected before the old catalog is
// restored. It is safe for concurrent use.
type CatalogGuard struct {
	path     string
	dirGuard dirguard.Guard
	store    *blobstore.Store
	log      *slog.Logger
	owner    atomic.Value // string: the owning catalog's ID, anyCatalog, or "" if the file is missing
}

// OpenCatalogGuard returns the guard for the hosted blobs in store. dir is the data directory, which is only written
// to while dirGuard confirms that it has not been replaced.
func OpenCatalogGuard(dir string, dirGuard dirguard.Guard, store *blobstore.Store, log *slog.Logger) *CatalogGuard {
	g := &CatalogGuard{path: filepath.Join(dir, guardFile), dirGuard: dirGuard, store: store, log: log}
	raw, _ := os.ReadFile(g.path) // without the file the blobs belong to an unknown catalog
	g.owner.Store(strings.TrimSpace(string(raw)))
	if store.Usage().Hosted == 0 {
		g.owner.Store(anyCatalog)
	}
	return g
}

// Check returns an error for the operator if the hosted blobs belong to a catalog other than current.
func (g *CatalogGuard) Check(current string) error {
	owner := g.owner.Load()
	if g.store.Usage().Hosted == 0 || owner == anyCatalog {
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
	// Local returns the content of this server's replica.
	Local() catalog.View
	// Replaces reports whether the catalog replaced the catalog with ID old or was restored from its backup.
	Replaces(ctx context.Context, old string) (bool, error)
}

// Run periodically checks for a new catalog and assigns the blobs to it as soon as that is safe. It blocks until ctx is
// done and returns its error.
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

// update assigns the blobs to the current catalog if it has repository links to all of them, or if an operator has made
// it the successor of their catalog.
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
	g.store.EachHosted(func(d oci.Digest, _ int64) bool {
		all = content.Holds(d)
		return all
	})
	return all
}
