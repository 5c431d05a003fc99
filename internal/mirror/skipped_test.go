package mirror

import (
	"context"
	"encoding/json"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestTouchingAnIndexIsBounded(t *testing.T) {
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
		t.Error("a child was touched after the context had ended")
	}

	s.touchImage(t.Context(), root.Digest)
	if !s.touched.Has(last.Digest) {
		t.Error("child 128 was not touched")
	}
	if s.touched.Has(excess.Digest) {
		t.Error("child 129 was touched")
	}
	if s.touched.Has(grandchild.Digest) {
		t.Error("the child of a nested index was touched")
	}
}
