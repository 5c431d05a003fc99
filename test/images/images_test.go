package images_test

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"
	"github.com/opencontainers/go-digest"
	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/test/images"
)

func readFile(t *testing.T, path string) []byte {
	t.Helper()
	raw, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return raw
}

// decompress returns a layer's uncompressed tar archive. The layer's media type determines the compression format.
func decompress(t *testing.T, b images.Blob) []byte {
	t.Helper()
	raw := readFile(t, b.Path)
	var r io.Reader = bytes.NewReader(raw)

	switch {
	case strings.HasSuffix(b.MediaType, "gzip"):
		z, err := gzip.NewReader(r)
		if err != nil {
			t.Fatal(err)
		}
		r = z
	case strings.HasSuffix(b.MediaType, "zstd"):
		z, err := zstd.NewReader(r)
		if err != nil {
			t.Fatal(err)
		}
		defer z.Close()
		r = z
	}

	archive, err := io.ReadAll(r)
	if err != nil {
		t.Fatal(err)
	}
	return archive
}

func tarEntries(t *testing.T, archive []byte) map[string]string {
	t.Helper()
	found := map[string]string{}
	r := tar.NewReader(bytes.NewReader(archive))
	for {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			return found
		}
		if err != nil {
			t.Fatal(err)
		}

		content, err := io.ReadAll(r)
		if err != nil {
			t.Fatal(err)
		}
		found[h.Name] = string(content) + h.Linkname
	}
}

func TestBuildReportsCorrectDigestsAndSizes(t *testing.T) {
	for _, compression := range []images.Compression{images.Plain, images.Gzip, images.GzipStored, images.Zstd} {
		for _, docker := range []bool{false, true} {
			spec := images.Spec{Layers: images.RandomLayers(7, 100_000, 5000), Compression: compression, Docker: docker}
			image, err := images.Build(t.Context(), t.TempDir(), spec)
			if err != nil {
				t.Fatalf("Build(%s, docker=%v): %v", compression, docker, err)
			}
			if got := digest.FromBytes(image.Raw); got != image.Digest {
				t.Errorf("manifest digest = %s; want %s", image.Digest, got)
			}

			if got := digest.FromBytes(readFile(t, image.Config.Path)); got != image.Config.Digest {
				t.Errorf("config digest = %s; want %s", image.Config.Digest, got)
			}
			var config v1.Image
			if err := json.Unmarshal(readFile(t, image.Config.Path), &config); err != nil {
				t.Fatal(err)
			}

			if len(image.Layers) != len(spec.Layers) {
				t.Fatalf("Build() returned %d layers; want %d", len(image.Layers), len(spec.Layers))
			}
			for i, l := range image.Layers {
				raw := readFile(t, l.Path)
				if got := digest.FromBytes(raw); got != l.Digest || int64(len(raw)) != l.Size {
					t.Errorf("%s layer %d: file has size %d and digest %s; want %d and %s",
						compression, i, len(raw), got, l.Size, l.Digest)
				}

				archive := decompress(t, l)
				if got := digest.FromBytes(archive); got != config.RootFS.DiffIDs[i] {
					t.Errorf("%s layer %d: diff ID = %s; want %s", compression, i, config.RootFS.DiffIDs[i], got)
				}
				if got := len(tarEntries(t, archive)); got != 1 {
					t.Errorf("%s layer %d contains %d files; want 1", compression, i, got)
				}
			}
		}
	}
}

// Random builds layers of exactly the requested sizes, and the seed determines their content. It rejects sizes that
// are too small for a tar archive.
func TestRandomImageHonorsLayerSizesAndSeed(t *testing.T) {
	first, err := images.Random(t.TempDir(), 1, 1<<20, 2048, 777_777)
	if err != nil {
		t.Fatal(err)
	}
	for i, want := range []int64{1 << 20, 2048, 777_777} {
		if got := first.Layers[i].Size; got != want {
			t.Errorf("layer %d has %d bytes; want %d", i, got, want)
		}
	}

	again, err := images.Random(t.TempDir(), 1, 1<<20, 2048, 777_777)
	if err != nil {
		t.Fatal(err)
	}
	other, err := images.Random(t.TempDir(), 2, 1<<20, 2048, 777_777)
	if err != nil {
		t.Fatal(err)
	}

	if first.Digest != again.Digest {
		t.Errorf("Random() with the same seed returned digests %s and %s; want equal digests",
			first.Digest, again.Digest)
	}
	if first.Digest == other.Digest {
		t.Error("Random() returned the same digest for seeds 1 and 2; want different digests")
	}

	if _, err := images.Random(t.TempDir(), 1, 100); err == nil || !strings.Contains(err.Error(), "below the minimum") {
		t.Errorf("Random() with a 100-byte layer returned %v; want a minimum size error", err)
	}
}

