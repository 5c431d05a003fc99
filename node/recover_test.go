package node

import (
	"errors"
	"fmt"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
)

// pushIndex pushes an empty index to the repository app, and returns its digest. name makes the digest unique.
func pushIndex(t *testing.T, n *Node, name string, tags ...string) oci.Digest {
	t.Helper()
	raw := fmt.Appendf(nil, `{"schemaVersion":2,"mediaType":%q,"manifests":[],"annotations":{"name":%q}}`, oci.MediaTypeOCIIndex, name)
	m := hosted.PushedManifest{Digest: oci.FromBytes(oci.SHA256, raw), MediaType: oci.MediaTypeOCIIndex, Raw: raw, Tags: tags}
	var err error
	m.Manifest, err = oci.ParseManifest(m.MediaType, raw)
	if err := errors.Join(err, n.hosted.PutManifest(t.Context(), oci.Repository{Upstream: n.cfg.Hosted.Prefix, Path: "app"}, m)); err != nil {
		t.Fatal(err)
	}
	return m.Digest
}

// The changes go to the catalog directly, as those of a member that sends no notes.
func TestARecoveryUndoesNoChangeThatTheOldCatalogKnows(t *testing.T) {
	n := runNode(t)
	ctx, o := t.Context(), adminBackend{n}
	kept, deleted := pushIndex(t, n, "kept", "deleted"), pushIndex(t, n, "deleted", "of-deleted", "moved")
	for _, do := range []catalog.Action{
		catalog.DeleteTag{Repository: "app", Tag: "deleted"},
		catalog.PutTag{Repository: "app", Tag: "moved", Digest: kept},
		catalog.DeleteManifest{Repository: "app", Digest: deleted},
	} {
		if err := o.apply(ctx, do); err != nil {
			t.Fatal(err)
		}
	}
	if r, err := o.RecoverCatalog(ctx, adminapi.Recovery{Force: true}); err != nil || r.Manifests != 1 || r.Tags != 1 {
		t.Errorf("RecoverCatalog = %+v, %v; want 1 manifest and 1 tag", r, err)
	}
	if tag, _, err := n.catalog.Tag(ctx, "app", "moved", false); tag.Digest != kept {
		t.Errorf("the moved tag = %s, %v; want %s", tag.Digest, err, kept)
	}
}
