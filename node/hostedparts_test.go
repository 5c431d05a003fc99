package node

import (
	"errors"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

func TestTheCatalogKnowsTheSizeOfAHostedBlob(t *testing.T) {
	n := runNode(t)
	d := oci.FromBytes(oci.SHA256, []byte("hosted"))
	if r, err := n.catalog.Apply(t.Context(), "", catalog.LinkBlob{Repository: "app", Digest: d, Size: 6}); errors.Join(err, r.Err) != nil {
		t.Fatal(errors.Join(err, r.Err))
	}
	q := tracker.Question{Kind: tracker.StatBlob, Repository: oci.Repository{Upstream: n.cfg.Hosted.Prefix, Path: "app"}}
	q.Reference.Digest = d
	if a, err := n.mirror.Document(t.Context(), q); err != nil || a.Size != 6 {
		t.Errorf("size of a hosted blob = %d, %v; want 6", a.Size, err)
	}
	q.Reference.Digest = oci.FromBytes(oci.SHA256, []byte("nobody's"))
	if _, err := n.mirror.Document(t.Context(), q); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("size of a blob that the repository does not have: %v; want %v", err, oci.ErrNotFound)
	}
}
