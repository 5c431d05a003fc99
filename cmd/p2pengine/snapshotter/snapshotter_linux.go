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

// The labels with which an engine describes the layer of a snapshot.
const (
	chainLabel  = "containerd.io/snapshot.ref"              // the chain id that the image's config claims
	imageLabel  = "containerd.io/snapshot/cri.image-ref"    // the name that is pulled
	layerLabel  = "containerd.io/snapshot/cri.layer-digest" // as in the manifest
	layersLabel = "containerd.io/snapshot/cri.image-layers" // this layer and those above it, with commas
)

// The names in the directory of a snapshot.
const (
	imageName      = "layer.erofs"
	mountPointName = "fs"
	recordName     = "farm.json"
	pendingName    = "pending"
	hardLinksName  = "links.json"
)

// A Snapshotter implements containerd's interface for snapshotters. Goroutines may share it.
type Snapshotter struct {
	snapshots.Snapshotter // of overlayfs

	cfg       Config
	dir       string
	metadata  *storage.MetaStore
	node      Node
	log       *slog.Logger
	listener  net.Listener
	mountErr  error
	downloads *downloads
	farms     *farmCheck

	mounting sync.Mutex // so that no layer is mounted twice

	pending     sync.Map // the *installation of each pending layer, by the name of its snapshot
	withdrawn   sync.Map // the queries of failed installations, for which the next Prepare falls back to a normal pull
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
		// containerd 1.7 turns an image's annotations into labels. These two would change the owner of a layer that
		// other images share.
		opts = append(opts, withoutLabels(snapshots.LabelSnapshotUIDMapping, snapshots.LabelSnapshotGIDMapping))
	}
	// A pull that has unpacked the parent itself skips Stat, although another pull may have committed it as pending.
	if err := s.awaitPending(ctx, parent); err != nil {
		return nil, err
	}
	if s.isChownedCopy(ctx, parent, info.Labels[snapshots.LabelSnapshotUIDMapping]) {
		opts = append(opts, withoutLabels(snapshots.LabelSnapshotUIDMapping, snapshots.LabelSnapshotGIDMapping))
	}
	if _, err := s.Snapshotter.Prepare(ctx, key, parent, opts...); err != nil {
		return nil, err
	}
	mounts, err := s.mountsOfNew(ctx, key)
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

// A newLayer is the empty snapshot that a pull has prepared for a layer.
type newLayer struct {
	namespace string
	parent    string
	dir       string
	lower     []string // the directories of the lower snapshots, the top one first
}

// install downloads and checks the unpacked form of a layer, and mounts it in the target. After an error, the target is
// empty again.
func (s *Snapshotter) install(ctx context.Context, target newLayer, q p2pengineapi.LayerQuery,
	labels map[string]string,
) error {
	ctx = namespaces.WithNamespace(ctx, target.namespace) // for prefetchOriginal
	download := s.downloads.take(ctx, q)
	defer download.discard()
	for text := range strings.SplitSeq(labels[layersLabel], ",") { // containerd prepares one layer at a time
		if d, err := oci.ParseDigest(text); err == nil && d != q.Digest {
			s.downloads.prefetch(ctx, p2pengineapi.LayerQuery{Image: q.Image, Digest: d})
		}
	}
	layer, err := download.wait(ctx)
	if err != nil {
		return err
	}
	if download.whyCopied != nil {
		s.log.Info("layer copied instead of hard-linked",
			slog.String("layer", q.Digest.String()), slog.Any("reason", download.whyCopied))
	}

	// Images share a snapshot by its chain id, so a forged one in the config of one image would change the files of
	// another.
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
	_ = s.node.LayerMounted(ctx, q) // only p2pctl pulls needs it
	return nil
}

// isLost reports whether the snapshot in dir was a mounted layer, and would now look like an empty one.
func isLost(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, recordName))
	return err == nil && !hasImage(dir) && !isMounted(filepath.Join(dir, mountPointName))
}

func uninstall(dir string) {
	_ = os.Remove(filepath.Join(dir, recordName))
	_ = os.Remove(filepath.Join(dir, imageName))
	_ = unmount(filepath.Join(dir, mountPointName)) // if it stays, the engine's first write fails
}

// A snapshotKey is a key as containerd gives it to a snapshotter: namespace/serial/name. The name of a layer is its
// chain id.
type snapshotKey struct{ namespace, serial, name string }

func parseKey(key string) (k snapshotKey) {
	k.namespace, key, _ = strings.Cut(key, "/")
	k.serial, k.name, _ = strings.Cut(key, "/")
	return k
}

// chainIDOf returns the chain id of a layer on top of the snapshot parent (OCI image specification, "Layer ChainID").
func chainIDOf(parent string, diffID oci.Digest) string {
	if parent == "" {
		return diffID.String()
	}
	return identity.ChainID([]digest.Digest{
		digest.Digest(parseKey(parent).name), digest.Digest(diffID.String()),
	}).String()
}

// Commit commits a snapshot that the engine has filled. containerd looks for mounted layers by chainLabel, so no other
// snapshot gets it.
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

// Walk lists snapshots. With filters, it lists only those of the caller's namespace: containerd finds a mounted layer
// in this way, and each namespace needs its own, because each has its own original layers.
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
	return s.mountsOfNew(ctx, key)
}

// mountsOfNew is Mounts for a new snapshot, which may use only layers that the node's farm vouches for. Existing
// containers are not affected.
func (s *Snapshotter) mountsOfNew(ctx context.Context, key string) ([]mount.Mount, error) {
	_, lower, err := s.directories(ctx, key)
	if err != nil {
		return nil, err
	}
	if err := s.farms.check(ctx, lower); err != nil {
		return nil, err
	}
	return s.Mounts(ctx, key)
}

// Mounts returns the mounts of a snapshot. It first mounts the unpacked layers below it that a reboot has unmounted.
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
	if isStable || isCRI { // CRI has no call that archives hard links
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

// mountLayers mounts the unpacked layers in dirs that are not mounted yet. It fails if one is incomplete or lost.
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

// directories returns the directory of a snapshot that is not committed, and those of its lower layers, the top one
// first.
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
	// A write transaction keeps new snapshots from appearing meanwhile.
	err := s.metadata.WithTransaction(ctx, true, func(ctx context.Context) error {
		kept, err := storage.IDMap(ctx)
		if err != nil {
			return err
		}
		all, err := os.ReadDir(filepath.Join(s.dir, "snapshots"))
		for _, entry := range all {
			if _, isKept := kept[entry.Name()]; !isKept && entry.IsDir() {
				// The deletion would descend into any mount that remains, even one that an operator has made.
				dir := filepath.Join(s.dir, "snapshots", entry.Name())
				err = errors.Join(err, mount.UnmountRecursive(dir, unix.MNT_DETACH))
			}
		}
		return err
	})
	if errdefs.IsNotFound(err) { // there has been no snapshot yet
		return nil
	}
	if err != nil {
		return err
	}
	return s.Snapshotter.(snapshots.Cleaner).Cleanup(ctx)
}

func isMissing(err error) bool { return errors.Is(err, fs.ErrNotExist) }
