package mirror

import (
	"context"
	"errors"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer"
)

// UnpackedLayer opens the unpacked layer d of size bytes, from this node's disk or from other nodes. It checks no permission: the
// caller has done that for the original layer. The caller closes the Blob.
func (m *Mirror) UnpackedLayer(ctx context.Context, d oci.Digest, size int64) (Blob, error) {
	b, err := m.openStored(oci.UnpackedLayers(), d)
	if !errors.Is(err, errNotStored) {
		return b, err
	}
	return m.openArriving(ctx, transfer.Want{Repository: oci.UnpackedLayers(), Digest: d, Size: size})
}

// FetchForPeer blocks until this node has a blob that another node has named. A private blob must have been confirmed to some node
// before. Otherwise an agent could read any private blob with this node's credential (P12).
func (c Images) FetchForPeer(ctx context.Context, repo oci.Repository, blob oci.Descriptor) error {
	if c.m.isStored(blob.Digest) {
		return nil
	}
	s := blobSubject(repo, blob.Digest)
	if repo = c.m.sourceOf(ctx, s); !c.m.hosts(repo) {
		if _, err := c.m.lookUp(ctx, s, withoutCredentials); err != nil && !c.wasConfirmed(ctx, s) {
			return err
		}
	}
	return c.fetchBytes(ctx, repo, blob)
}