func TestRandomImageUsesBoundedMemoryForLargeLayer(t *testing.T) {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	if _, err := images.Random(t.TempDir(), 1, 64<<20); err != nil {
		t.Fatal(err)
	}
	runtime.ReadMemStats(&after)

	if got := after.TotalAlloc - before.TotalAlloc; got > 4<<20 {
		t.Errorf("building a 64 MiB layer allocated %d bytes; want at most 4 MiB", got)
	}
}

func TestBuildPreservesFilesAndSymlinks(t *testing.T) {
	srcDir := t.TempDir()
	for name, text := range map[string]string{"a/one": "1", "a/b/two": "22", "three": "333"} {
		path := filepath.Join(srcDir, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Symlink("one", filepath.Join(srcDir, "a/link")); err != nil {
		t.Fatal(err)
	}

	image, err := images.Build(t.Context(), t.TempDir(),
		images.Spec{Docker: true, Compression: images.Gzip, Layers: []images.Layer{
			{Files: []string{filepath.Join(srcDir, "a")}}, {Files: []string{filepath.Join(srcDir, "three")}},
		}})
	if err != nil {
		t.Fatal(err)
	}
	if image.MediaType != images.DockerManifest || len(image.Layers) != 2 {
		t.Fatalf("Build() returned %s with %d layers; want a Docker schema 2 manifest with 2 layers",
			image.MediaType, len(image.Layers))
	}

	root := strings.TrimPrefix(srcDir, "/") + "/"
	got := tarEntries(t, decompress(t, image.Layers[0]))
	for name, want := range map[string]string{"a/": "", "a/one": "1", "a/b/": "", "a/b/two": "22", "a/link": "one"} {
		if content, ok := got[root+name]; !ok || content != want {
			t.Errorf("tar entry %s = %q (found: %v); want %q", name, content, ok, want)
		}
	}
	if content := tarEntries(t, decompress(t, image.Layers[1]))[root+"three"]; content != "333" {
		t.Errorf(`tar entry "three" = %q; want "333"`, content)
	}
}

func TestUniqueBytesCountsSharedLayersOnce(t *testing.T) {
	dir := t.TempDir()
	one, err := images.Random(dir, 1, 10_000, 20_000)
	if err != nil {
		t.Fatal(err)
	}
	more, err := images.Random(dir, 2, 30_000)
	if err != nil {
		t.Fatal(err)
	}
	two, err := images.Assemble(dir, images.Spec{}, append(one.Layers[:1:1], more.Layers...))
	if err != nil {
		t.Fatal(err)
	}

	want := one.UniqueBytes() + two.UniqueBytes() - 10_000
	if got := images.UniqueBytes(one, two); got != want {
		t.Errorf("UniqueBytes(one, two) = %d; want %d", got, want)
	}

	index, err := images.Index(one, two)
	if err != nil {
		t.Fatal(err)
	}
	if got := index.UniqueBytes(); got != want+index.Size {
		t.Errorf("index.UniqueBytes() = %d; want %d", got, want+index.Size)
	}
	if got := len(index.Blobs()); got != 5 {
		t.Errorf("len(index.Blobs()) = %d; want 5 (3 layers and 2 configs)", got)
	}
}

func BenchmarkRandom(b *testing.B) {
	const size = 256 << 20
	b.SetBytes(size)
	dir := b.TempDir()
	for b.Loop() {
		if _, err := images.Random(dir, 1, size); err != nil {
			b.Fatal(err)
		}
	}
}
