//go:build system

package faststart

import (
	"archive/tar"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/opencontainers/go-digest"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
)

func (f *farm) testDockerCommands(t *testing.T) {
	const name = "docker.io/team/commands:1"
	h := f.docker
	image := f.put(t, name, f.textLayer(t, "commands"))
	f.unpack(t, name, image)
	h.pullAndRun(t, name)
	h.checkMounted(t, 2)
	eventually(t, func() error {
		blobs := h.blobs(t)
		if slices.ContainsFunc(image.Layers, func(layer images.Blob) bool { return !slices.Contains(blobs, layer.Digest.String()) }) {
			return errors.New("p2pengine has not stored the original layers")
		}
		return nil
	})

	t.Run("images", func(t *testing.T) {
		if list := h.docker(t, "images"); !strings.Contains(list, "team/commands") {
			t.Errorf("docker images lacks %s:\n%s", name, list)
		}
	})
	t.Run("save", func(t *testing.T) {
		archive := filepath.Join(h.Dir(), "saved.tar")
		h.docker(t, "save", "--output", archive, name)
		saved := digestsIn(t, archive)
		for _, blob := range image.Blobs() {
			if !slices.Contains(saved, blob.Digest) {
				t.Errorf("the archive lacks %s", blob.Digest)
			}
		}
	})
	t.Run("commit and push", func(t *testing.T) {
		const committed = "farm.internal/team/committed:1"
		h.probe(t, "write", "/added", "committed")
		h.docker(t, "commit", container, h.localName(committed))
		h.docker(t, "push", h.localName(committed))
		f.cri.pullAndRun(t, committed)
		f.cri.checkAdded(t, "committed")
	})
	t.Run("build", func(t *testing.T) {
		dir := t.TempDir()
		for _, buildKit := range []string{"0", "1"} {
			dockerfile := fmt.Sprintf("FROM %s\nRUN [\"/probe\", \"write\", \"/added\", %q]\n", name, buildKit)
			must(t, os.WriteFile(filepath.Join(dir, "Dockerfile"), []byte(dockerfile), 0o644))
			// The client of Docker 26 needs a plugin for BuildKit, and the installed one does not.
			_, err := h.Run(t.Context(), netfarm.Spec{
				Args: []string{"/usr/bin/docker", "--host", "unix://" + h.Docker.Socket(), "build", "--network", "none", "--tag", "built", dir},
				Env:  []string{"DOCKER_BUILDKIT=" + buildKit},
			})
			must(t, err)
			h.run(t, "built")
			h.checkAdded(t, buildKit)
			h.checkMounted(t, 2)
		}
	})
}

// checkAdded fails the test unless the container has the file of the first image, and /added with that content.
func (h *host) checkAdded(t *testing.T, want string) {
	t.Helper()
	h.checkText(t, "commands")
	if got := h.probe(t, "cat", "/added"); got != want {
		t.Errorf("/added = %q; want %q", got, want)
	}
}

// digestsIn returns the digests of the files in a tar archive.
func digestsIn(t *testing.T, path string) (digests []digest.Digest) {
	t.Helper()
	f, err := os.Open(path)
	must(t, err)
	defer func() { _ = f.Close() }()
	archive := tar.NewReader(f)
	for {
		_, err := archive.Next()
		if errors.Is(err, io.EOF) {
			return digests
		}
		must(t, err)
		d, err := digest.FromReader(archive)
		must(t, err)
		digests = append(digests, d)
	}
}

// The hosts have the images of all earlier tests, and what their failed pulls have left.
func (f *farm) testRemoval(t *testing.T) {
	const name = "docker.io/team/removed:1"
	f.unpack(t, name, f.put(t, name, f.textLayer(t, "removed")))
	f.eachEngine(t, func(t *testing.T, h *host) {
		h.removeContainer(t)
		old := h.mountedLayers(t)
		must(t, h.pull(t.Context(), name))
		added := without(h.mountedLayers(t), old)
		if len(added) != 1 {
			t.Fatalf("the pull has mounted %v; want one layer", added)
		}
		h.removeImage(t, name)
		eventually(t, func() error {
			if _, err := os.Stat(filepath.Dir(added[0])); err == nil || slices.Contains(h.mountedLayers(t), added[0]) {
				return errors.New("the layer of the removed image is still there")
			}
			return nil
		})

		if h.spec.CRI {
			defer func() { must(t, h.pull(t.Context(), pauseImage)) }() // for later tests
			h.collectImages(t)
		} else {
			h.docker(t, "system", "prune", "--all", "--force")
		}
		eventually(t, func() error {
			if left := slices.Concat(h.mountedLayers(t), h.layerFiles(), h.blobs(t)); len(left) > 0 {
				return fmt.Errorf("left without any image: %v", left)
			}
			return nil
		})
	})
}

// collectImages removes all images as the kubelet does. The kubelet must see that they take space, and where.
func (h *host) collectImages(t *testing.T) {
	t.Helper()
	var layerBytes uint64
	for _, dir := range h.mountedLayers(t) {
		info, err := os.Stat(filepath.Join(dir, "..", "layer.erofs"))
		must(t, err)
		layerBytes += uint64(info.Size())
	}
	eventually(t, func() error {
		dir, used, err := h.Containerd.ImageFS(t.Context())
		if err == nil && (dir != h.SnapshotterDir() || used < layerBytes) {
			return fmt.Errorf("images take %d bytes in %s; want at least %d in %s", used, dir, layerBytes, h.SnapshotterDir())
		}
		return err
	})
	for _, name := range h.ctr(t, "images", "list", "--quiet") {
		h.removeImage(t, name)
	}
}
