package snapshotter

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"sync"
	"time"

	snapshotsapi "github.com/containerd/containerd/api/services/snapshots/v1"
	"github.com/containerd/containerd/v2/contrib/snapshotservice"
	"github.com/containerd/containerd/v2/core/snapshots/storage"
	"github.com/containerd/containerd/v2/plugins/snapshots/overlay"
	"go.etcd.io/bbolt"
	"google.golang.org/grpc"
)

// stopGrace is how long in-flight calls from containerd may continue when the snapshotter stops.
const stopGrace = 5 * time.Second

// Open locks cfg.Dir, tests mount support, and listens on cfg.Socket. A failed mount test is not an error; see
// [Snapshotter.MountError]. The caller must call Run.
func Open(ctx context.Context, cfg Config, node Node, log *slog.Logger) (*Snapshotter, error) {
	dir, err := filepath.Abs(cfg.Dir)
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}

	metadata, err := storage.NewMetaStore(filepath.Join(dir, "metadata.db"), func(o *bbolt.Options) error {
		o.Timeout = 2 * stopGrace // how long to wait for the file lock
		return nil
	})
	if err != nil {
		return nil, err
	}

	s := &Snapshotter{cfg: cfg, dir: dir, metadata: metadata, node: node, log: log}
	if err := s.open(ctx, cfg); err != nil {
		return nil, errors.Join(err, metadata.Close())
	}
	return s, nil
}

func (s *Snapshotter) open(ctx context.Context, cfg Config) (err error) {
	// Run an empty transaction to acquire the database file lock. The lock must be held before we delete the files and
	// socket left by a previous process.
	if err := s.metadata.WithTransaction(ctx, true, func(context.Context) error { return nil }); err != nil {
		return fmt.Errorf("cannot lock %s (another p2pengine process may be using it): %w", s.dir, err)
	}

	s.Snapshotter, err = overlay.NewSnapshotter(s.dir, overlay.WithMetaStore(s.metadata), overlay.AsynchronousRemove,
		overlay.WithRemapIDs)
	if err != nil {
		return err
	}

	_ = os.Remove(filepath.Join(s.dir, purgedName)) // the file usually does not exist
	incoming := filepath.Join(s.dir, "incoming")
	_ = unmount(filepath.Join(incoming, mountPointName)) // left mounted if a previous process crashed in tryMount
	if err := errors.Join(os.RemoveAll(incoming), os.Mkdir(incoming, 0o700)); err != nil {
		return err
	}

	if s.mountErr = tryMount(incoming); s.mountErr != nil {
		s.log.Warn("this host cannot mount unpacked layers, so the engine will pull images without fast start",
			slog.Any("error", s.mountErr))
	}

	s.downloads = newDownloads(incoming, s.node)
	s.downloads.nodeDir = cfg.NodeDir
	s.downloads.onOpen = s.prefetchOriginal
	s.farms = &farmCheck{file: filepath.Join(s.dir, "farm"), node: s.node}

	s.listener, err = listen(ctx, cfg.Socket)
	return err
}

// listen opens a socket that only root can use.
func listen(ctx context.Context, path string) (net.Listener, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, err
	}
	if info, err := os.Lstat(path); err == nil && info.Mode().Type() == os.ModeSocket {
		_ = os.Remove(path) // remove a stale socket; if this fails, so does Listen
	}

	l, err := new(net.ListenConfig).Listen(ctx, "unix", path)
	if err != nil {
		return nil, err
	}

	if err := os.Chmod(path, 0o600); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return l, nil
}

// MountError returns the reason that this host cannot mount unpacked layers, or nil if it can.
func (s *Snapshotter) MountError() error { return s.mountErr }

// Run serves requests from containerd until ctx is done, then closes the Snapshotter. Mounts are left in place, so that
// running containers do not depend on p2pengine.
func (s *Snapshotter) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	server := grpc.NewServer(grpc.WaitForHandlers(true))
	snapshotsapi.RegisterSnapshotsServer(server, snapshotservice.FromSnapshotter(s))

	var tasks sync.WaitGroup
	tasks.Go(func() {
		<-ctx.Done()
		s.downloads.stop() // waiting pulls fall back to normal unpacking
		force := time.AfterFunc(stopGrace, server.Stop)
		defer force.Stop()
		server.GracefulStop()
	})

	err := server.Serve(s.listener)
	if errors.Is(err, grpc.ErrServerStopped) {
		err = nil
	}

	cancel()
	tasks.Wait()
	for _, i := range s.pending.Range {
		i.(*installation).stop()
	}

	unfinished, _ := filepath.Glob(filepath.Join(s.downloads.dir, "*"))
	for _, path := range unfinished {
		_ = os.Remove(path) // on failure, the next Open removes it
	}
	return errors.Join(err, s.Close())
}
