//go:build system

package faststart

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/test/images"
)

func (f *farm) testHardLinks(t *testing.T) {
	const name = "docker.io/team/once:1"
	text := f.textLayer(t, "once")
	f.unpack(t, name, f.put(t, name, text))

	f.step(t, "uncached layer", func(t *testing.T, h *host) {
		h.pullAndRun(t, name)
		h.checkHardLinked(t, name, text)
	})

	f.step(t, "cached layer", func(t *testing.T, h *host) {
		h.removeContainer(t)
		h.removeImage(t, name)
		eventually(t, func() error {
			if h.isHardLinked(t, name, text) {
				return fmt.Errorf("%s still has the layer of a removed image", h.Name())
			}
			return nil
		})

		h.pullAndRun(t, name)
		h.checkHardLinked(t, name, text)
		h.checkText(t, "once")
	})
}

// testThreeServers makes all three hosts servers, as is common in a small farm. It checks that they can mount layers
// both before and after one server fails.
func (f *farm) testThreeServers(t *testing.T) {
	serverToken := token.NewSecret().ServerToken().Text()
	f.changeTokens(t, serverToken, serverToken)

	pullNew := func(label, version string) {
		name := "docker.io/team/servers:" + version
		var layers []images.Blob
		for i := range 4 { // Use several layers to spread the unpacking across servers.
			layers = append(layers, f.textLayer(t, fmt.Sprint(version, i)))
		}
		image := f.put(t, name, layers...)

		f.step(t, label, func(t *testing.T, h *host) {
			for _, layer := range image.Layers {
				h.unpackedDigest(t, name, layer)
			}

			h.pullAndRun(t, name)
			h.checkMounted(t, len(image.Layers))
			h.checkText(t, fmt.Sprint(version, len(layers)-1))
			for _, layer := range layers {
				h.checkHardLinked(t, name, layer)
			}
		})
	}

	pullNew("all servers running", "three")
	f.serverNode.Kill()
	pullNew("one server down", "two")
}

// unpackedDigest polls the host's node until a server has unpacked layer, and returns the unpacked layer's digest.
func (h *host) unpackedDigest(t *testing.T, name string, layer images.Blob) (d oci.Digest) {
	t.Helper()
	admin, err := h.Admin()
	must(t, err)

	q := p2pengineapi.LayerQuery{Image: name, Digest: oci.MustDigest(layer.Digest.String())}
	eventually(t, func() error {
		unpacked, body, err := admin.OpenLayer(t.Context(), q)
		if err != nil {
			return err
		}
		d = unpacked.Digest
		return body.Close()
	})
	return d
}

// isHardLinked reports whether any snapshot's EROFS image is a hard link to the unpacked layer in the node's cache.
func (h *host) isHardLinked(t *testing.T, name string, layer images.Blob) bool {
	t.Helper()
	hex := h.unpackedDigest(t, name, layer).Hex()
	// Stat errors can be ignored, because SameFile returns false for a nil FileInfo.
	blob, _ := os.Stat(filepath.Join(h.Dir(), "p2pd/blobs/sha256", hex[:2], hex))

	snapshots, _ := filepath.Glob(filepath.Join(h.SnapshotterDir(), "snapshots/*/layer.erofs"))
	for _, path := range snapshots {
		if image, _ := os.Stat(path); os.SameFile(image, blob) {
			return true
		}
	}
	return false
}

func (h *host) checkHardLinked(t *testing.T, name string, layer images.Blob) {
	t.Helper()
	if !h.isHardLinked(t, name, layer) {
		t.Errorf("no snapshot on %s is hard-linked to the cached copy of layer %s", h.Name(), layer.Digest)
	}
}
