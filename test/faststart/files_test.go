//go:build system

package faststart

import (
	"archive/tar"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/opencontainers/go-digest"
	"github.com/opencontainers/image-spec/identity"

	"github.com/pullonce/pullonce/test/images"
)

func (f *farm) testRandomLayers(t *testing.T) {
	g := newGenerator(*seed)
	var layers []images.Blob
	for _, packing := range []images.Compression{images.Gzip, images.Zstd, images.Plain, images.Zstd, images.Gzip} {
		layers = append(layers, f.layer(t, packing, g.layer()...))
	}
	f.compare(t, "docker.io/team/random:1", layers, "/tree", "/implicit")
}

func (f *farm) testRealTrees(t *testing.T) {
	// Each Debian system has these: scripts, libraries, programs, symbolic links and a setuid bit.
	trees, _ := filepath.Glob("/usr/lib/*/perl-base")
	trees = append(trees, "/usr/lib/apt", "/etc/alternatives", "/usr/bin/su")
	f.compare(t, "docker.io/team/real:1", []images.Blob{f.pack(t, images.Gzip, images.Layer{Files: trees})}, trees...)
}

// compare fails the test unless both engines mount all layers, and show the same files below the paths as without fast
// start.
func (f *farm) compare(t *testing.T, name string, layers []images.Blob, paths ...string) {
	t.Helper()
	image := f.put(t, name, layers...)
	f.unpack(t, name, image)
	f.eachEngine(t, func(t *testing.T, h *host) {
		h.pullAndRun(t, name)
		h.checkMounted(t, len(image.Layers))
		h.ordinary.pullAndRun(t, name)
		h.checkSameFiles(t, paths...)
	})
}

// The attacker's image comes first, and the server has unpacked its layer.
func (f *farm) testForgedImages(t *testing.T) {
	const victim, attacker = "docker.io/team/victim:1", "docker.io/mallory/attack:"
	good, evil := f.textLayer(t, "good"), f.textLayer(t, "evil")
	f.unpack(t, victim, f.put(t, victim, good))
	f.unpack(t, attacker+"honest", f.put(t, attacker+"honest", evil))

	forged := evil
	forged.DiffID = good.DiffID
	f.put(t, attacker+"diff-id", forged)
	forged.Annotations = f.labelsOf(t, attacker+"honest", evil)
	f.put(t, attacker+"diff-id-and-labels", forged)
	labelled := evil
	labelled.Annotations = f.labelsOf(t, victim, good)
	f.put(t, attacker+"labels", labelled)

	f.eachEngine(t, func(t *testing.T, h *host) {
		for _, tag := range []string{"diff-id", "diff-id-and-labels"} {
			if err := h.pull(t.Context(), attacker+tag); err == nil || !strings.Contains(err.Error(), "wrong diff id") {
				t.Errorf("pull of %s = %v; want the engine's error about a wrong diff id", attacker+tag, err)
			}
		}
		h.pullAndRun(t, attacker+"labels")
		h.checkText(t, "evil")
		h.pullAndRun(t, victim)
		h.checkText(t, "good")
		h.checkMounted(t, 2)
	})
}

// labelsOf returns the labels that containerd gives the snapshotter for the second layer of an image. containerd also
// passes on annotations of a layer that have such names.
func (f *farm) labelsOf(t *testing.T, name string, layer images.Blob) map[string]string {
	return map[string]string{
		"containerd.io/snapshot.ref": identity.ChainID([]digest.Digest{
			f.base.DiffID, layer.DiffID,
		}).String(),
		"containerd.io/snapshot/diff-id":             layer.DiffID.String(),
		"containerd.io/snapshot/cri.image-ref":       name,
		"containerd.io/snapshot/cri.layer-digest":    layer.Digest.String(),
		"containerd.io/snapshot/cri.image-layers":    layer.Digest.String(),
		"containerd.io/snapshot/cri.manifest-digest": f.image(t, layer).Digest.String(),
	}
}

