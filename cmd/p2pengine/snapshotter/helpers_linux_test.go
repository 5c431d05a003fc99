//go:build system

package snapshotter

import (
	"archive/tar"
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	snapshotsapi "github.com/containerd/containerd/api/services/snapshots/v1"
	"github.com/containerd/containerd/v2/core/content"
	"github.com/containerd/containerd/v2/core/diff/apply"
	"github.com/containerd/containerd/v2/core/mount"
	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/continuity/sysx"
	"github.com/containerd/errdefs"
	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/faststart/erofs"
	"github.com/pullonce/pullonce/internal/faststart/unpack"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/test/needs"
)

// A host drives a Snapshotter the way containerd does. It also acts as the node that serves the Snapshotter's layers.
type host struct {
	*Snapshotter
	t      *testing.T
	dir    string
	serial int

	namespace        string
	containerdSocket string

	mu     sync.Mutex
	layers map[oci.Digest]unpackedLayer
	farm   string // the farm's ID, or empty to simulate a node that is down

	// serve, if not nil, replaces the body of the node's layer responses. Set it before the first pull.
	serve func(ctx context.Context, q p2pengineapi.LayerQuery, image []byte) (io.Reader, error)
}

func newHost(t *testing.T) *host {
	t.Helper()
	h := &host{t: t, dir: t.TempDir(), layers: map[oci.Digest]unpackedLayer{}, farm: "first", namespace: criNamespace}
	needs.Root(t)
	needs.NoError(t, tryMount(t.TempDir()))
	h.startContainerd()
	h.start()
	t.Cleanup(h.powerOff)
	return h
}

// fakeContainerd reports success for every request to remove a snapshot.
type fakeContainerd struct {
	snapshotsapi.UnimplementedSnapshotsServer
}

func (fakeContainerd) Remove(context.Context, *snapshotsapi.RemoveSnapshotRequest) (*emptypb.Empty, error) {
	return &emptypb.Empty{}, nil
}

func (h *host) startContainerd() {
	h.containerdSocket = filepath.Join(h.dir, "c")
	listener, err := listen(h.t.Context(), h.containerdSocket)
	h.must(err)

	server := grpc.NewServer()
	snapshotsapi.RegisterSnapshotsServer(server, fakeContainerd{})
	go func() { _ = server.Serve(listener) }()
	h.t.Cleanup(server.Stop)
}

// prepareLayer calls Prepare for a layer, retrying as containerd does. If the Snapshotter mounts the layer itself, the
// returned mounts are nil. Otherwise, the caller must unpack the layer into them and pass name and key to Commit.
func (h *host) prepareLayer(parent string, labels map[string]string) (key, name string, mounts []mount.Mount) {
	h.t.Helper()
	for range 3 {
		key = h.key("extract")
		name = fmt.Sprintf("%s/%d/%s", h.namespace, h.serial, labels[chainLabel])
		mounts, err := h.Prepare(h.t.Context(), key, parent, snapshots.WithLabels(labels))
		if errdefs.IsAlreadyExists(err) {
			_, err = h.Stat(h.t.Context(), name)
		}
		if !errdefs.IsNotFound(err) {
			h.must(err)
			return key, name, mounts
		}
	}

	h.t.Fatal("snapshot not found after 3 Prepare attempts, which is containerd's limit")
	return "", "", nil
}

func (h *host) start() {
	var err error
	cfg := Config{
		Dir:              h.dir,
		Socket:           filepath.Join(h.dir, "s"),
		ContainerdSocket: h.containerdSocket,
		OriginalLayers:   engineconfig.SkipOriginals,
	}
	h.Snapshotter, err = Open(h.t.Context(), cfg, h, slog.New(slog.NewTextHandler(h.t.Output(), nil)))
	h.must(err)
}

// powerOff simulates a host shutdown by stopping the Snapshotter and removing its mounts.
func (h *host) powerOff() {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	h.must(h.Run(ctx))
	for _, target := range h.glob("snapshots/*/fs") {
		h.must(unmount(target))
	}
}

func (h *host) must(err error) {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
}

func (h *host) glob(pattern string) []string {
	found, _ := filepath.Glob(filepath.Join(h.dir, pattern))
	return found
}

func (*host) LayerMounted(context.Context, p2pengineapi.LayerQuery) error { return nil }

func (h *host) Farm(context.Context) (string, error) {
	if h.farm == "" {
		return "", errors.New("the node is down")
	}
	return h.farm, nil
}

