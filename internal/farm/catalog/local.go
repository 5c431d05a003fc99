package catalog

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"sync"

	"github.com/google/renameio/v2"
)

// A localReplica owns this node's identity and the replica that the node keeps, if any: on disk and in memory.
type localReplica struct {
	cfg     Config
	parts   Parts
	log     *slog.Logger
	confirm confirmer

	// changing is a semaphore for one change of the identity or the replica at a time. newLocalReplica acquires it;
	// Catalog.Run releases it after the replica has started.
	changing chan struct{}
	stopped  chan struct{} // closed when no further change may start
	stop     sync.Once

	mu      sync.Mutex
	id      identity
	replica *replica // nil: the node keeps none
}

// newLocalReplica returns a localReplica for a node with that identity. It starts nothing. Its method change blocks until
// Catalog.Run has started the replica.
func newLocalReplica(cfg Config, parts Parts, log *slog.Logger, id identity, confirm confirmer) *localReplica {
	l := &localReplica{
		cfg: cfg, parts: parts, log: log, confirm: confirm, id: id, changing: make(chan struct{}, 1), stopped: make(chan struct{}),
	}
	l.changing <- struct{}{}
	return l
}

// state returns the node's identity and its replica, or nil, as they are at one moment.
func (l *localReplica) state() (identity, *replica) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.id, l.replica
}

// leading returns this node's replica when it leads the given catalog. The error is errNotLeader otherwise.
func (l *localReplica) leading(catalog string) (*replica, error) {
	r := l.current()
	if r == nil || r.catalog != catalog || !r.leads() {
		return nil, errNotLeader
	}
	return r, nil
}

// resume starts the replica that the identity names. When it names none, resume deletes the files of a former replica. It
// fails when the files are damaged, in use, or cannot be deleted.
func (l *localReplica) resume() error {
	id := l.identity()
	if !id.Replica {
		return removeState(l.cfg.Dir)
	}
	return l.attach(id)
}

// change calls f while no other change of the identity or the replica runs, and returns f's error. It fails without
// calling f when ctx ends first or the Catalog is closed.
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
		return f()
	}
}

// setIdentity writes id to disk and then makes it the node's identity. When the write fails, the old identity stays.
func (l *localReplica) setIdentity(id identity) error {
	if err := id.save(l.cfg.Dir, !l.cfg.NoSync); err != nil {
		return err
	}
	l.mu.Lock()
	l.id = id
	l.mu.Unlock()
	return nil
}

func (l *localReplica) identity() identity {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.id
}

// current returns this node's replica, or nil.
func (l *localReplica) current() *replica {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.replica
}

// layer returns the stream layer of this node's replica, or nil.
func (l *localReplica) layer() *layer {
	if r := l.current(); r != nil {
		return r.layer
	}
	return nil
}

// attach starts the replica that id names and makes it this node's replica. It fails when the replica cannot be started; the
// node has none then.
func (l *localReplica) attach(id identity) error {
	r, err := openReplica(l.cfg, l.parts, l.log, id, l.confirm)
	if err != nil {
		return err
	}
	l.mu.Lock()
	l.replica = r
	l.mu.Unlock()
	return nil
}

// detach makes current return nil from now on. It returns the replica, which still runs and which the caller closes, or nil.
func (l *localReplica) detach() *replica {
	l.mu.Lock()
	defer l.mu.Unlock()
	r := l.replica
	l.replica = nil
	return r
}

// retire closes this node's replica, if any, and deletes its files. The node then belongs to the catalog with the given ID
// and has a new replica name. "" means no catalog. It fails when closing, writing or deleting fails. When the new identity
// cannot be written, the files stay: under its old name, a replica without its log could vote twice in one term.
func (l *localReplica) retire(catalog string) error {
	var err error
	if r := l.detach(); r != nil {
		err = r.close(false)
	}
	if saveErr := l.setIdentity(identity{Raft: newName(), Catalog: catalog}); saveErr != nil {
		return errors.Join(err, saveErr)
	}
	return errors.Join(err, removeState(l.cfg.Dir))
}

// writeReplacedBackup writes the content of r to the file replaced-<catalog ID>.backup in the catalog's directory and logs
// the file's path. Callers do this before they delete the replica of a catalog that an operator replaces, in case that was
// a mistake. It fails when the file cannot be written.
func (l *localReplica) writeReplacedBackup(ctx context.Context, r *replica) error {
	var data bytes.Buffer
	if _, err := r.machine.View().BackupOf(r.catalog).WriteTo(&data); err != nil {
		return fmt.Errorf("back up the replaced catalog: %w", err)
	}
	path := filepath.Join(l.cfg.Dir, "replaced-"+r.catalog+".backup")
	if err := renameio.WriteFile(path, data.Bytes(), 0o600); err != nil {
		return fmt.Errorf("back up the replaced catalog: %w", err)
	}
	l.log.LogAttrs(ctx, slog.LevelWarn, "catalog is replaced by an operator, its last state is kept in a backup", slog.String("file", path))
	return nil
}
