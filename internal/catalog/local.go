package catalog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
)

// A localReplica manages this node's identity and optional replica, both on disk and in memory.
type localReplica struct {
	cfg     Config
	deps    Deps
	log     *slog.Logger
	confirm confirmer

	// changing is a semaphore that serializes changes to the identity and the replica. It is held from construction
	// until Catalog.Run has started the replica.
	changing chan struct{}
	stopped  chan struct{} // closed when no further change may start
	stop     sync.Once

	mu      sync.Mutex
	id      identity
	replica *replica // nil on an agent, before joining a catalog, or after a failed start
	failed  *failure // why the last start failed, or nil
}

func newLocalReplica(cfg Config, deps Deps, log *slog.Logger, id identity, confirm confirmer) *localReplica {
	l := &localReplica{
		cfg:      cfg,
		deps:     deps,
		log:      log,
		confirm:  confirm,
		id:       id,
		changing: make(chan struct{}, 1),
		stopped:  make(chan struct{}),
	}
	l.changing <- struct{}{}
	return l
}

// state returns the node's identity and replica in one atomic read. The replica may be nil.
func (l *localReplica) state() (identity, *replica) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.id, l.replica
}

func (l *localReplica) identity() identity {
	id, _ := l.state()
	return id
}

// current returns this node's replica, or nil.
func (l *localReplica) current() *replica {
	_, r := l.state()
	return r
}

func (l *localReplica) layer() *streamLayer {
	if r := l.current(); r != nil {
		return r.layer
	}
	return nil
}

// change calls f with exclusive access to the node's identity and replica. It returns errStopped after Catalog.Close,
// and dirguard.ErrReplaced if the data directory was replaced.
//
// A replaced directory may contain a different replica. Because f can run for seconds, it must recheck the directory
// before each modification.
func (l *localReplica) change(ctx context.Context, f func() error) error {
	select {
	case l.changing <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	case <-l.stopped:
		return errStopped
	}
	defer func() { <-l.changing }()

	select {
	case <-l.stopped:
		return errStopped
	default:
	}

	if err := l.cfg.DirGuard.Check(); err != nil {
		return err
	}
	return f()
}

// failure returns why this server's replica cannot start, or nil.
func (l *localReplica) failure() *failure {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.failed
}

// resume starts a server's replica from its files, unless it is already running. Any failure is recorded so that
// Catalog.supervise retries.
func (l *localReplica) resume(ctx context.Context) {
	id, running := l.state()
	if !l.cfg.Server || !id.hasCatalog() || running != nil {
		return
	}

	r, failed := l.start(ctx, id)

	l.mu.Lock()
	previous := l.failed
	l.replica = r
	l.failed = failed
	l.mu.Unlock()

	if failed != nil {
		l.log.LogAttrs(ctx, slog.LevelError, "cannot start the catalog replica", slog.Any("error", failed.err))
	} else if previous != nil {
		l.log.LogAttrs(ctx, slog.LevelInfo, "catalog replica is running again")
	}
}

// start verifies the replica's files and then opens it. Verification is needed because raft and bbolt panic on corrupt
// data.
func (l *localReplica) start(ctx context.Context, id identity) (*replica, *failure) {
	if err := l.cfg.DirGuard.Check(); err != nil {
		return nil, &failure{err: err}
	}

	in, err := inspect(l.cfg.Dir)
	if err != nil {
		return nil, &failure{err: err}
	}

	if id.damage != nil {
		l.mu.Lock()
		l.id.Catalog = in.catalog()
		l.mu.Unlock()
	}
	if damage := cmp.Or(id.damage, in.damage); damage != nil {
		return nil, &failure{
			err:     damage,
			written: in.content().Written(),
			last:    position{in.lastTerm(), in.end},
			skipped: in.skipped(),
		}
	}

	if err := l.dropCoveredDamage(ctx, in); err != nil {
		return nil, &failure{err: err}
	}

	if err := l.cfg.DirGuard.Check(); err != nil {
		return nil, &failure{err: err}
	}
	r, err := openReplica(l.cfg, l.deps, l.log, id, l.confirm) //nolint:contextcheck // the replica outlives ctx
	if err != nil {
		return nil, &failure{err: err}
	}
	return r, nil
}

// dropCoveredDamage removes damaged snapshots and log entries. The replica's state must be recoverable without them.
func (l *localReplica) dropCoveredDamage(ctx context.Context, in *inspection) error {
	if err := l.quarantine(ctx, in.snapshots.damaged); err != nil {
		return err
	}
	if in.badEntries == nil {
		return nil
	}
	l.log.LogAttrs(ctx, slog.LevelWarn, "discarding damaged log entries that are already in a snapshot",
		slog.Any("error", in.badEntries))
	if err := l.cfg.DirGuard.Check(); err != nil {
		return err
	}
	return in.dropBadEntries(l.cfg)
}

