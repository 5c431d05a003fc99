package record

import (
	"errors"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

func TestCacheKeyRejectsWrongReferenceType(t *testing.T) {
	digest := oci.Reference{Digest: oci.FromBytes(oci.SHA256, nil)}
	for kind, ref := range map[tracker.Kind]oci.Reference{
		tracker.ResolveTag:    digest,
		tracker.GetManifest:   latest,
		tracker.StatBlob:      latest,
		tracker.ListReferrers: {},
	} {
		_, err := KeyOf(tracker.Query{Kind: kind, Repository: testRepo, Reference: ref})
		if !errors.Is(err, oci.ErrNotFound) {
			t.Errorf("building a cache key for query kind %d and reference %q returned %v; want ErrNotFound",
				kind, ref, err)
		}
	}
}
