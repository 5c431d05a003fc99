//go:build system

package images_test

import (
	"os/exec"
	"strings"
	"testing"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/needs"
)

// Skopeo can copy images in each format from the mock registry. It verifies every digest and, when it writes a Docker
// archive, also decompresses the layers and verifies their diff IDs.
func TestSystemSkopeoCopiesAllFormats(t *testing.T) {
	skopeo := needs.Program(t, "skopeo")
	h, err := hub.Start(hub.Config{})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = h.Close() }()

	dir := t.TempDir()
	layers := images.RandomLayers(1, 300_000, 5000)
	amd := v1.Platform{OS: "linux", Architecture: "amd64"}
	for name, spec := range map[string]images.Spec{
		"schema2":      {Layers: layers, Docker: true, Compression: images.Gzip, Platform: amd},
		"schema2plain": {Layers: layers, Docker: true, Compression: images.Plain, Platform: amd},
		"oci":          {Layers: layers, Compression: images.GzipStored, Platform: amd},
		"ociplain":     {Layers: layers, Platform: amd},
		"ocizstd":      {Layers: layers, Compression: images.Zstd, Platform: amd},
		"files": {
			Layers:      []images.Layer{{Files: []string{"/etc/os-release", "/etc/hostname"}}},
			Docker:      true,
			Compression: images.Gzip,
			Platform:    amd,
		},
	} {
		image, err := images.Build(t.Context(), dir, spec)
		if err != nil {
			t.Fatal(err)
		}

		index, err := images.Index(image)
		if err != nil {
			t.Fatal(err)
		}
		if err := index.AddTo(h, "library/"+name, "1"); err != nil {
			t.Fatal(err)
		}

		to := "docker-archive:" + dir + "/" + name + ".tar:x:1"
		if spec.Compression == images.Zstd {
			to = "dir:" + dir + "/" + name // The Docker archive format does not support zstd.
		}
		out, err := exec.CommandContext(t.Context(), skopeo, "copy", "--insecure-policy", "--src-tls-verify=false",
			"--override-os=linux", "--override-arch=amd64", "docker://"+h.Host()+"/library/"+name+":1",
			to).CombinedOutput()
		if err != nil {
			t.Errorf("skopeo copy of image %s failed: %v\n%s", name, err, strings.TrimSpace(string(out)))
		}
	}
}
