package mirror

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

// manifestWith returns an image manifest with that many layers of 1 MiB, and the digest of the last one.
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

func TestOnlyTheFirstLayersOfAHugeManifestAreRemembered(t *testing.T) {
	p := newPrefetcher(&resolver{served: newServedManifests()}, nil)
	defer p.stop()
	repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/huge"}
	raw, last := manifestWith(t, 10*maxListedBlobs)
	served := Manifest{Digest: oci.FromBytes(oci.SHA256, raw), MediaType: oci.MediaTypeOCIManifest, Raw: raw}
	p.served.record(repo, served, true)
	recent, _ := p.served.recent.Get(repo)
	if len(recent) != 1 || len(recent[0].listed) != maxListedBlobs || cap(recent[0].listed) > 2*maxListedBlobs {
		t.Fatalf("%d manifests are remembered, the first with %d layers; want one with %d",
			len(recent), len(recent[0].listed), maxListedBlobs)
	}
	if next, _ := p.layersAfter(repo, last); p.served.isListedInOpenManifest(repo, last) || len(next) != 0 {
		t.Error("a layer beyond the limit is remembered")
	}
	named := recent[0].listed
	next, _ := p.layersAfter(repo, named[20].Digest)
	if got := p.largeLayers(next); !slices.Equal(got, named[21:21+layersAhead]) {
		t.Errorf("a remembered layer starts %d; want the next %d", len(got), layersAhead)
	}
}

func TestRememberedManifestsKeepNoTextsOfTheirDescriptors(t *testing.T) {
	p := newPrefetcher(&resolver{served: newServedManifests()}, nil)
	defer p.stop()
	repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/wordy"}
	long, layer := strings.Repeat("x", 1<<20), oci.FromBytes(oci.SHA256, []byte("layer"))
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
		t.Errorf("the remembered manifest prints as %d bytes; want at most 4 KiB", got)
	}
	if got := p.served.sizeOf(repo, layer); got != 7 {
		t.Errorf("size of the layer = %d; want 7", got)
	}
}
