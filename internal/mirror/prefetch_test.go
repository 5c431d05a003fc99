package mirror

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

// manifestWith returns an image manifest with the given number of 1 MiB layers, and the last layer's digest.
func manifestWith(t *testing.T, layers int) (raw []byte, last oci.Digest) {
	t.Helper()
	entry := func(i int) map[string]any {
		last = oci.FromBytes(oci.SHA256, fmt.Append(nil, i))
		return map[string]any{
			"mediaType": "application/vnd.oci.image.layer.v1.tar",
			"digest":    last.String(),
			"size":      1 << 20,
		}
	}

	m := map[string]any{"schemaVersion": 2, "mediaType": oci.MediaTypeOCIManifest, "config": entry(0)}
	var all []any
	for i := range layers {
		all = append(all, entry(i+1))
	}
	m["layers"] = all

	raw, err := json.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	return raw, last
}

func TestPrefetchIgnoresLayersBeyondLimit(t *testing.T) {
	p := newPrefetcher(&resolver{served: newServedManifests()}, nil)
	defer p.stop()

	repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/huge"}
	raw, last := manifestWith(t, 10*maxListedBlobs)
	served := Manifest{Digest: oci.FromBytes(oci.SHA256, raw), MediaType: oci.MediaTypeOCIManifest, Raw: raw}

	p.served.record(repo, served, true)
	recent, _ := p.served.recent.Get(repo)
	if len(recent) != 1 || len(recent[0].listed) != maxListedBlobs || cap(recent[0].listed) > 2*maxListedBlobs {
		t.Fatalf("recorded %d manifests, the first with %d layers; want 1 manifest with %d layers",
			len(recent), len(recent[0].listed), maxListedBlobs)
	}

	if next, _ := p.layersAfter(repo, last); p.served.isListedInOpenManifest(repo, last) || len(next) != 0 {
		t.Error("a layer beyond maxListedBlobs was recorded; want it to be ignored")
	}

	listed := recent[0].listed
	next, _ := p.layersAfter(repo, listed[20].Digest)
	if got := p.largeLayers(next); !slices.Equal(got, listed[21:21+layersAhead]) {
		t.Errorf("selected %d layers to prefetch; want the %d layers that follow the requested layer",
			len(got), layersAhead)
	}
}

// The prefetcher must not keep a manifest's layer media types and URLs in memory, because they can be very long.
func TestPrefetchDoesNotRetainLongManifestFields(t *testing.T) {
	p := newPrefetcher(&resolver{served: newServedManifests()}, nil)
	defer p.stop()

	repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/wordy"}
	long := strings.Repeat("x", 1<<20)
	layer := oci.FromBytes(oci.SHA256, []byte("layer"))
	raw, err := json.Marshal(oci.Manifest{
		Layers: []oci.Descriptor{{MediaType: long, Digest: layer, Size: 7, URLs: []string{long}, ArtifactType: long}},
	})
	if err != nil {
		t.Fatal(err)
	}

	served := Manifest{Digest: oci.FromBytes(oci.SHA256, raw), MediaType: oci.MediaTypeOCIManifest, Raw: raw}
	p.served.record(repo, served, true)
	recent, _ := p.served.recent.Get(repo)
	if got := len(fmt.Sprint(recent)); got > 4<<10 {
		t.Errorf("recorded manifest is %d bytes when formatted; want at most 4 KiB", got)
	}
	if got := p.served.sizeOf(repo, layer); got != 7 {
		t.Errorf("recorded layer size = %d; want 7", got)
	}
}
