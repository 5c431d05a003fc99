package hosted

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/google/renameio/v2"

	"github.com/pullonce/pullonce/internal/blobstore"
)

const (
	// guardFile is the file in the data directory with the ID of the catalog that the hosted content belongs to.
	guardFile = "hosted-catalog"
	// unknownCatalog stands for the ID when the file is lost.
	unknownCatalog = "unknown"
	// anyCatalog stands for the ID on a new node, and after the node has left its farm: the next catalog decides which content is kept.
	anyCatalog = "none"
	// guardInterval is the time between two checks of the catalog.
	guardInterval = 2 * time.Second
)

// A CatalogGuard protects the hosted content on this node from a catalog that does not know it, such as an empty one that was
// founded after the old one was lost. Such a catalog would have all content collected as garbage. The guard remembers on disk
// which catalog the content belongs to. Goroutines may share it.
type CatalogGuard struct {
	path  string
	node  string // the ID of this node
	store *blobstore.Store
	log   *slog.Logger

	mu sync.Mutex
	id string // of the catalog, or unknownCatalog or anyCatalog
}

// OpenCatalogGuard returns a guard that knows which catalog the hosted blobs in store belong to. It reads that from a
// file in the data directory dir. When there are hosted blobs but the file is missing or unreadable, they belong to an
// unknown catalog. When there are none, any catalog is accepted. OpenCatalogGuard then records that if the file is missing,
// and logs a warning when it cannot.
func OpenCatalogGuard(dir, node string, store *blobstore.Store, log *slog.Logger) *CatalogGuard {
	g := &CatalogGuard{path: filepath.Join(dir, guardFile), node: node, store: store, log: log, id: anyCatalog}
	raw, err := os.ReadFile(g.path)
	if store.Usage().Hosted == 0 {
		// Without the file, a restart would take the blobs that a member sends meanwhile for the content of a lost catalog.
		if errors.Is(err, fs.ErrNotExist) {
			if err := g.Release(); err != nil {
				log.Warn("a restart may make this node refuse its first catalog", slog.Any("error", err))
			}
		}
		return g
	}
	if g.id = strings.TrimSpace(string(raw)); err != nil || g.id == "" {
		g.id = unknownCatalog
	}
	return g
}

// Check returns an error when the hosted content on this node belongs to another catalog than the one with the ID current. With ""
// for a node without a catalog, it returns an error when the content belongs to any.
func (g *CatalogGuard) Check(current string) error {
	if id := g.catalog(); id != anyCatalog && id != current {
		return fmt.Errorf("what is hosted here belongs to catalog %.8s, and catalog %.8s does not name it", id, current)
	}
	return nil
}

// Release lets the next catalog of this node decide which hosted content is kept. It fails when the file cannot be written.
func (g *CatalogGuard) Release() error { return g.set(anyCatalog) }

// GuardedCatalog is the part of the catalog that a CatalogGuard uses.
type GuardedCatalog interface {
	// ID returns the ID of this node's catalog, or "".
	ID() string
	// Covers reports whether an operator has made the catalog responsible for the hosted blobs on a node, which belong to the
	// catalog with the ID old.
	Covers(ctx context.Context, node, old string) (bool, error)
}

// Run compares the guard's catalog with the current one every two seconds until ctx ends. It accepts another catalog as accepts
// says, and writes its ID to disk. It logs errors and repeats the check. Run always returns nil.
func (g *CatalogGuard) Run(ctx context.Context, c GuardedCatalog) error {
	tick := time.NewTicker(guardInterval)
	defer tick.Stop()
	for {
		if err := g.update(ctx, c); err != nil && ctx.Err() == nil {
			g.log.Debug("catalog not accepted for the hosted content", slog.Any("error", err))
		}
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
	}
}

// update writes the ID of the node's current catalog to the guard's file, if that catalog is new and the guard accepts it. It fails
// when the catalog is not accepted or does not answer, and when the file cannot be written.
func (g *CatalogGuard) update(ctx context.Context, c GuardedCatalog) error {
	current, old := c.ID(), g.catalog()
	if current == "" || current == old {
		return nil
	}
	if ok, err := g.accepts(ctx, c, old); err != nil || !ok {
		return errors.Join(errors.New("the hosted blobs belong to another catalog"), err)
	}
	return g.set(current)
}

// accepts reports whether the hosted blobs of the catalog with the ID old may belong to c from now on. That is so for anyCatalog,
// when nothing is hosted, and when c covers the blobs. Links do not count, because a member can add both links and blobs.
// accepts fails when c has no quorum.
func (g *CatalogGuard) accepts(ctx context.Context, c GuardedCatalog, old string) (bool, error) {
	if old == anyCatalog || g.store.Usage().Hosted == 0 {
		return true, nil
	}
	return c.Covers(ctx, g.node, old)
}

// catalog returns the ID of the catalog that the hosted content belongs to, unknownCatalog or anyCatalog.
func (g *CatalogGuard) catalog() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.id
}

// set writes the ID of a catalog to disk and remembers it.
func (g *CatalogGuard) set(id string) error {
	if err := renameio.WriteFile(g.path, []byte(id+"\n"), 0o644); err != nil {
		return fmt.Errorf("store which catalog the hosted content belongs to: %w", err)
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.id = id
	return nil
}
