package rollout

import (
	"context"
	"errors"
	"log/slog"
	"slices"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/oci"
)

// An env holds the settings and dependencies shared by a Service's components and the Operator. It is stateless.
type env struct {
	cfg   Config
	parts Parts
	log   *slog.Logger
}

// heldManifests returns a function that reads a manifest from the farm's caches by its digest alone.
func (e *env) heldManifests(ctx context.Context) manifestReader {
	return func(d oci.Digest) (string, []byte, error) { return e.parts.Images.HeldManifest(ctx, d) }
}

// storedContent returns the content listed in an image's locally stored manifests. It stops when ctx is done.
func (e *env) storedContent(ctx context.Context, image oci.Digest) content {
	c, _ := readContent(func(d oci.Digest) (string, []byte, error) { // missing platforms are normal
		if err := ctx.Err(); err != nil {
			return "", nil, err
		}
		return e.parts.Store.PeekManifest(d)
	}, image, nil)
	return c
}

func (e *env) isStored(d oci.Digest) bool {
	_, err := e.parts.Store.Stat(d)
	return err == nil
}

// hasAll reports whether all these blobs are on this node's disk.
func (e *env) hasAll(blobs []oci.Descriptor) bool {
	return !slices.ContainsFunc(blobs, func(b oci.Descriptor) bool { return !e.isStored(b.Digest) })
}

// transact runs a catalog transaction with the actions that decide returns. Unlike catalog.Transact, it also returns an
// error if an action is rejected.
func (e *env) transact(ctx context.Context, decide func(catalog.View) ([]catalog.Action, error)) error {
	results, err := e.parts.Catalog.Transact(ctx, decide)
	for _, r := range results {
		err = errors.Join(err, r.Err)
	}
	return err
}

// transactIfNeeded applies the actions that decide returns. Because even an empty transaction writes to the Raft log,
// it first tries decide on this node's replica.
func (e *env) transactIfNeeded(ctx context.Context, decide func(catalog.View) []catalog.Action) error {
	if len(decide(e.parts.Catalog.Local())) == 0 {
		return nil
	}
	return e.transact(ctx, func(v catalog.View) ([]catalog.Action, error) { return decide(v), nil })
}
