package snapshotter

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/containerd/containerd/v2/core/mount"
	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/containerd/v2/core/snapshots/storage"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/errdefs"
	"github.com/opencontainers/go-digest"
	"github.com/opencontainers/image-spec/identity"
	"golang.org/x/sys/unix"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// Snapshot labels that the engine sets to describe a layer.
const (
	chainLabel  = "containerd.io/snapshot.ref"              // chain ID claimed by the image config
	imageLabel  = "containerd.io/snapshot/cri.image-ref"    // image reference being pulled
	layerLabel  = "containerd.io/snapshot/cri.layer-digest" // layer digest from the manifest
	layersLabel = "containerd.io/snapshot/cri.image-layers" // this and all higher layers, comma-separated
)

// File names in a snapshot directory.
const (
	imageName      = "layer.erofs"
	mountPointName = "fs"
	recordName     = "farm.json"
	pendingName    = "pending"
	hardLinksName  = "links.json"
)

// A Snapshotter implements [snapshots.Snapshotter] by mounting unpacked layers. It is safe for concurrent use.
type Snapshotter struct {
	snapshots.Snapshotter // the underlying overlay snapshotter

	cfg       Config
	dir       string
	metadata  *storage.MetaStore
	node      Node
	log       *slog.Logger
	listener  net.Listener
	mountErr  error
	downloads *downloads
	farms     *farmCheck

	mounting sync.Mutex // prevents mounting a layer twice

	pending     sync.Map // maps pending snapshot names to *installation
	withdrawn   sync.Map // set of LayerQuery values that failed; their next pull skips fast start
	withdrawing sync.Mutex
}

// Prepare creates a writable snapshot. If the labels describe a layer whose unpacked form can be mounted, Prepare
// commits the snapshot and returns errdefs.ErrAlreadyExists. This is containerd's protocol for remote snapshotters.
func (s *Snapshotter) Prepare(ctx context.Context, key, parent string, opts ...snapshots.Opt) ([]mount.Mount, error) {
	var info snapshots.Info
	for _, opt := range opts {
		if err := opt(&info); err != nil {
			return nil, err
		}
	}

	if info.Labels[chainLabel] != "" {
		// containerd 1.7 copies image annotations to snapshot labels. Drop the ID mapping labels, so that an image
		// cannot change the ownership of a layer that it shares with other images.
		opts = append(opts, withoutLabels(snapshots.LabelSnapshotUIDMapping, snapshots.LabelSnapshotGIDMapping))
	}

	// Wait for the parent layer, which another pull may still be downloading. Pulls normally wait in Stat, but
	// containerd skips that call if the current pull unpacked the parent itself.
	if err := s.awaitPending(ctx, parent); err != nil {
		return nil, err
	}

	if s.isChownedCopy(ctx, parent, info.Labels[snapshots.LabelSnapshotUIDMapping]) {
		opts = append(opts, withoutLabels(snapshots.LabelSnapshotUIDMapping, snapshots.LabelSnapshotGIDMapping))
	}
	if _, err := s.Snapshotter.Prepare(ctx, key, parent, opts...); err != nil {
		return nil, err
	}

	mounts, err := s.verifiedMounts(ctx, key)
	if err != nil {
		return nil, err // containerd's garbage collection removes the snapshot
	}

	layer, err := oci.ParseDigest(info.Labels[layerLabel])
	isLayer := err == nil && info.Labels[chainLabel] != ""
	if !isLayer || s.mountErr != nil {
		return mounts, nil
	}

	q := p2pengineapi.LayerQuery{Image: info.Labels[imageLabel], Digest: layer}
	if err := s.commitUnpacked(ctx, key, parent, q, info.Labels); err != nil {
		s.log.Info("falling back to a normal pull for this layer", slog.String("image", q.Image),
			slog.String("layer", layer.String()),
			slog.Any("reason", err))
		return mounts, ctx.Err()
	}
	return nil, errdefs.ErrAlreadyExists
}

// A layerTarget is the empty snapshot that a pull has prepared for a layer.
type layerTarget struct {
	namespace string
	parent    string
	dir       string
	lower     []string // lower snapshot directories, topmost first
}