// restart closes the broken replica r and starts it again under the same name. If the cause is file corruption, it
// first takes a snapshot of the in-memory state, so that the damaged files are no longer needed.
func (l *localReplica) restart(ctx context.Context, r *replica, cause error) error {
	if l.current() != r {
		return nil
	}

	l.log.LogAttrs(ctx, slog.LevelWarn, "restarting the catalog replica", slog.Any("error", cause))
	if errors.Is(cause, errDamaged) {
		r.trySnapshot(ctx)
	}

	err := l.detach().close(false)
	l.resume(ctx)
	return err
}

// join saves id as the node's identity and, on a server, starts a new replica. The node must not already have a
// replica. The Raft log is created before id is saved, because a catalog ID without a log would look like corruption
// after a crash.
func (l *localReplica) join(ctx context.Context, id identity) error {
	if l.cfg.Server {
		if err := createLog(l.cfg); err != nil {
			return err
		}
	}

	if err := l.setIdentity(id); err != nil {
		return err
	}

	l.resume(ctx)
	if failed := l.failure(); failed != nil {
		return failed.err
	}
	return nil
}

// detach removes and returns the current replica, or nil if there is none. The caller must close the replica.
func (l *localReplica) detach() *replica {
	l.mu.Lock()
	defer l.mu.Unlock()
	r := l.replica
	l.replica = nil
	return r
}

// reset closes and deletes this node's replica, leaving the node without a catalog. It saves a new Raft name before
// deleting the files. Otherwise, after a crash, the replica could restart with its old name and an empty log, and vote
// twice in one term.
func (l *localReplica) reset() error {
	var err error
	if r := l.detach(); r != nil {
		err = r.close(false)
	}

	if saveErr := l.setIdentity(identity{Raft: newName()}); saveErr != nil {
		return errors.Join(err, saveErr)
	}

	l.mu.Lock()
	l.failed = nil
	l.mu.Unlock()

	if dirErr := l.cfg.DirGuard.Check(); dirErr != nil {
		return errors.Join(err, dirErr)
	}
	return errors.Join(err, removeState(l.cfg.Dir))
}

// setIdentity writes id to disk and then makes it the node's identity.
func (l *localReplica) setIdentity(id identity) error {
	if err := l.cfg.DirGuard.Check(); err != nil {
		return err
	}
	if err := id.save(l.cfg.Dir, !l.cfg.NoSync); err != nil {
		return err
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	l.id = id
	return nil
}

// keepBackup saves the content of a replica that is about to be replaced, in case the operator has made a mistake.
func (l *localReplica) keepBackup(ctx context.Context, view state.View) error {
	if !view.Written() {
		return nil
	}

	catalog := l.identity().Catalog
	path := replacedPath(l.cfg.Dir, catalog)
	if err := writeBackup(path, view.BackupOf(catalog, nil)); err != nil {
		return fmt.Errorf("cannot back up the catalog that is being replaced: %w", err)
	}

	l.log.LogAttrs(ctx, slog.LevelWarn, "an operator replaced the catalog; the previous catalog was backed up",
		slog.String("file", path))
	return nil
}

// preserve backs up the readable content of a replica that is about to be replaced. If the replica has failed, preserve
// also quarantines its files. If the backup fails, for example on a full disk, nothing is moved.
func (l *localReplica) preserve(ctx context.Context) error {
	if r := l.current(); r != nil {
		return l.keepBackup(ctx, r.machine.View())
	}

	if l.failure() == nil {
		return nil
	}

	if in, err := inspect(l.cfg.Dir); err == nil {
		if err := l.keepBackup(ctx, in.content()); err != nil {
			return err
		}
	}

	return l.quarantineReplica(ctx)
}

func (l *localReplica) quarantineReplica(ctx context.Context) error {
	return l.quarantine(ctx, stateFiles(l.cfg.Dir))
}

// quarantine moves files to a new directory below Config.Dir.
func (l *localReplica) quarantine(ctx context.Context, paths []string) error {
	if len(paths) == 0 {
		return nil
	}
	if err := l.cfg.DirGuard.Check(); err != nil {
		return err
	}

	quarantineDir, err := os.MkdirTemp(l.cfg.Dir, "damaged-"+time.Now().UTC().Format("20060102-150405-"))
	if err != nil {
		return err
	}

	for _, path := range paths {
		if err := os.Rename(path, filepath.Join(quarantineDir, filepath.Base(path))); err != nil {
			_ = os.Remove(quarantineDir) // succeeds only if the directory is empty
			return err
		}
	}

	l.log.LogAttrs(ctx, slog.LevelWarn, "moved damaged catalog files to a separate directory",
		slog.String("directory", quarantineDir))
	return errors.Join(atomicfile.SyncDir(quarantineDir), atomicfile.SyncDir(l.cfg.Dir))
}

// stateFiles returns the paths of the log and the snapshot directory in dir, omitting any that do not exist.
func stateFiles(dir string) []string {
	paths := []string{filepath.Join(dir, logFile), filepath.Join(dir, snapshotDir)}
	return slices.DeleteFunc(paths, func(path string) bool {
		_, err := os.Stat(path)
		return errors.Is(err, fs.ErrNotExist)
	})
}

func removeState(dir string) error {
	return errors.Join(os.RemoveAll(filepath.Join(dir, logFile)), os.RemoveAll(filepath.Join(dir, snapshotDir)))
}
