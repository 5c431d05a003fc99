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
	"github.com/pullonce/pullonce/test/systemtest"
)

func (f *farm) testRandomLayers(t *testing.T) {
	g := newGenerator(*seed)
	var layers []images.Blob
	for _, c := range []images.Compression{images.Gzip, images.Zstd, images.Plain, images.Zstd, images.Gzip} {
		layers = append(layers, f.layer(t, c, g.layer()...))
	}
	f.compare(t, "docker.io/team/random:1", layers, "/tree", "/implicit")
}

func (f *farm) testSystemFiles(t *testing.T) {
	// These paths exist on every Debian system. They include scripts, libraries, symbolic links and a setuid binary.
	trees, _ := filepath.Glob("/usr/lib/*/perl-base")
	trees = append(trees, "/usr/lib/apt", "/etc/alternatives", "/usr/bin/su")
	f.compare(t, "docker.io/team/real:1",
		[]images.Blob{f.buildLayer(t, images.Gzip, images.Layer{Files: trees})}, trees...)
}

// compare runs an image with the given layers on both engines. It checks that all layers are mounted and that the
// files under paths are identical with and without fast start.
func (f *farm) compare(t *testing.T, name string, layers []images.Blob, paths ...string) {
	t.Helper()
	image := f.put(t, name, layers...)
	f.unpack(t, name, image)

	f.eachEngine(t, func(t *testing.T, h *host) {
		h.pullAndRun(t, name)
		h.checkMounted(t, len(image.Layers))
		h.baseline.pullAndRun(t, name)
		h.checkSameFiles(t, paths...)
	})
}

// testForgedImages checks that a malicious image cannot replace a layer of another image by copying that layer's diff
// ID or snapshot labels, even if the host pulls the malicious image first.
func (f *farm) testForgedImages(t *testing.T) {
	const victim, attacker = "docker.io/team/victim:1", "docker.io/mallory/attack:"
	good, evil := f.textLayer(t, "good"), f.textLayer(t, "evil")
	f.unpack(t, victim, f.put(t, victim, good))
	f.unpack(t, attacker+"honest", f.put(t, attacker+"honest", evil))

	forged := evil
	forged.DiffID = good.DiffID
	f.put(t, attacker+"diff-id", forged)
	forged.Annotations = f.snapshotLabels(t, attacker+"honest", evil)
	f.put(t, attacker+"diff-id-and-labels", forged)
	labelled := evil
	labelled.Annotations = f.snapshotLabels(t, victim, good)
	f.put(t, attacker+"labels", labelled)

	f.eachEngine(t, func(t *testing.T, h *host) {
		for _, tag := range []string{"diff-id", "diff-id-and-labels"} {
			if err := h.pull(t.Context(), attacker+tag); err == nil || !strings.Contains(err.Error(), "wrong diff id") {
				t.Errorf("pull of forged image %s returned %v; want a \"wrong diff id\" error", attacker+tag, err)
			}
		}

		h.pullAndRun(t, attacker+"labels")
		h.checkText(t, "evil")

		h.pullAndRun(t, victim)
		h.checkText(t, "good")
		h.checkMounted(t, 2)
	})
}

