package rollout

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

// A storedManifest is an image manifest in a cache's store.
type storedManifest struct {
	t      *testing.T
	cache  *cache
	digest oci.Digest
	raw    []byte
	file   string
}

// storeManifest opens a new cache with one manifest, whose config has the size 7.
func storeManifest(t *testing.T, layers int) storedManifest {
	t.Helper()
	dir := t.TempDir()
	blob := fmt.Sprintf(`{"digest":%q,"size":7}`, oci.FromBytes(oci.SHA256, nil))
	raw := fmt.Appendf(nil, `{"schemaVersion":2,"config":%s,"layers":[%s]}`,
		blob, strings.TrimSuffix(strings.Repeat(blob+",", layers), ","))

	m := storedManifest{t: t, cache: openCache(t, dir), digest: oci.FromBytes(oci.SHA256, raw), raw: raw}
	hex := strings.TrimPrefix(m.digest.String(), "sha256:")
	m.file = filepath.Join(dir, "blobs", "sha256", hex[:2], hex)

	repo := oci.Repository{Upstream: oci.DockerHub, Path: "team/app"}
	origin := blobstore.Origin{Repository: repo, MediaType: oci.MediaTypeOCIManifest}
	if err := m.cache.deps.Store.PutManifest(m.digest, raw, origin); err != nil {
		t.Fatal(err)
	}
	return m
}

// setConfigSize changes the manifest's file without the store's knowledge, which shows whether a listing reads it.
func (m storedManifest) setConfigSize(size int) {
	m.t.Helper()
	if err := os.Chmod(m.file, 0o600); err != nil {
		m.t.Fatal(err)
	}
	changed := bytes.Replace(m.raw, []byte(`"size":7`), fmt.Appendf(nil, `"size":%d`, size), 1)
	if err := os.WriteFile(m.file, changed, 0o600); err != nil {
		m.t.Fatal(err)
	}
}

// wantConfigSize lists the stored images. A size of 0 means that the manifest must not be listed.
func (m storedManifest) wantConfigSize(when string, want int64) {
	m.t.Helper()
	var got int64
	err := m.cache.eachStored(m.t.Context(), oci.Image{}, func(_ []oci.Image, c content) { got = c.blobs[0].Size })
	if got != want || err != nil {
		m.t.Errorf("config size %s = %d, %v; want %d", when, got, err, want)
	}
}

func TestListingReadsManifestOnce(t *testing.T) {
	m := storeManifest(t, 1)
	m.wantConfigSize("in the first listing", 7)

	m.setConfigSize(8)
	m.wantConfigSize("in the second listing", 7)
	m.wantConfigSize("in the third listing", 7)

	if err := m.cache.deps.Store.DeleteCached(m.digest); err != nil {
		t.Fatal(err)
	}
	m.wantConfigSize("after the deletion", 0)
	if left := m.cache.outlines; len(left.byDigest) != 0 || left.parts != 0 {
		t.Errorf("%d outlines with %d parts remain after the deletion; want none", len(left.byDigest), left.parts)
	}
}

func TestListingForgetsDamagedManifest(t *testing.T) {
	m := storeManifest(t, 1)
	m.setConfigSize(8)
	m.wantConfigSize("in the damaged manifest", 8)

	m.setConfigSize(7)
	m.wantConfigSize("after the repair", 7)
}

// Any client can fill the cache with manifests (P4).
func TestListingRemembersWithinLimits(t *testing.T) {
	for name, tc := range map[string]struct{ layers, partsBefore int }{
		"huge manifest": {maxPartsPerOutline, 0},
		"no room":       {1, maxRememberedParts - 1},
	} {
		t.Run(name, func(t *testing.T) {
			m := storeManifest(t, tc.layers)
			m.cache.outlines.parts = tc.partsBefore
			m.wantConfigSize("in the first listing", 7)

			m.setConfigSize(8)
			m.wantConfigSize("in the second listing", 8)
		})
	}
}
