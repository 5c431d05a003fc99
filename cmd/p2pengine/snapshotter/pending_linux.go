package snapshotter

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	snapshotsapi "github.com/containerd/containerd/api/services/snapshots/v1"
	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/containerd/v2/core/snapshots/storage"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/errdefs"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
)

// maxPrepareWait is how long Prepare waits for a layer. It must be short, because containerd holds a read lock during
// Prepare. Garbage collection waits for that lock, and new containers cannot start while it is waiting.
//
// If a layer takes longer, its snapshot is committed and marked as pending. The pull then waits in Stat, which
// containerd calls next without holding the lock.
const maxPrepareWait = time.Second

// An installation is a background task that installs an unpacked layer in a snapshot directory.
type installation struct {
	query  p2pengineapi.LayerQuery
	cancel context.CancelFunc
	done   chan struct{}
	err    error // set before done is closed
}

func (i *installation) stop() {
	i.cancel()
	<-i.done
}

// commitUnpacked installs an unpacked layer in the new snapshot identified by key, and commits it. On error, the
// snapshot is left empty.
func (s *Snapshotter) commitUnpacked(ctx context.Context, key, parent string, q p2pengineapi.LayerQuery,
	labels map[string]string,
) error {
	if _, hasFailed := s.withdrawn.LoadAndDelete(q); hasFailed {
		return errors.New("the previous attempt to download the unpacked layer failed")
	}

	dir, lower, err := s.directories(ctx, key)
	if err != nil {
		return err
	}

	k := parseKey(key)
	name := k.namespace + "/" + k.serial + "/" + labels[chainLabel]
	installCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	i := &installation{query: q, cancel: cancel, done: make(chan struct{})}
	go func() {
		defer close(i.done)
		defer cancel()
		i.err = s.install(installCtx, layerTarget{k.namespace, parent, dir, lower}, q, labels)
	}()

	select {
	case <-i.done:
		err = i.err
	case <-time.After(maxPrepareWait):
		s.pending.Store(name, i)
		err = markPending(dir)
	}

	if err == nil {
		err = s.metadata.WithTransaction(ctx, true, func(ctx context.Context) error {
			_, err := storage.CommitActive(ctx, key, name, snapshots.Usage{}, snapshots.WithLabels(labels))
			return err
		})
	}

	if err != nil {
		s.pending.Delete(name)
		i.stop()
		uninstall(dir)
		_ = os.Remove(filepath.Join(dir, pendingName)) // a leftover marker would make the layer unusable
	}
	return err
}

// markPending creates the marker file that flags the snapshot in dir as incomplete. Without the marker, a snapshot
// whose EROFS image has not arrived would look like an empty layer.
func markPending(dir string) error {
	if err := os.WriteFile(filepath.Join(dir, pendingName), nil, 0o600); err != nil {
		return err
	}
	return errors.Join(atomicfile.SyncDir(dir), atomicfile.SyncDir(filepath.Dir(dir)))
}

func isIncomplete(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, pendingName))
	return !isMissing(err) && !hasImage(dir)
}

func hasImage(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, imageName))
	return err == nil
}

// awaitPending blocks until the snapshot's background installation, if any, has finished.
func (s *Snapshotter) awaitPending(ctx context.Context, key string) error {
	value, ok := s.pending.Load(key)
	if !ok {
		return nil
	}

	select {
	case <-value.(*installation).done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Stat returns information about a snapshot. If the snapshot's layer is pending, Stat blocks until it is mounted. If
// the installation failed, Stat removes the snapshot and returns errdefs.ErrNotFound, which causes containerd to
// prepare the layer again.
func (s *Snapshotter) Stat(ctx context.Context, key string) (snapshots.Info, error) {
	if err := s.awaitPending(ctx, key); err != nil {
		return snapshots.Info{}, err
	}

	dir, err := s.directory(ctx, key)
	if err != nil {
		return snapshots.Info{}, err
	}
	if isIncomplete(dir) {
		return snapshots.Info{}, s.withdraw(ctx, key)
	}

	s.pending.Delete(key)
	return s.Snapshotter.Stat(ctx, key)
}

// withdraw removes an incomplete snapshot from both containerd's metadata and the snapshotter's metadata. On success,
// it returns errdefs.ErrNotFound for Stat to pass on to containerd.
func (s *Snapshotter) withdraw(ctx context.Context, key string) error {
	s.withdrawing.Lock()
	defer s.withdrawing.Unlock()

	if _, err := s.Snapshotter.Stat(ctx, key); err != nil {
		return err // another pull already removed the snapshot, and containerd may have reused its name
	}

	if value, ok := s.pending.Load(key); ok { // a restart clears pending, so the next pull retries fast start
		i := value.(*installation)
		s.withdrawn.Store(i.query, true)
		s.log.Warn("layer not mounted", slog.String("layer", i.query.Digest.String()), slog.Any("error", i.err))
	}

	conn, err := s.cfg.dialContainerd()
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()

	k := parseKey(key)
	request := &snapshotsapi.RemoveSnapshotRequest{Snapshotter: engineconfig.Snapshotter, Key: k.name}
	_, err = snapshotsapi.NewSnapshotsClient(conn).Remove(namespaces.WithNamespace(ctx, k.namespace), request)
	if err != nil {
		return fmt.Errorf("cannot remove the incomplete layer %s from containerd: %w", k.name, err)
	}

	_ = s.Remove(ctx, key) // if this fails, containerd's garbage collector removes the snapshot later
	return fmt.Errorf("the layer %s is incomplete: %w", k.name, errdefs.ErrNotFound)
}

// Remove removes a snapshot and cancels its download, if any. The snapshot's files are deleted later by Cleanup.
func (s *Snapshotter) Remove(ctx context.Context, key string) error {
	if err := s.Snapshotter.Remove(ctx, key); err != nil {
		return err
	}
	if value, ok := s.pending.LoadAndDelete(key); ok {
		value.(*installation).stop()
	}
	return nil
}

// Usage returns a snapshot's disk usage. For an unpacked layer, it returns the current size of the EROFS image, because
// the snapshot may have been committed before the size was known.
func (s *Snapshotter) Usage(ctx context.Context, key string) (snapshots.Usage, error) {
	dir, err := s.directory(ctx, key)
	if err != nil {
		return snapshots.Usage{}, err
	}
	if image, err := os.Stat(filepath.Join(dir, imageName)); err == nil {
		return snapshots.Usage{Size: image.Size(), Inodes: 1}, nil
	}
	return s.Snapshotter.Usage(ctx, key)
}

// directory returns the directory of the active, view or committed snapshot identified by key.
func (s *Snapshotter) directory(ctx context.Context, key string) (dir string, err error) {
	err = s.metadata.WithTransaction(ctx, false, func(ctx context.Context) error {
		id, _, _, err := storage.GetInfo(ctx, key)
		dir = filepath.Join(s.dir, "snapshots", id)
		return err
	})
	return dir, err
}