// snapshotLabels returns the labels that containerd passes to the snapshotter for an image's second layer. An attacker
// can forge them, because containerd also forwards layer annotations that have these keys.
func (f *farm) snapshotLabels(t *testing.T, name string, layer images.Blob) map[string]string {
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

// testMaliciousLayers checks that the server rejects path traversal attacks and decompression bombs. The engine then
// handles a rejected layer as it would without fast start: it either unpacks the layer itself or fails the pull.
func (f *farm) testMaliciousLayers(t *testing.T) {
	const repo = "docker.io/mallory/hostile:"
	outside := filepath.Join(f.Dir(), "outside")
	must(t, os.Mkdir(outside, 0o777))
	root := strings.Repeat("../", 20)
	tree := directory("tree")
	layers := map[string]images.Blob{
		"dot-dot": f.layer(t, images.Gzip, tree, file(root+outside+"/file", "escaped")),
		"absolute-symlink": f.layer(t, images.Gzip, tree, linkEntry(tar.TypeSymlink, "tree/out", outside),
			file("tree/out/file", "escaped")),
		"relative-symlink": f.layer(t, images.Gzip, tree, linkEntry(tar.TypeSymlink, "tree/out", root+outside),
			file("tree/out/file", "escaped")),
		"hard-link": f.layer(t, images.Gzip, tree, linkEntry(tar.TypeLink, "tree/stolen", root+"etc/passwd")),
	}

	for tag, layer := range layers {
		f.checkRejected(t, repo+tag, layer)
	}

	// Test the decompression bomb on the server only, because an engine would extract all of it to disk.
	f.checkRejected(t, repo+"bomb", f.buildLayer(t, images.Zstd, images.Layer{Write: writeBomb}))

	t.Cleanup(func() {
		if escaped, err := os.ReadDir(outside); err != nil || len(escaped) > 0 {
			t.Errorf("directory targeted by malicious layers contains %v (read error: %v); want no files", escaped, err)
		}
	})

	f.eachEngine(t, func(t *testing.T, h *host) {
		for tag := range layers {
			got, want := h.pull(t.Context(), repo+tag), h.baseline.pull(t.Context(), repo+tag)
			if (got == nil) != (want == nil) {
				t.Fatalf("pull of image %s returned %v; want the same result as without fast start: %v", tag, got, want)
			}
		}

		h.run(t, repo+"absolute-symlink")
		h.checkMounted(t, 1)
		h.baseline.run(t, repo+"absolute-symlink")
		h.checkSameFiles(t, "/tree", "/tree/out/file")
	})
}

// checkRejected adds an image that contains layer to the mock registry and checks that the server rejects the layer.
func (f *farm) checkRejected(t *testing.T, name string, layer images.Blob) {
	t.Helper()
	f.put(t, name, layer)
	f.warm(t, name)
	if outcome := f.awaitOutcome(t, layer); !strings.Contains(outcome, "cannot be unpacked") {
		t.Fatalf("server logged %q for %s; want \"cannot be unpacked\"", outcome, name)
	}
}

func (f *farm) testPrivateLayers(t *testing.T) {
	const private, attacker = "docker.io/team/private:", "docker.io/mallory/thief:"
	f.hub.SetReaders("team/private", alice.User)
	secret := f.textLayer(t, "secret")
	f.put(t, private+"secret", secret)
	f.put(t, private+"empty")

	labelled := secret
	labelled.Annotations = f.snapshotLabels(t, private+"secret", secret)
	f.put(t, attacker+"digest", secret)
	f.put(t, attacker+"labels", labelled)
	must(t, f.hub.DeleteBlob("mallory/thief", secret.Digest))

	// Pull the image so that the server unpacks the layer. Then remove the image, which deletes the layer from the
	// engine but leaves it in the node's cache.
	must(t, f.cri.pullAs(t.Context(), alice, private+"secret"))
	f.awaitUnpacked(t, secret)

	f.cri.removeImage(t, private+"secret")
	eventually(t, func() error {
		if slices.Contains(f.cri.blobs(t), secret.Digest.String()) {
			return errors.New("containerd still has the layer after its image was removed")
		}
		return nil
	})

	f.eachEngine(t, func(t *testing.T, h *host) {
		// This pull gives the node valid credentials for the private repository. Anonymous pulls must still fail.
		must(t, h.pullAs(t.Context(), alice, h.localName(private+"empty")))
		if err := h.pull(t.Context(), private+"secret"); !systemtest.IsAccessDenied(err) {
			t.Fatalf("anonymous pull of the private image = %v; want an authorization error", err)
		}

		// The attacker's manifests are public, so these pulls must fail when the engine requests the private layer.
		for _, name := range []string{attacker + "digest", attacker + "labels"} {
			if err := h.pull(t.Context(), name); err == nil || !strings.Contains(err.Error(), secret.Digest.String()) {
				t.Fatalf("anonymous pull of %s = %v; want an error for layer %s", name, err, secret.Digest)
			}
		}

		must(t, h.pullAs(t.Context(), alice, h.localName(private+"secret")))
		h.run(t, h.localName(private+"secret"))
		h.checkText(t, "secret")
		h.checkMounted(t, 2)
	})
}
