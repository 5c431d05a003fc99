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

func TestSystemAFalseDiffIDGetsNoSnapshotUnderItsName(t *testing.T) {
	h := newHost(t)
	base := archiveOf(t, file("base", "x"))
	victim := archiveOf(t, file("app", "good"))
	attack := archiveOf(t,
		file("app", "evil"))
	_, mounted, err := h.pull(pull{layers: [][]byte{base, attack}, claimed: [][]byte{base, victim}})
	h.must(err) // containerd checks the diff id after the step that this test has
	if mounted != 1 {
		t.Errorf("%d layers were mounted; want only the honest one", mounted)
	}
	chainID := chainIDOf("ns/1/"+oci.FromBytes(oci.SHA256, base).String(), oci.FromBytes(oci.SHA256, victim))
	h.must(h.Walk(t.Context(), func(_ context.Context, info snapshots.Info) error {
		if info.Labels[chainLabel] == chainID {
			t.Errorf("containerd would find %s for the victim's layer", info.Name)
		}
		return nil
	}))
}

func TestSystemAnAnnotationCannotChangeTheOwnerOfALayer(t *testing.T) {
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
		t.Errorf("/ in a container on that layer: %s; want the owner root", root)
	}
}

func TestSystemANamespaceFindsOnlyItsOwnLayers(t *testing.T) {
	h := newHost(t)
	top, _, err := h.pull(pull{layers: [][]byte{archiveOf(t, file("a", "1"))}})
	h.must(err)
	filter := fmt.Sprintf("labels.%q==%s", chainLabel, parseKey(top).name)
	for namespace, want := range map[string]int{"k8s.io": 1, "moby": 0} {
		found := 0
		h.must(h.Walk(namespaces.WithNamespace(t.Context(), namespace), func(context.Context, snapshots.Info) error {
			found++
			return nil
		}, filter))
		if found != want {
			t.Errorf("the namespace %s finds %d layers; want %d", namespace, found, want)
		}
	}
}

// P2, P12.
func TestSystemWrongBytesFromTheNodeAreNeverMounted(t *testing.T) {
	for name, damage := range map[string]func(image []byte) io.Reader{
		"changed": func(image []byte) io.Reader {
			return bytes.NewReader(bytes.Replace(image, []byte("good"), []byte("evil"), 1))
		},
		"short": func(image []byte) io.Reader { return bytes.NewReader(image[:len(image)-1]) },
		"broken": func(image []byte) io.Reader {
			return io.MultiReader(bytes.NewReader(image[:5000]), iotest.ErrReader(errors.New("connection reset")))
		},
	} {
		t.Run(name, func(t *testing.T) {
			h := newHost(t)
			h.serve = func(_ context.Context, _ p2pengineapi.LayerQuery, image []byte) (io.Reader, error) {
				return damage(image), nil
			}
			if mounted := h.compare(archiveOf(t, file("app", "good"))); mounted != 0 {
				t.Error("the layer was mounted")
			}
			if left := h.glob("incoming/*"); len(left) > 0 {
				t.Errorf("%v are left", left)
			}
		})
	}
}

func TestSystemAThiefsLayerDoesNotOutliveNewTokens(t *testing.T) {
	h := newHost(t)
	base, app := archiveOf(t, file("base", "x")), archiveOf(t, file("app", "good"))
	honest, _, err := h.pull(pull{layers: [][]byte{base}})
	h.must(err)

	appDigest, forgery := oci.FromBytes(oci.SHA256, app), h.unpack(archiveOf(t, file("app", "evil")))
	forgery.DiffID = appDigest
	h.layers[appDigest] = forgery
	chainID := chainIDOf(honest, appDigest)
	_, forged, mounts := h.prepareLayer(honest, map[string]string{chainLabel: chainID, layerLabel: appDigest.String()})
	if mounts != nil {
		t.Fatal("the forged layer is not mounted")
	}
	running := h.key("running")
	_, err = h.Prepare(t.Context(), running, forged)
	h.must(err)

	h.layers[appDigest] = h.unpack(app)
	for _, h.farm = range []string{"second", ""} {
		_, prepareErr := h.Prepare(t.Context(), h.key("container"), forged)
		_, viewErr := h.View(t.Context(), h.key("view"), forged)
		if !errors.Is(prepareErr, errLayerMismatch) || !errors.Is(viewErr, errLayerMismatch) {
			t.Errorf("farm %q: Prepare, View on the forged layer = %v, %v; want refusals", h.farm, prepareErr, viewErr)
		}
		if _, err := h.Mounts(t.Context(), running); err != nil {
			t.Errorf("farm %q: Mounts of an existing container = %v", h.farm, err)
		}
		if files := h.list(honest); files["/base"] == "" {
			t.Errorf("farm %q: a new container on the honest layer has %v", h.farm, files)
		}
		h.powerOff()
		h.start()
	}
}

