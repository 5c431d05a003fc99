package hosted

import (
	"context"
	"fmt"

	"github.com/pullonce/pullonce/internal/oci"
)

// MaxNesting is the number of index levels that an image may have. Pushes, exports and imports share this limit, so
// that every pushed image can be backed up.
const MaxNesting = 8

// ErrNestedTooDeeply means that an image exceeds MaxNesting. It wraps oci.ErrManifestInvalid.
var ErrNestedTooDeeply = fmt.Errorf("%w: indexes are nested more than %d levels deep",
	oci.ErrManifestInvalid, MaxNesting)

// CheckNesting returns ErrNestedTooDeeply if m would exceed MaxNesting in repo. It must be called on a server.
func (r *Registry) CheckNesting(ctx context.Context, repo oci.Repository, m PushedManifest) error {
	if !m.Manifest.Index() {
		return nil
	}
	v, err := r.catalog.Latest(ctx)
	if err != nil {
		return err
	}

	level := digestsOf(m.Manifest.Manifests)
	for depth := 1; len(level) > 0; depth++ {
		var next []oci.Digest
		seen := map[oci.Digest]bool{}
		for _, d := range level {
			child, isManifest := v.Manifest(repo.Path, d)
			if isManifest && depth > MaxNesting {
				return ErrNestedTooDeeply
			}
			if isManifest && !seen[d] && oci.IsIndexType(child.Descriptor.MediaType) {
				seen[d] = true
				next = append(next, child.Blobs...)
			}
		}
		level = next
	}
	return nil
}
