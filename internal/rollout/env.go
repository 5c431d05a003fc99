package rollout

import (
	"context"
	"errors"
	"log/slog"
	"slices"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/oci"
)

// An env holds the settings and dependencies shared by a Service's components and the Operator. It has no mutable
// state.
type env struct {
	cfg  Config
	deps Deps
	log  *slog.Logger
}

// heldManifests returns a manifestReader that looks up manifests by digest in the caches of all nodes.
func (e *env) heldManifests(ctx context.Context) manifestReader {
	return func(d oci.Digest) (string, []byte, error) { return e.deps.Images.HeldManifest(ctx, d) }
}

// storedContent returns the content listed in an image's locally stored manifests. It stops when ctx is done.
func (e *env) storedContent(ctx context.Context, image oci.Digest) content {
	c, _ := readContent(func(d oci.Digest) (string, []byte, error) { // some platforms may not be cached
		if err := ctx.Err(); err != nil {
			return "", nil, err
		}
		return e.deps.Store.PeekManifest(d)
	}, image, nil)
	return c
}

func (e *env) isStored(d oci.Digest) bool {
	_, err := e.deps.Store.Stat(d)
	return err == nil
}

func (e *env) hasAll(blobs []oci.Descriptor) bool {
	return !slices.ContainsFunc(blobs, func(b oci.Descriptor) bool { return !e.isStored(b.Digest) })
}

// transact runs a catalog transaction with the actions that decide returns. Unlike catalog.Transact, it also returns an
// error if an action is rejected.
func (e *env) transact(ctx context.Context, decide func(catalog.View) ([]catalog.Action, error)) error {
	results, err := e.deps.Catalog.Transact(ctx, decide)
	for _, r := range results {
		err = errors.Join(err, r.Err)
	}
	return err
}

// transactIfNeeded applies the actions that decide returns. It first calls decide on the local replica and skips the
// transaction if there are no actions, because even an empty transaction writes to the Raft log.
func (e *env) transactIfNeeded(ctx context.Context, decide func(catalog.View) []catalog.Action) error {
	if len(decide(e.deps.Catalog.Local())) == 0 {
		return nil
	}
	return e.transact(ctx, func(v catalog.View) ([]catalog.Action, error) { return decide(v), nil })
}