// An unpackedLayer is the result of converting a layer to an EROFS image.
type unpackedLayer struct {
	p2pengineapi.Layer
	image []byte
	err   error
}

// unpack converts a tar archive to an EROFS image, as a server would. Tests call it before the pull, so that a slow
// conversion on a busy machine cannot cause a timeout.
func (h *host) unpack(archive []byte) (u unpackedLayer) {
	var files [2]*os.File
	for i := range files {
		f, err := os.CreateTemp(h.dir, "server-")
		h.must(err)
		defer func() { _, _ = f.Close(), os.Remove(f.Name()) }()
		files[i] = f
	}

	u.Layer, u.err = unpack.Convert(h.t.Context(), erofs.NewWriter(files[0], files[1], 1<<30), bytes.NewReader(archive),
		int64(len(archive)))
	if u.err == nil {
		u.image, u.err = os.ReadFile(files[0].Name())
		u.Digest = oci.FromBytes(oci.SHA256, u.image)
	}
	return u
}

func (h *host) OpenLayer(ctx context.Context, q p2pengineapi.LayerQuery) (p2pengineapi.Layer, io.ReadCloser, error) {
	h.mu.Lock()
	u := h.layers[q.Digest]
	u.Farm = h.farm
	h.mu.Unlock()

	var body io.Reader = bytes.NewReader(u.image)
	if u.err == nil && h.serve != nil {
		body, u.err = h.serve(ctx, q, u.image)
	}
	return u.Layer, io.NopCloser(body), u.err
}

// A pullSpec describes an image and how to pull it.
type pullSpec struct {
	layers   [][]byte // tar archives
	claimed  [][]byte // if set, the image config lists the diff IDs of these archives instead of the real layers
	ordinary bool     // if true, pull without fast start, so that containerd unpacks every layer
}

// pull pulls an image and returns its top snapshot and the number of mounted layers. It returns an error if containerd
// fails to unpack a layer.
func (h *host) pull(p pullSpec) (top string, mounted int, err error) {
	if p.claimed == nil {
		p.claimed = p.layers
	}

	var digests []string
	for _, layer := range p.layers {
		d := oci.FromBytes(oci.SHA256, layer)
		digests = append(digests, d.String())
		if !p.ordinary {
			u := h.unpack(layer)
			h.mu.Lock()
			h.layers[d] = u
			h.mu.Unlock()
		}
	}

	ctx := h.t.Context()
	for i, layer := range p.layers {
		chainID := chainIDOf(top, oci.FromBytes(oci.SHA256, p.claimed[i]))
		labels := map[string]string{chainLabel: chainID}
		if !p.ordinary {
			labels[imageLabel] = "docker.io/a/b:1"
			labels[layerLabel] = digests[i]
			labels[layersLabel] = strings.Join(digests[i:], ",")
		}

		key, name, mounts := h.prepareLayer(top, labels)
		top = name
		if mounts == nil {
			mounted++
			continue
		}

		desc := ocispec.Descriptor{
			MediaType: ocispec.MediaTypeImageLayer,
			Digest:    digest.FromBytes(layer),
			Size:      int64(len(layer)),
		}
		if _, err := apply.NewFileSystemApplier(oneBlob{bytes.NewReader(layer)}).Apply(ctx, desc, mounts); err != nil {
			return "", mounted, err
		}
		h.must(h.Commit(ctx, name, key, snapshots.WithLabels(labels)))
	}

	return top, mounted, nil
}

func (h *host) key(name string) string {
	h.serial++
	return fmt.Sprintf("%s/%d/%s", h.namespace, h.serial, name)
}

type oneBlob struct{ *bytes.Reader }

func (b oneBlob) ReaderAt(context.Context, ocispec.Descriptor) (content.ReaderAt, error) {
	return b, nil
}

func (oneBlob) Close() error { return nil }