// The engine does with a refused layer what it does without fast start: it unpacks the layer, or fails.
func (f *farm) testHostileLayers(t *testing.T) {
	const repo = "docker.io/mallory/hostile:"
	outside := filepath.Join(f.Dir(), "outside")
	must(t, os.Mkdir(outside, 0o777))
	root, tree := strings.Repeat("../", 20), directory("tree")
	layers := map[string]images.Blob{
		"dot-dot": f.layer(t, images.Gzip, tree, file(root+outside+"/file", "escaped")),
		"absolute-symlink": f.layer(t, images.Gzip, tree, linkEntry(tar.TypeSymlink, "tree/out", outside),
			file("tree/out/file", "escaped")),
		"relative-symlink": f.layer(t, images.Gzip, tree, linkEntry(tar.TypeSymlink, "tree/out", root+outside),
			file("tree/out/file", "escaped")),
		"hard-link": f.layer(t, images.Gzip, tree, linkEntry(tar.TypeLink, "tree/stolen", root+"etc/passwd")),
	}
	for tag, layer := range layers {
		f.checkRefused(t, repo+tag, layer)
	}
	// No engine gets the bomb, because it would write all of it.
	f.checkRefused(t, repo+"bomb", f.pack(t, images.Zstd, images.Layer{Write: writeBomb}))

	t.Cleanup(func() {
		if escaped, err := os.ReadDir(outside); err != nil || len(escaped) > 0 {
			t.Errorf("files outside of the layers: %v, %v", escaped, err)
		}
	})
	f.eachEngine(t, func(t *testing.T, h *host) {
		for tag := range layers {
			got, want := h.pull(t.Context(), repo+tag), h.ordinary.pull(t.Context(), repo+tag)
			if (got == nil) != (want == nil) {
				t.Fatalf("pull of %s = %v; without fast start it is %v", tag, got, want)
			}
		}
		h.run(t, repo+"absolute-symlink")
		h.checkMounted(t, 1)
		h.ordinary.run(t, repo+"absolute-symlink")
		h.checkSameFiles(t, "/tree", "/tree/out/file")
	})
}

// checkRefused adds an image with the layer to the hub, and fails the test unless the server refuses to unpack it.
func (f *farm) checkRefused(t *testing.T, name string, layer images.Blob) {
	t.Helper()
	f.put(t, name, layer)
	f.warm(t, name)
	if outcome := f.awaitOutcome(t, layer); !strings.Contains(outcome, "cannot be unpacked") {
		t.Fatalf("the server logs %q for %s; want a refusal", outcome, name)
	}
}

func (f *farm) testPrivateLayers(t *testing.T) {
	const private, thief = "docker.io/team/private:", "docker.io/mallory/thief:"
	f.hub.SetReaders("team/private", alice.User)
	secret := f.textLayer(t, "secret")
	f.put(t, private+"secret", secret)
	f.put(t, private+"empty")
	labelled := secret
	labelled.Annotations = f.labelsOf(t, private+"secret", secret)
	f.put(t, thief+"digest", secret)
	f.put(t, thief+"labels", labelled)
	must(t, f.hub.DeleteBlob("mallory/thief", secret.Digest))

	// The first pull makes the server unpack the layer. Then the engine forgets the layer, and that host's node does
	// not.
	must(t, f.cri.pullAs(t.Context(), alice, private+"secret"))
	f.awaitUnpacked(t, secret)
	f.cri.removeImage(t, private+"secret")
	eventually(t, func() error {
		if slices.Contains(f.cri.blobs(t), secret.Digest.String()) {
			return errors.New("containerd still has the layer")
		}
		return nil
	})

	f.eachEngine(t, func(t *testing.T, h *host) {
		// The node now knows a login for the private repository.
		must(t, h.pullAs(t.Context(), alice, h.localName(private+"empty")))
		for _, name := range []string{private + "secret", thief + "digest", thief + "labels"} {
			if err := h.pull(t.Context(), name); err == nil {
				t.Fatalf("an anonymous pull of %s works", name)
			}
		}
		must(t, h.pullAs(t.Context(), alice, h.localName(private+"secret")))
		h.run(t, h.localName(private+"secret"))
		h.checkText(t, "secret")
		h.checkMounted(t, 2)
	})
}