func TestSystemAllLayersAreFetchedAtOnceAndOnlyOnce(t *testing.T) {
	h := newHost(t)
	layers := [][]byte{archiveOf(t, file("a", "1")), archiveOf(t, file("b", "2")), archiveOf(t, file("c", "3"))}
	var requests atomic.Int32
	allAsked := make(chan struct{})
	h.serve = func(ctx context.Context, _ p2pengineapi.LayerQuery, image []byte) (io.Reader, error) {
		if int(requests.Add(1)) == len(layers) {
			close(allAsked)
		}
		select {
		case <-allAsked:
		case <-ctx.Done():
		}
		return bytes.NewReader(image), ctx.Err()
	}
	if mounted := h.compare(layers...); mounted != len(layers) || int(requests.Load()) != len(layers) {
		t.Errorf("%d layers were mounted after %d requests; want %d of both", mounted, requests.Load(), len(layers))
	}
}

func TestSystemLayersAreMountedAgainAfterARebootAndFreedWithTheirImage(t *testing.T) {
	h := newHost(t)
	top, mounted, err := h.pull(pull{layers: [][]byte{archiveOf(t, file("a", "1")), archiveOf(t, file("b", "2"))}})
	if err != nil || mounted != 2 {
		t.Fatalf("pull = %d mounted, %v; want 2", mounted, err)
	}
	before := h.list(top)
	h.powerOff()
	h.must(os.WriteFile(filepath.Join(h.dir, "incoming", "layer-1"), []byte("half"), 0o600))
	h.start()
	after := h.list(top)
	delete(before, "") // the root is new for each container
	delete(after, "")
	if !maps.Equal(before, after) || len(after) != 2 {
		t.Errorf("files after the reboot = %v; want %v", after, before)
	}

	for top != "" {
		info, err := h.Stat(t.Context(), top)
		h.must(err)
		if usage, err := h.Usage(t.Context(), top); err != nil || usage.Size < 4096 {
			t.Errorf("Usage = %v, %v; want the size of the image", usage, err)
		}
		h.must(h.Remove(t.Context(), top))
		top = info.Parent
	}
	h.must(h.Cleanup(t.Context()))
	mounts, err := os.ReadFile("/proc/self/mountinfo")
	h.must(err)
	if left := slices.Concat(h.glob("snapshots/*"), h.glob("incoming/*")); len(left) > 0 ||
		strings.Contains(string(mounts), h.dir) {
		t.Errorf("%v, or mounts, are left", left)
	}
}

func TestSystemALayerThatCannotBeMountedAgainIsAnError(t *testing.T) {
	h := newHost(t)
	top, _, err := h.pull(pull{layers: [][]byte{archiveOf(t, file("a", "1"))}})
	h.must(err)
	h.powerOff()
	h.must(os.WriteFile(h.glob("snapshots/*/" + imageName)[0], make([]byte, 8192), 0o600))
	h.start()
	if _, err := h.Prepare(t.Context(), h.key("container"), top); err == nil {
		t.Error("Prepare succeeds, so the container would lack the files of the layer")
	}
}

func TestSystemOldKernelsMountByALoopDevice(t *testing.T) {
	h := newHost(t)
	image, target := filepath.Join(h.dir, "image"), t.TempDir()
	want := bytes.Repeat([]byte("loop"), 50_000)
	h.must(writeProbeImage(image, want))
	h.must(mountByLoopDevice(image, target))
	defer func() { h.must(unmount(target)) }()
	if got, err := os.ReadFile(filepath.Join(target, "file")); err != nil || !bytes.Equal(got, want) {
		t.Errorf("read %d bytes, %v; want the %d that were written", len(got), err, len(want))
	}
}

// A gate delays its reader until open is closed.
type gate struct {
	io.Reader
	open <-chan struct{}
}

func (g gate) Read(p []byte) (int, error) {
	<-g.open
	return g.Reader.Read(p)
}

