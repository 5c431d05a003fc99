//go:build system

package e2e

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
)

// checkDownloadedOnce checks that the registry sent each of the images' blobs and manifests exactly once, and sent no
// other blobs.
func checkDownloadedOnce(t *testing.T, registry *hub.Hub, repo map[string]*images.Image) {
	t.Helper()
	stats := registry.Stats()
	want := map[string]int64{}
	manifests := map[string]bool{}
	for _, image := range repo {
		for _, b := range image.Blobs() {
			want[b.Digest.String()] = b.Size
		}
		for _, m := range image.Manifests() {
			manifests[m.Digest.String()] = true
		}
	}

	for digest, size := range want {
		if got := stats.Blobs[digest].Bytes; got != size {
			t.Errorf("blob %s: upstream sent %d bytes in %d requests; want %d bytes",
				digest, got, stats.Blobs[digest].Gets, size)
		}
	}
	for digest, counted := range stats.Blobs {
		if want[digest] == 0 && counted.Bytes > 0 {
			t.Errorf("blob %s: upstream sent %d bytes; want 0 because no client requested it", digest, counted.Bytes)
		}
	}

	for digest, n := range manifestGets(stats, repo) {
		if n != 1 {
			t.Errorf("manifest %s: upstream received %d GET requests; want 1; all manifest requests: %v",
				digest, n, stats.Manifests)
		}
		delete(manifests, digest)
	}
	if len(manifests) > 0 {
		t.Errorf("upstream received no GET requests for manifests %v; want 1 each", manifests)
	}
}

// manifestGets returns the number of GET requests by manifest digest. It counts requests by tag and by digest together.
func manifestGets(stats hub.Stats, repo map[string]*images.Image) map[string]int64 {
	tags := map[string]string{}
	for reference, image := range repo {
		tags[reference] = image.Digest.String()
	}

	gets := map[string]int64{}
	for reference, counted := range stats.Manifests {
		digest, tagged := tags[reference]
		if !tagged {
			_, digest, _ = strings.Cut(reference, "@")
		}
		if counted.Gets > 0 {
			gets[digest] += counted.Gets
		}
	}
	return gets
}