// install downloads and verifies an unpacked layer, and mounts it in target. On error, target is left empty.
func (s *Snapshotter) install(ctx context.Context, target layerTarget, q p2pengineapi.LayerQuery,
	labels map[string]string,
) error {
	ctx = namespaces.WithNamespace(ctx, target.namespace) // prefetchOriginal needs the namespace
	download := s.downloads.claim(ctx, q)
	defer download.discard()

	for text := range strings.SplitSeq(labels[layersLabel], ",") { // prefetch: containerd prepares layers serially
		if d, err := oci.ParseDigest(text); err == nil && d != q.Digest {
			s.downloads.prefetch(ctx, p2pengineapi.LayerQuery{Image: q.Image, Digest: d})
		}
	}

	layer, err := download.wait(ctx)
	if err != nil {
		return err
	}
	if download.linkErr != nil {
		s.log.Info("layer copied instead of hard-linked",
			slog.String("layer", q.Digest.String()), slog.Any("reason", download.linkErr))
	}

	// Verify the chain ID claimed by the image config. Images share snapshots by chain ID, so a forged ID could replace
	// another image's files.
	if chainIDOf(target.parent, layer.DiffID) != labels[chainLabel] {
		return errors.New("the layer's diff ID does not match the image configuration")
	}
	if err := checkSameFiles(layer, target.lower); err != nil {
		return err
	}

	if s.cfg.keepsOriginals(target.namespace) {
		if err := s.storeOriginal(ctx, target.namespace, q, layer.DiffID); err != nil {
			return fmt.Errorf("store the original layer: %w", err)
		}
	}

	if err := writeRecord(target.dir, record{Query: q, Layer: layer}); err != nil {
		return err
	}
	if err := installImage(download.path, target.dir); err != nil {
		uninstall(target.dir)
		return err
	}

	s.log.Info("layer mounted", slog.String("image", q.Image), slog.String("layer", q.Digest.String()))
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	_ = s.node.LayerMounted(ctx, q) // best effort; only affects p2pctl pulls output
	return nil
}

// isLost reports whether the unpacked layer that was installed in dir has disappeared, leaving neither a file nor a
// mount. Such a snapshot would appear empty.
func isLost(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, recordName))
	return err == nil && !hasImage(dir) && !isMounted(filepath.Join(dir, mountPointName))
}

func uninstall(dir string) {
	_ = os.Remove(filepath.Join(dir, recordName))
	_ = os.Remove(filepath.Join(dir, imageName))
	_ = unmount(filepath.Join(dir, mountPointName)) // if this fails, the engine's writes to the snapshot fail
}

// A snapshotKey is a parsed containerd key of the form namespace/serial/name. For a layer, name is the chain ID.
type snapshotKey struct{ namespace, serial, name string }

func parseKey(key string) (k snapshotKey) {
	k.namespace, key, _ = strings.Cut(key, "/")
	k.serial, k.name, _ = strings.Cut(key, "/")
	return k
}

// chainIDOf computes a layer's chain ID from its diff ID and its parent snapshot. See "Layer ChainID" in the OCI image
// specification.
func chainIDOf(parent string, diffID oci.Digest) string {
	if parent == "" {
		return diffID.String()
	}
	return identity.ChainID([]digest.Digest{
		digest.Digest(parseKey(parent).name), digest.Digest(diffID.String()),
	}).String()
}

// Commit commits a snapshot that the engine has populated. It removes chainLabel, so that containerd does not mistake
// the snapshot for a mounted layer.
func (s *Snapshotter) Commit(ctx context.Context, name, key string, opts ...snapshots.Opt) error {
	return s.Snapshotter.Commit(ctx, name, key, append(opts, withoutLabels(chainLabel))...)
}

func withoutLabels(names ...string) snapshots.Opt {
	return func(info *snapshots.Info) error {
		for _, name := range names {
			delete(info.Labels, name)
		}
		return nil
	}
}

// Walk calls visit for each snapshot. If filters are given, it visits only snapshots in the caller's namespace.
//
// containerd uses a filtered walk to find mounted layers that it can reuse. Layers must not be reused across
// namespaces, because each namespace stores its own copy of the original layer.
func (s *Snapshotter) Walk(ctx context.Context, visit snapshots.WalkFunc, filters ...string) error {
	namespace, hasNamespace := namespaces.Namespace(ctx)
	if !hasNamespace || len(filters) == 0 {
		return s.Snapshotter.Walk(ctx, visit, filters...)
	}

	return s.Snapshotter.Walk(ctx, func(ctx context.Context, info snapshots.Info) error {
		if parseKey(info.Name).namespace != namespace {
			return nil
		}
		return visit(ctx, info)
	}, filters...)
}

// View creates a read-only snapshot.
func (s *Snapshotter) View(ctx context.Context, key, parent string, opts ...snapshots.Opt) ([]mount.Mount, error) {
	if _, err := s.Snapshotter.View(ctx, key, parent, opts...); err != nil {
		return nil, err
	}
	return s.verifiedMounts(ctx, key)
}

