//go:build system

package snapshotter

import (
	"archive/tar"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/iotest"
	"time"

	"github.com/containerd/containerd/v2/core/mount"
	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/errdefs"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// A malicious image must not be able to replace another image's layer by claiming its diff ID (uncompressed digest).
func TestSystemForgedDiffIDCannotPoisonCache(t *testing.T) {
	h := newHost(t)
	base := archiveOf(t, file("base", "x"))
	victim := archiveOf(t, file("app", "good"))
	attack := archiveOf(t, file("app", "evil"))

	_, mounted, err := h.pull(pullSpec{layers: [][]byte{base, attack}, claimed: [][]byte{base, victim}})
	h.must(err) // containerd verifies the diff ID in a later step, which this test does not simulate
	if mounted != 1 {
		t.Errorf("mounted %d layers; want 1 (the base layer)", mounted)
	}

	chainID := chainIDOf("ns/1/"+oci.FromBytes(oci.SHA256, base).String(), oci.FromBytes(oci.SHA256, victim))
	h.must(h.Walk(t.Context(), func(_ context.Context, info snapshots.Info) error {
		if info.Labels[chainLabel] == chainID {
			t.Errorf("forged snapshot %s is labelled with the victim's chain ID", info.Name)
		}
		return nil
	}))
}

// Image annotations become snapshot labels, and must not be able to change a layer's owner.
func TestSystemLayerIgnoresIDMappingLabels(t *testing.T) {
	h := newHost(t)
	key, name := h.key("extract"), h.key("layer")
	_, err := h.Prepare(t.Context(), key, "", snapshots.WithLabels(map[string]string{
		chainLabel:                        "layer",
		snapshots.LabelSnapshotUIDMapping: "0:1000:1",
		snapshots.LabelSnapshotGIDMapping: "0:1000:1",
	}))
	h.must(err)
	h.must(h.Commit(t.Context(), name, key))

	if root := h.list(name)[""]; !strings.Contains(root, "owner 0:0") {
		t.Errorf("container root directory = %s; want owner 0:0", root)
	}
}

func TestSystemWalkIsolatesNamespaces(t *testing.T) {
	h := newHost(t)
	top, _, err := h.pull(pullSpec{layers: [][]byte{archiveOf(t, file("a", "1"))}})
	h.must(err)

	filter := fmt.Sprintf("labels.%q==%s", chainLabel, parseKey(top).name)
	for namespace, want := range map[string]int{"k8s.io": 1, "moby": 0} {
		found := 0
		h.must(h.Walk(namespaces.WithNamespace(t.Context(), namespace), func(context.Context, snapshots.Info) error {
			found++
			return nil
		}, filter))
		if found != want {
			t.Errorf("Walk() in namespace %s found %d layers; want %d", namespace, found, want)
		}
	}
}

// The snapshotter never mounts corrupt or incomplete data from the node (P2, P12).
func TestSystemCorruptLayerIsNotMounted(t *testing.T) {
	for name, damage := range map[string]func(image []byte) io.Reader{
		"modified": func(image []byte) io.Reader {
			return bytes.NewReader(bytes.Replace(image, []byte("good"), []byte("evil"), 1))
		},
		"truncated": func(image []byte) io.Reader { return bytes.NewReader(image[:len(image)-1]) },
		"read error": func(image []byte) io.Reader {
			return io.MultiReader(bytes.NewReader(image[:5000]), iotest.ErrReader(errors.New("connection reset")))
		},
	} {
		t.Run(name, func(t *testing.T) {
			h := newHost(t)
			h.serve = func(_ context.Context, _ p2pengineapi.LayerQuery, image []byte) (io.Reader, error) {
				return damage(image), nil
			}

			if mounted := h.compare(archiveOf(t, file("app", "good"))); mounted != 0 {
				t.Error("corrupt layer was mounted; want the engine to unpack the original")
			}
			if left := h.glob("incoming/*"); len(left) > 0 {
				t.Errorf("temporary files after the pull = %v; want none", left)
			}
		})
	}
}

// After the farm's tokens are rotated, new containers must not use a layer that an attacker forged earlier, even if the
// host reboots while the node is down. Existing containers and genuine layers are unaffected.
func TestSystemTokenRotationBlocksForgedLayer(t *testing.T) {
	h := newHost(t)
	base, app := archiveOf(t, file("base", "x")), archiveOf(t, file("app", "good"))
	genuine, _, err := h.pull(pullSpec{layers: [][]byte{base}})
	h.must(err)

	appDigest := oci.FromBytes(oci.SHA256, app)
	forgery := h.unpack(archiveOf(t, file("app", "evil")))
	forgery.DiffID = appDigest
	h.layers[appDigest] = forgery
	chainID := chainIDOf(genuine, appDigest)
	_, forged, mounts := h.prepareLayer(genuine, map[string]string{chainLabel: chainID, layerLabel: appDigest.String()})
	if mounts != nil {
		t.Fatal("forged layer was not mounted during test setup")
	}

	running := h.key("running")
	_, err = h.Prepare(t.Context(), running, forged)
	h.must(err)

	h.layers[appDigest] = h.unpack(app)
	for _, h.farm = range []string{"second", ""} {
		_, prepareErr := h.Prepare(t.Context(), h.key("container"), forged)
		_, viewErr := h.View(t.Context(), h.key("view"), forged)
		if !errors.Is(prepareErr, errLayerMismatch) || !errors.Is(viewErr, errLayerMismatch) {
			t.Errorf("with farm ID %q, Prepare() = %v and View() = %v for a forged layer; want errLayerMismatch",
				h.farm, prepareErr, viewErr)
		}
		if _, err := h.Mounts(t.Context(), running); err != nil {
			t.Errorf("with farm ID %q, Mounts() for an existing container failed: %v", h.farm, err)
		}
		if files := h.list(genuine); files["/base"] == "" {
			t.Errorf("with farm ID %q, a new container on the genuine layer has files %v; want them to include /base",
				h.farm, files)
		}

		h.powerOff()
		h.start()
	}
}

func TestSystemLayersAreDownloadedOnceAndInParallel(t *testing.T) {
	h := newHost(t)
	layers := [][]byte{archiveOf(t, file("a", "1")), archiveOf(t, file("b", "2")), archiveOf(t, file("c", "3"))}

	var requests atomic.Int32
	allRequested := make(chan struct{})
	h.serve = func(ctx context.Context, _ p2pengineapi.LayerQuery, image []byte) (io.Reader, error) {
		if int(requests.Add(1)) == len(layers) {
			close(allRequested)
		}
		select {
		case <-allRequested:
		case <-ctx.Done():
		}
		return bytes.NewReader(image), ctx.Err()
	}

	if mounted := h.compare(layers...); mounted != len(layers) || int(requests.Load()) != len(layers) {
		t.Errorf("mounted %d layers with %d requests; want %d of each", mounted, requests.Load(), len(layers))
	}
}

// Layers are mounted again after a reboot. Removing their snapshots deletes their files and mounts.
func TestSystemLayersSurviveRebootAndCanBeRemoved(t *testing.T) {
	h := newHost(t)
	top, mounted, err := h.pull(pullSpec{layers: [][]byte{archiveOf(t, file("a", "1")), archiveOf(t, file("b", "2"))}})
	if err != nil || mounted != 2 {
		t.Fatalf("pull mounted %d layers and returned error %v; want 2 layers and no error", mounted, err)
	}
	before := h.list(top)

	h.powerOff()
	h.must(os.WriteFile(filepath.Join(h.dir, "incoming", "layer-1"), []byte("half"), 0o600))
	h.start()

	after := h.list(top)
	delete(before, "") // each container gets a new root directory
	delete(after, "")
	if !maps.Equal(before, after) || len(after) != 2 {
		t.Errorf("files after the reboot = %v; want %v", after, before)
	}

	for top != "" {
		info, err := h.Stat(t.Context(), top)
		h.must(err)
		if usage, err := h.Usage(t.Context(), top); err != nil || usage.Size < 4096 {
			t.Errorf("Usage() = %v, %v; want at least 4096 bytes", usage, err)
		}
		h.must(h.Remove(t.Context(), top))
		top = info.Parent
	}
	h.must(h.Cleanup(t.Context()))

	mounts, err := os.ReadFile("/proc/self/mountinfo")
	h.must(err)
	left := slices.Concat(h.glob("snapshots/*"), h.glob("incoming/*"))
	if len(left) > 0 || strings.Contains(string(mounts), h.dir) {
		t.Errorf("Cleanup() left files or mounts behind (files: %v); want neither", left)
	}
}

func TestSystemPrepareFailsOnUnmountableLayer(t *testing.T) {
	h := newHost(t)
	top, _, err := h.pull(pullSpec{layers: [][]byte{archiveOf(t, file("a", "1"))}})
	h.must(err)

	h.powerOff()
	h.must(os.WriteFile(h.glob("snapshots/*/" + imageName)[0], make([]byte, 8192), 0o600))
	h.start()

	_, err = h.Prepare(t.Context(), h.key("container"), top)
	if err == nil || !strings.Contains(err.Error(), "cannot mount the unpacked layer") {
		t.Errorf("Prepare() on an unmountable layer = %v; want a mount error", err)
	}
}

// Older kernels need a loop device to mount an EROFS image.
func TestSystemLayerCanBeMountedWithLoopDevice(t *testing.T) {
	h := newHost(t)
	image := filepath.Join(h.dir, "image")
	target := t.TempDir()
	want := bytes.Repeat([]byte("loop"), 50_000)
	h.must(writeProbeImage(image, want))

	h.must(mountByLoopDevice(image, target))
	defer func() { h.must(unmount(target)) }()
	if got, err := os.ReadFile(filepath.Join(target, "file")); err != nil || !bytes.Equal(got, want) {
		t.Errorf("ReadFile() = %d bytes, %v; want the original %d bytes", len(got), err, len(want))
	}
}

// A gatedReader blocks all reads until the open channel is closed.
type gatedReader struct {
	io.Reader
	open <-chan struct{}
}

func (g gatedReader) Read(p []byte) (int, error) {
	<-g.open
	return g.Reader.Read(p)
}

// A container must wait until its layers have been downloaded and verified against the image config. A layer that fails
// verification is removed (P12).
func TestSystemPendingLayerIsVerifiedBeforeUse(t *testing.T) {
	h := newHost(t)
	evil := archiveOf(t, file("app", "evil"))
	d := oci.FromBytes(oci.SHA256, evil)
	victim := oci.FromBytes(oci.SHA256, nil).String()
	h.layers[d] = h.unpack(evil)

	open := make(chan struct{})
	h.serve = func(_ context.Context, _ p2pengineapi.LayerQuery, image []byte) (io.Reader, error) {
		return gatedReader{bytes.NewReader(image), open}, nil
	}

	labels := map[string]string{chainLabel: victim, layerLabel: d.String()}
	_, prepareErr := h.Prepare(t.Context(), "ns/1/extract", "", snapshots.WithLabels(labels))
	name := "ns/1/" + victim
	shortCtx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	_, waitErr := h.Prepare(shortCtx, "ns/2/container", name)
	close(open)
	if !errdefs.IsAlreadyExists(prepareErr) || !errors.Is(waitErr, context.DeadlineExceeded) {
		t.Fatalf("Prepare returned %v for the layer and %v for its container; want AlreadyExists and DeadlineExceeded",
			prepareErr, waitErr)
	}

	_, err := h.Prepare(t.Context(), "ns/3/container", name)
	if err == nil || !strings.Contains(err.Error(), "was not fully downloaded") {
		t.Errorf("Prepare() on the forged layer = %v; want an error about an incomplete layer", err)
	}
	if _, err := h.Stat(t.Context(), name); !errdefs.IsNotFound(err) {
		t.Errorf("Stat(forged layer) = %v; want NotFound", err)
	}

	if _, _, mounts := h.prepareLayer("", labels); mounts == nil {
		t.Error("retrying Prepare() returned no mounts; want mounts for the engine to unpack the layer into")
	}
}

// Inode numbers in Docker containers must fit in 32 bits, even if overlayfs extends them by default (xino=auto).
func TestSystemDockerInodeNumbersFitIn32Bits(t *testing.T) {
	h := newHost(t)
	h.namespace = dockerNamespace
	top, _, err := h.pull(pullSpec{layers: [][]byte{archiveOf(t, file("a", "1"), link(tar.TypeLink, "b", "a"))}})
	h.must(err)

	mounts, err := h.Prepare(t.Context(), h.key("container"), top)
	h.must(err)
	mounts[0].Options = append([]string{"xino=auto"}, mounts[0].Options...)
	h.must(mount.WithTempMount(t.Context(), mounts, func(root string) error {
		var stat syscall.Stat_t
		err := syscall.Stat(filepath.Join(root, "a"), &stat)
		if stat.Ino >= 1<<32 {
			t.Errorf("inode number = %d; want it to fit in 32 bits", stat.Ino)
		}
		return err
	}))
}

func TestSystemCleanupDoesNotFollowLinksOrMounts(t *testing.T) {
	h := newHost(t)
	outside := t.TempDir()
	precious := filepath.Join(outside, "precious")
	h.must(os.WriteFile(precious, nil, 0o600))

	key := h.key("container")
	mounts, err := h.Prepare(t.Context(), key, "")
	h.must(err)
	target := filepath.Join(mounts[0].Source, "mounted")
	h.must(os.Mkdir(target, 0o700))
	h.must(syscall.Mount(outside, target, "", syscall.MS_BIND, ""))
	defer func() { _ = syscall.Unmount(target, syscall.MNT_DETACH) }()

	h.must(os.Symlink(outside, filepath.Join(mounts[0].Source, "link")))
	h.must(os.Symlink(outside, filepath.Join(h.dir, "snapshots", "link")))

	h.must(h.Remove(t.Context(), key))
	h.must(h.Cleanup(t.Context()))
	if _, err := os.Stat(precious); err != nil || len(h.glob("snapshots/*")) > 0 {
		t.Errorf("after Cleanup, Stat(unrelated file) = %v and snapshots = %v; want the file kept and no snapshots",
			err, h.glob("snapshots/*"))
	}
}

// A directory in a pod must keep its inode number when the kernel drops cached inodes. Otherwise, GNU tar fails.
func TestSystemDirectoryInPodKeepsInodeNumber(t *testing.T) {
	h := newHost(t)
	h.namespace = criNamespace
	top, _, err := h.pull(pullSpec{layers: [][]byte{archiveOf(t, file("a", "1"))}})
	h.must(err)

	mounts, err := h.Prepare(t.Context(), h.key("container"), top)
	h.must(err)
	h.must(mount.WithTempMount(t.Context(), mounts, func(root string) error {
		dir := filepath.Join(root, "new")
		var before, after syscall.Stat_t
		h.must(errors.Join(os.Mkdir(dir, 0o700), syscall.Stat(dir, &before)))

		// Remounting drops the kernel's cached inodes for this file system only.
		h.must(syscall.Mount("", root, "", syscall.MS_REMOUNT, ""))
		h.must(syscall.Stat(dir, &after))
		if before.Ino != after.Ino {
			t.Errorf("inode number changed from %d to %d after the remount; want it unchanged", before.Ino, after.Ino)
		}
		return nil
	}))
}

func TestSystemPrepareFailsOnMissingLayerFile(t *testing.T) {
	h := newHost(t)
	top, _, err := h.pull(pullSpec{layers: [][]byte{archiveOf(t, file("a", "1"))}})
	h.must(err)

	h.powerOff()
	h.must(os.Remove(h.glob("snapshots/*/" + imageName)[0]))
	h.start()

	if _, err := h.Prepare(t.Context(), h.key("container"), top); !strings.Contains(fmt.Sprint(err), removeAdvice) {
		t.Errorf("Prepare() = %v; want an error that contains %q", err, removeAdvice)
	}
}

// The onOpen callback must run while the unpacked layer is still downloading.
func TestSystemDownloadCallsOnOpenEarly(t *testing.T) {
	h := newHost(t)
	gate, open := context.WithTimeout(t.Context(), time.Minute) // the timeout prevents a hang if onOpen runs late
	defer open()
	h.downloads.onOpen = func(context.Context, p2pengineapi.LayerQuery, p2pengineapi.Layer) { open() }
	h.serve = func(_ context.Context, _ p2pengineapi.LayerQuery, image []byte) (io.Reader, error) {
		return gatedReader{bytes.NewReader(image), gate.Done()}, nil
	}

	_, _, err := h.pull(pullSpec{layers: [][]byte{archiveOf(t, file("a", "1"))}})
	h.must(err)
	if !errors.Is(gate.Err(), context.Canceled) {
		t.Error("onOpen was not called during the download; want a call within 1m")
	}
	if len(h.glob("snapshots/*/"+imageName)) != 1 {
		t.Error("the layer was not mounted")
	}
}
