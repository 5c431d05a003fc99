//go:build system

package faststart

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/opencontainers/go-digest"

	"github.com/pullonce/pullonce/test/netfarm"
)

func (f *farm) testDockerCommands(t *testing.T) {
	const name = "docker.io/team/commands:1"
	h := f.docker
	image := f.put(t, name, f.textLayer(t, "commands"))
	f.unpack(t, name, image)

	archive := filepath.Join(h.Dir(), "saved.tar")
	must(t, h.pull(t.Context(), name))
	h.docker(t, "save", "--output", archive, name)
	h.run(t, name)
	h.checkMounted(t, 2)

	t.Run("images", func(t *testing.T) {
		if list := h.docker(t, "images"); !strings.Contains(list, "team/commands") {
			t.Errorf("docker images does not list %s:\n%s", name, list)
		}
	})
	t.Run("save after pull", func(t *testing.T) {
		saved := readTarFiles(t, archive)
		for _, blob := range image.Blobs() {
			if digest.FromString(saved["blobs/sha256/"+blob.Digest.Encoded()]) != blob.Digest {
				t.Errorf("blob %s is missing or corrupt in the docker save archive", blob.Digest)
			}
		}
	})
	t.Run("push after pull", func(t *testing.T) {
		const pulled, pushed = "docker.io/team/copy:1", "farm.internal/team/copy:1"
		layer := f.textLayer(t, "copy")
		f.unpack(t, pulled, f.put(t, pulled, layer))

		must(t, h.pull(t.Context(), pulled))
		h.docker(t, "tag", pulled, h.localName(pushed))
		h.docker(t, "push", h.localName(pushed))

		f.cri.pullAndRun(t, pulled)
		f.cri.checkText(t, "copy")
		f.cri.checkMounted(t, 2)
		if slices.Contains(f.cri.blobs(t), layer.Digest.String()) {
			t.Error("containerd downloaded the compressed layer; want only the version that the server unpacked")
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
		for _, buildKit := range []string{"0", "1"} {
			h.build(t, buildKit, fmt.Sprintf("FROM %s\nRUN [\"/probe\", \"write\", \"/added\", %q]\n", name, buildKit))
			h.checkAdded(t, buildKit)
			h.checkMounted(t, 2)
		}
	})
	t.Run("build with COPY --link", func(t *testing.T) {
		dockerfile := "FROM " + name + "\nCOPY --link Dockerfile /added\nRUN [\"/probe\", \"cat\", \"/added\"]"
		h.build(t, "1", dockerfile)
		h.checkAdded(t, dockerfile)
	})
}

// build builds an image from dockerfile and runs it. buildKit is the value of DOCKER_BUILDKIT.
func (h *host) build(t *testing.T, buildKit, dockerfile string) {
	t.Helper()
	dir := t.TempDir()
	must(t, os.WriteFile(filepath.Join(dir, "Dockerfile"), []byte(dockerfile), 0o644))

	// Use the system's Docker client, because the Docker 26 client requires a plugin for BuildKit.
	_, err := h.Run(t.Context(), netfarm.Spec{
		Args: []string{
			"/usr/bin/docker", "--host", "unix://" + h.Docker.Socket(), "build", "--network", "none", "--tag", "built",
			dir,
		},
		Env: []string{"DOCKER_BUILDKIT=" + buildKit},
	})
	must(t, err)

	h.run(t, "built")
}

// checkAdded checks that the container still has /text from its base image and that /added contains want.
func (h *host) checkAdded(t *testing.T, want string) {
	t.Helper()
	h.checkText(t, "commands")
	if got := h.probe(t, "cat", "/added"); got != want {
		t.Errorf("file /added in the container contains %q; want %q", got, want)
	}
}

// testRemoval checks that removing images deletes their mounts, layer files and blobs. This includes the images from
// all earlier subtests and any data left by failed pulls.
func (f *farm) testRemoval(t *testing.T) {
	const name = "docker.io/team/removed:1"
	f.unpack(t, name, f.put(t, name, f.textLayer(t, "removed")))

	f.eachEngine(t, func(t *testing.T, h *host) {
		h.removeContainer(t)
		old := h.mountedLayers(t)

		must(t, h.pull(t.Context(), name))
		added := without(h.mountedLayers(t), old)
		if len(added) != 1 {
			t.Fatalf("pull mounted layers %v; want exactly 1 layer", added)
		}

		h.removeImage(t, name)
		eventually(t, func() error {
			if _, err := os.Stat(filepath.Dir(added[0])); err == nil || slices.Contains(h.mountedLayers(t), added[0]) {
				return errors.New("layer still exists after its image was removed")
			}
			return nil
		})

		if h.spec.CRI {
			defer func() { must(t, h.pull(t.Context(), pauseImage)) }() // Later subtests need the pause image.
			h.collectImages(t)
		} else {
			h.docker(t, "system", "prune", "--all", "--force")
		}
		eventually(t, func() error {
			if left := slices.Concat(h.mountedLayers(t), h.layerFiles(), h.blobs(t)); len(left) > 0 {
				return fmt.Errorf("mounts, layer files and blobs after removing all images = %v; want none", left)
			}
			return nil
		})
	})
}

func (f *farm) testPurge(t *testing.T) {
	const name, earlier = "docker.io/team/purged:1", "docker.io/team/earlier:1"
	layer := f.textLayer(t, "purged")
	f.unpack(t, name, f.put(t, name, layer))
	f.unpack(t, earlier, f.put(t, earlier, f.textLayer(t, "earlier")))
	dockerfile := "FROM " + name + "\nRUN [\"/probe\", \"write\", \"/added\", \"built\"]\n"

	f.step(t, "purge", func(t *testing.T, h *host) {
		must(t, h.pull(t.Context(), name))
		if !h.spec.CRI {
			h.build(t, "1", dockerfile)
			h.docker(t, "kill", container)
			h.docker(t, "wait", container)
			// Simulate an image that Docker pulled into the containerd image store before fast start was enabled.
			must(t, h.pull(t.Context(), earlier))
			id := strings.TrimSpace(h.docker(t, "image", "inspect", "--format", "{{.Id}}", earlier))
			h.ctr(t, "snapshots", "unpack", "--snapshotter", "overlayfs", id)
		}

		must(t, h.Purge(t.Context()))
		left, _ := filepath.Glob(filepath.Join(h.SnapshotterDir(), "snapshots/*"))
		left = append(left, h.mountedLayers(t)...)
		if len(left) > 0 || slices.Contains(h.blobs(t), layer.Digest.String()) {
			t.Errorf("purge left snapshots %v or original layer %s; want both removed", left, layer.Digest)
		}
	})

	f.step(t, "pull again", func(t *testing.T, h *host) {
		must(t, h.pull(t.Context(), name))
		if h.spec.CRI {
			must(t, h.pull(t.Context(), pauseImage))
			h.run(t, name)
		} else {
			h.docker(t, "image", "inspect", earlier)
			h.build(t, "1", dockerfile)
		}

		h.checkText(t, "purged")
		h.checkMounted(t, 2)
	})
}

// collectImages simulates the kubelet's image garbage collection. It waits until CRI reports the expected image
// directory and disk usage, and then removes all images.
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
			return fmt.Errorf("CRI reports that images use %d bytes in %s; want at least %d bytes in %s",
				used, dir, layerBytes, h.SnapshotterDir())
		}
		return err
	})

	for _, name := range h.ctr(t, "images", "list", "--quiet") {
		h.removeImage(t, name)
	}
}