// P12: the chain id of a pending layer is only the claim of an image's config.
func TestSystemNothingUsesAPendingLayerAndAFalseOneIsWithdrawn(t *testing.T) {
	h := newHost(t)
	evil := archiveOf(t, file("app", "evil"))
	d, victim := oci.FromBytes(oci.SHA256, evil), oci.FromBytes(oci.SHA256, nil).String()
	h.layers[d] = h.unpack(evil)
	open := make(chan struct{})
	h.serve = func(_ context.Context, _ p2pengineapi.LayerQuery, image []byte) (io.Reader, error) {
		return gate{bytes.NewReader(image), open}, nil
	}
	labels := map[string]string{chainLabel: victim, layerLabel: d.String()}
	_, prepareErr := h.Prepare(t.Context(), "ns/1/extract", "", snapshots.WithLabels(labels))
	name := "ns/1/" + victim
	impatient, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	_, waitErr := h.Prepare(impatient, "ns/2/container", name)
	close(open)
	if !errdefs.IsAlreadyExists(prepareErr) || !errors.Is(waitErr, context.DeadlineExceeded) {
		t.Fatalf("Prepare of the layer, and on top of it = %v, %v; want that it exists, and a wait",
			prepareErr, waitErr)
	}
	if _, err := h.Prepare(t.Context(), "ns/3/container", name); err == nil {
		t.Error("Prepare on top of the false layer succeeds")
	}
	if _, err := h.Stat(t.Context(), name); !errdefs.IsNotFound(err) {
		t.Errorf("Stat = %v; want that the layer is withdrawn", err)
	}
	if _, _, mounts := h.prepareLayer("", labels); mounts == nil {
		t.Error("the second attempt does not leave the layer to the engine")
	}
}

// Some distributions build their kernels with xino=auto as the default.
func TestSystemInodeNumbersHave32BitsAlsoWithXinoAuto(t *testing.T) {
	h := newHost(t)
	h.namespace = dockerNamespace
	top, _, err := h.pull(pull{layers: [][]byte{archiveOf(t, file("a", "1"), link(tar.TypeLink, "b", "a"))}})
	h.must(err)
	mounts, err := h.Prepare(t.Context(), h.key("container"), top)
	h.must(err)
	mounts[0].Options = append([]string{"xino=auto"}, mounts[0].Options...)
	h.must(mount.WithTempMount(t.Context(), mounts, func(root string) error {
		var stat syscall.Stat_t
		err := syscall.Stat(filepath.Join(root, "a"), &stat)
		if stat.Ino >= 1<<32 {
			t.Errorf("inode number %d; want 32 bits", stat.Ino)
		}
		return err
	}))
}

func TestSystemCleanupDeletesNothingBehindAMountOrALink(t *testing.T) {
	h, outside := newHost(t), t.TempDir()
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
		t.Errorf("the file outside: %v; left inside: %v; want that only the first stays", err, h.glob("snapshots/*"))
	}
}

// GNU tar fails when the number of a directory changes, which a memory limit can cause.
func TestSystemADirectoryOfAPodKeepsItsInodeNumber(t *testing.T) {
	h := newHost(t)
	h.namespace = criNamespace
	top, _, err := h.pull(pull{layers: [][]byte{archiveOf(t, file("a", "1"))}})
	h.must(err)
	mounts, err := h.Prepare(t.Context(), h.key("container"), top)
	h.must(err)
	h.must(mount.WithTempMount(t.Context(), mounts, func(root string) error {
		dir := filepath.Join(root, "new")
		var before, after syscall.Stat_t
		h.must(errors.Join(os.Mkdir(dir, 0o700), syscall.Stat(dir, &before)))
		// A remount drops the kernel's cache for this file system alone.
		h.must(syscall.Mount("", root, "", syscall.MS_REMOUNT, ""))
		h.must(syscall.Stat(dir, &after))
		if before.Ino != after.Ino {
			t.Errorf("the inode number has changed from %d to %d", before.Ino, after.Ino)
		}
		return nil
	}))
}

func TestSystemNoContainerStartsOnALayerWhoseFileIsLost(t *testing.T) {
	h := newHost(t)
	top, _, err := h.pull(pull{layers: [][]byte{archiveOf(t, file("a", "1"))}})
	h.must(err)
	h.powerOff()
	h.must(os.Remove(h.glob("snapshots/*/" + imageName)[0]))
	h.start()
	if _, err := h.Prepare(t.Context(), h.key("container"), top); !strings.Contains(fmt.Sprint(err), removeAdvice) {
		t.Errorf("Prepare = %v; want an error that says what to do", err)
	}
}

func TestSystemOriginalsAreRequestedWhileTheUnpackedLayerArrives(t *testing.T) {
	h := newHost(t)
	started := make(chan struct{})
	h.downloads.onOpen = func(context.Context, p2pengineapi.LayerQuery, p2pengineapi.Layer) { close(started) }
	h.serve = func(_ context.Context, _ p2pengineapi.LayerQuery, image []byte) (io.Reader, error) {
		return gate{bytes.NewReader(image), started}, nil
	}
	_, _, err := h.pull(pull{layers: [][]byte{archiveOf(t, file("a", "1"))}})
	h.must(err)
	if len(h.glob("snapshots/*/"+imageName)) != 1 {
		t.Error("the layer is not mounted")
	}
}
