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
	f.step(t, "just arrived", func(t *testing.T, h *host) {
		h.pullAndRun(t, name)
		h.checkHardLinked(t, name, text)
	})
	f.step(t, "already in the cache", func(t *testing.T, h *host) {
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

// The hosts with engines are servers too, as in a small farm in which all hosts have the server token.
func (f *farm) testThreeServers(t *testing.T) {
	serverToken := token.NewSecret().ServerToken().Text()
	f.changeTokens(t, serverToken, serverToken)
	pullNew := func(version string) {
		name := "docker.io/team/servers:" + version
		var layers []images.Blob
		for i := range 4 { // so that several servers are responsible
			layers = append(layers, f.textLayer(t, fmt.Sprint(version, i)))
		}
		image := f.put(t, name, layers...)
		f.step(t, version, func(t *testing.T, h *host) {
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
	pullNew("three")
	f.serverNode.Kill()
	pullNew("two")
}

// unpackedDigest asks the host's node for a layer until a server has unpacked it.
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

// isHardLinked reports whether a snapshot's image is the same file as the node's blob.
func (h *host) isHardLinked(t *testing.T, name string, layer images.Blob) bool {
	t.Helper()
	hex := h.unpackedDigest(t, name, layer).Hex()
	blob, _ := os.Stat(filepath.Join(h.Dir(), "p2pd/blobs/sha256", hex[:2], hex)) // SameFile is false after an error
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
		t.Errorf("no snapshot on %s is a hard link to the node's file of %s", h.Name(), layer.Digest)
	}
}
