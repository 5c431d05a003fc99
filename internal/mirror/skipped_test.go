package mirror

import (
	"context"
	"encoding/json"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

// Marking an index as recently used visits at most 128 child manifests and does not descend into nested indexes.
func TestMarkingIndexAsUsedLimitsTraversal(t *testing.T) {
	names := newTestMirror(t).access.names
	putIndex := func(note string, children ...oci.Descriptor) oci.Descriptor {
		raw, err := json.Marshal(map[string]any{"schemaVersion": 2, "manifests": children, "note": note})
		if err != nil {
			t.Fatal(err)
		}

		d := oci.FromBytes(oci.SHA256, raw)
		if err := names.store.PutManifest(d, raw, blobstore.Origin{MediaType: oci.MediaTypeOCIIndex}); err != nil {
			t.Fatal(err)
		}
		return oci.Descriptor{MediaType: oci.MediaTypeOCIIndex, Digest: d, Size: int64(len(raw))}
	}

	grandchild := putIndex("grandchild")
	last := putIndex("last")
	excess := putIndex("excess")
	children := slices.Repeat([]oci.Descriptor{putIndex("child", grandchild)}, 127)
	root := putIndex("root", append(children, last, excess)...)

	s := newSkippedLayers(names)
	stopped, stop := context.WithCancel(t.Context())
	stop()
	s.touchImage(stopped, root.Digest)
	if s.touched.Has(last.Digest) {
		t.Error("child manifest was marked as used after the context was cancelled; want it skipped")
	}

	s.touchImage(t.Context(), root.Digest)
	if !s.touched.Has(last.Digest) {
		t.Error("child manifest 128 was not marked as used; want the first 128 marked")
	}
	if s.touched.Has(excess.Digest) {
		t.Error("child manifest 129 was marked as used; want only the first 128 marked")
	}
	if s.touched.Has(grandchild.Digest) {
		t.Error("child of a nested index was marked as used; want only direct children marked")
	}
}