// verifiedMounts is like Mounts, but first checks that the current farm has produced or verified the lower layers. It
// is called only for new snapshots, so existing containers are unaffected.
func (s *Snapshotter) verifiedMounts(ctx context.Context, key string) ([]mount.Mount, error) {
	_, lower, err := s.directories(ctx, key)
	if err != nil {
		return nil, err
	}
	if err := s.farms.check(ctx, lower); err != nil {
		return nil, err
	}
	return s.Mounts(ctx, key)
}

// Mounts returns a snapshot's mounts. It first mounts any unpacked lower layers that are not mounted, for example after
// a reboot.
func (s *Snapshotter) Mounts(ctx context.Context, key string) ([]mount.Mount, error) {
	own, lower, err := s.directories(ctx, key)
	if err != nil {
		return nil, err
	}
	if err := s.mountLayers(lower); err != nil {
		return nil, err
	}

	mounts, err := s.Snapshotter.Mounts(ctx, key)
	if err != nil || mounts[0].Type != "overlay" || !slices.ContainsFunc(lower, hasImage) {
		return mounts, err
	}

	isCRI := parseKey(key).namespace == criNamespace
	isStable := s.cfg.InodeNumbers == StableInodes || (s.cfg.InodeNumbers == "" && isCRI)
	if isStable {
		mounts[0].Options = append(mounts[0].Options, "xino=on")
	}
	if isStable || isCRI { // CRI has no export or copy operation that an inode collision could corrupt
		return mounts, nil
	}

	if needed, err := needsXino(own, lower); needed || err != nil {
		s.log.Warn("enabling the overlayfs option xino=on, "+
			"because hard-linked files in different layers may share an inode number",
			slog.String("snapshot", key), slog.Any("error", err))
		mounts[0].Options = append(mounts[0].Options, "xino=on")
	}
	return mounts, nil
}

// mountLayers ensures that the unpacked layers in dirs are mounted. It fails if a layer is incomplete or its file is
// missing.
func (s *Snapshotter) mountLayers(dirs []string) error {
	s.mounting.Lock()
	defer s.mounting.Unlock()

	for _, dir := range dirs {
		if isIncomplete(dir) {
			return fmt.Errorf("the layer in %s was not fully downloaded: pull the image again", dir)
		}
		if isLost(dir) {
			return fmt.Errorf("the layer file in %s is missing: %s, then pull the images again", dir, removeAdvice)
		}
		if err := ensureMounted(dir); err != nil {
			return fmt.Errorf("cannot mount the unpacked layer in %s: %w", dir, err)
		}
	}
	return nil
}

// directories returns the directories of an uncommitted snapshot and of its lower layers, topmost first.
func (s *Snapshotter) directories(ctx context.Context, key string) (own string, lower []string, err error) {
	err = s.metadata.WithTransaction(ctx, false, func(ctx context.Context) error {
		snapshot, err := storage.GetSnapshot(ctx, key)
		own = filepath.Join(s.dir, "snapshots", snapshot.ID)
		for _, id := range snapshot.ParentIDs {
			lower = append(lower, filepath.Join(s.dir, "snapshots", id))
		}
		return err
	})
	return own, lower, err
}

// Cleanup unmounts and deletes the snapshots that containerd has removed.
func (s *Snapshotter) Cleanup(ctx context.Context) error {
	// Use a write transaction to block concurrent snapshot creation.
	err := s.metadata.WithTransaction(ctx, true, func(ctx context.Context) error {
		kept, err := storage.IDMap(ctx)
		if err != nil {
			return err
		}

		all, err := os.ReadDir(filepath.Join(s.dir, "snapshots"))
		for _, entry := range all {
			if _, isKept := kept[entry.Name()]; !isKept && entry.IsDir() {
				// Unmount recursively, so that deleting the directory does not descend into any mount, including one
				// that was created manually.
				dir := filepath.Join(s.dir, "snapshots", entry.Name())
				err = errors.Join(err, mount.UnmountRecursive(dir, unix.MNT_DETACH))
			}
		}
		return err
	})
	if errdefs.IsNotFound(err) { // no snapshot has been created yet
		return nil
	}
	if err != nil {
		return err
	}

	return s.Snapshotter.(snapshots.Cleaner).Cleanup(ctx)
}

func isMissing(err error) bool { return errors.Is(err, fs.ErrNotExist) }