// list creates a container from the given snapshot and returns a description of each of its files, keyed by path.
func (h *host) list(top string) map[string]string {
	h.t.Helper()
	key := h.key("container")
	mounts, err := h.Prepare(h.t.Context(), key, top)
	h.must(err)

	files := map[string]string{}
	firstNames := map[[2]uint64]string{}
	h.must(mount.WithTempMount(h.t.Context(), mounts, func(root string) error {
		return filepath.WalkDir(root, func(path string, _ fs.DirEntry, _ error) error {
			name := strings.TrimPrefix(path, root)
			info, err := os.Lstat(path)
			if err != nil { // overlayfs lists some deleted files (whiteouts), for which Lstat fails
				files[name] = errors.Unwrap(err).Error()
				return nil
			}

			stat := info.Sys().(*syscall.Stat_t)
			inode := [2]uint64{uint64(stat.Dev), stat.Ino} //nolint:unconvert // the type of Dev depends on the architecture
			if _, ok := firstNames[inode]; !ok {
				firstNames[inode] = name
			}
			files[name] = fmt.Sprintf("%s first name %q", describe(path, info), firstNames[inode])
			return nil
		})
	}))

	h.must(h.Remove(h.t.Context(), key))
	return files
}

// No entry in the test archives is dated after lastEntryYear. A directory with a later date therefore has no archive
// entry, and was created implicitly during the pull.
const lastEntryYear = 2025

func describe(path string, info fs.FileInfo) string {
	stat := info.Sys().(*syscall.Stat_t)
	text := fmt.Sprintf("mode %o owner %d:%d rdev %x links %d", stat.Mode, stat.Uid, stat.Gid, stat.Rdev, stat.Nlink)
	if info.IsDir() && info.ModTime().Year() > lastEntryYear {
		text = "implicit " + text
	} else {
		text = fmt.Sprint(info.ModTime().UnixNano(), " ", text)
	}

	switch info.Mode().Type() {
	case 0:
		data, err := os.ReadFile(path)
		text += fmt.Sprintf(" size %d %x %v", info.Size(), sha256.Sum256(data), err)
	case fs.ModeSymlink:
		target, err := os.Readlink(path)
		text += fmt.Sprintf(" size %d %q %v", info.Size(), target, err)
	}

	names, _ := sysx.LListxattr(path)
	slices.Sort(names)
	for _, name := range names {
		value, err := sysx.LGetxattr(path, name)
		text += fmt.Sprintf(" %s=%q %v", name, value, err)
	}

	return text
}

// compare pulls the layers with and without fast start and reports any difference in the resulting files. It returns
// the number of layers that fast start mounted.
func (h *host) compare(layers ...[]byte) (mounted int) {
	h.t.Helper()
	ordinary, _, wantErr := h.pull(pullSpec{layers: layers, ordinary: true})
	fast, mounted, err := h.pull(pullSpec{layers: layers})
	if (err == nil) != (wantErr == nil) {
		h.t.Fatalf("pull error = %v with fast start, %v without; want the same outcome", err, wantErr)
	}
	if err != nil {
		return mounted
	}

	want, got := h.list(ordinary), h.list(fast)
	if !slices.Equal(slices.Sorted(maps.Keys(got)), slices.Sorted(maps.Keys(want))) {
		h.t.Fatalf("files = %q; want %q", slices.Sorted(maps.Keys(got)), slices.Sorted(maps.Keys(want)))
	}

	for name, text := range want {
		// Ignore the timestamp of a directory that has no tar entry, because the engine uses the time of the pull.
		rest, isImplicit := strings.CutPrefix(text, "implicit ")
		if isImplicit && strings.HasSuffix(got[name], " "+rest) {
			continue
		}
		if got[name] != text {
			h.t.Errorf("file %q differs with fast start:\n got %s\nwant %s", name, got[name], text)
		}
	}

	return mounted
}

// An entry is a file in an archive.
type entry struct {
	tar.Header
	data []byte
}

func file(name, data string) entry {
	return entry{tar.Header{Typeflag: tar.TypeReg, Name: name, Mode: 0o644}, []byte(data)}
}

func directory(name string, mode int64) entry {
	return entry{Typeflag: tar.TypeDir, Name: name, Mode: mode}
}

func link(kind byte, name, target string) entry {
	return entry{Typeflag: kind, Name: name, Linkname: target, Mode: 0o644}
}

func (e entry) withXattr(name, value string) entry {
	if e.PAXRecords == nil {
		e.PAXRecords = map[string]string{}
	}
	e.PAXRecords["SCHILY.xattr."+name] = value
	return e
}

func archiveOf(t *testing.T, entries ...entry) []byte {
	t.Helper()
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	for _, e := range entries {
		e.Size = int64(len(e.data))
		e.Format = tar.FormatPAX
		err := w.WriteHeader(&e.Header)
		if err == nil {
			_, err = w.Write(e.data)
		}
		if err != nil {
			t.Fatalf("cannot write tar entry %q: %v", e.Name, err)
		}
	}

	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}
