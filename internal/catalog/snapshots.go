package catalog

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/catalog/state"
)

// A snapshotStore wraps raft's snapshot store to validate snapshot metadata. Raft itself verifies only the content.
type snapshotStore struct {
	*raft.FileSnapshotStore
	dir string // contains one subdirectory per snapshot ID
}

func openSnapshots(dir string, log *slog.Logger) (snapshotStore, error) {
	dir = filepath.Join(dir, snapshotDir)
	if err := os.MkdirAll(dir, 0o700); err != nil { // raft would create a world-readable directory
		return snapshotStore{}, err
	}
	store, err := raft.NewFileSnapshotStoreWithLogger(dir, 2, newRaftLog(log))
	return snapshotStore{store, filepath.Join(dir, "snapshots")}, err
}

// Open implements raft.SnapshotStore. It returns errDamaged if the snapshot is missing or corrupt.
func (s snapshotStore) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	path := filepath.Join(s.dir, id)
	meta, content, err := s.FileSnapshotStore.Open(id)
	if err != nil {
		return nil, nil, classify(path, err)
	}

	info, err := os.Stat(filepath.Join(path, "state.bin"))
	if err == nil && !isConsistent(meta, id, info.Size()) {
		err = errors.New("meta.json is inconsistent")
	}
	if err != nil {
		_ = content.Close()
		return nil, nil, classify(path, err)
	}

	return meta, content, nil
}

// isConsistent reports whether meta is self-consistent and matches the snapshot's ID and size. The metadata has no
// checksum, so corruption is detected by comparing values that raft stores twice.
func isConsistent(meta *raft.SnapshotMeta, id string, size int64) bool {
	if meta.ID != id || positionOf(id) != (position{meta.Term, meta.Index}) || meta.Size != size {
		return false
	}
	if meta.Version != raft.SnapshotVersionMax || meta.ConfigurationIndex > meta.Index {
		return false
	}

	for _, server := range meta.Configuration.Servers {
		name, _ := parseReplicaAddress(server.Address)
		suffrage := raft.Nonvoter
		if bytes.Contains(meta.Peers, []byte(server.Address)) { // Peers lists only the voters
			suffrage = raft.Voter
		}
		if server.ID != raft.ServerID(name) || server.Suffrage != suffrage {
			return false
		}
	}

	return len(meta.Configuration.Servers) > 0
}

// positionOf parses the term and index from a snapshot ID. It returns the zero position if id is not a snapshot ID.
func positionOf(id string) (p position) {
	_, _ = fmt.Sscanf(id, "%d-%d-", &p.term, &p.index)
	return p
}

// watchedSnapshots wraps the snapshot store of a running replica and reports corrupt snapshots to the replica. Raft on
// its own would retry a corrupt snapshot forever.
type watchedSnapshots struct {
	snapshotStore
	replica *replica
}

// Create implements raft.SnapshotStore. It fails if the data directory has been replaced, because raft could then
// delete another replica's snapshots.
func (s watchedSnapshots) Create(
	version raft.SnapshotVersion, index, term uint64, servers raft.Configuration, serversIndex uint64,
	transport raft.Transport,
) (raft.SnapshotSink, error) {
	if err := s.replica.cfg.DirGuard.Check(); err != nil {
		return nil, err
	}
	return s.snapshotStore.Create(version, index, term, servers, serversIndex, transport)
}

// List implements raft.SnapshotStore. It marks the replica as damaged if the list does not include the latest snapshot.
// The check is needed because raft's store silently skips snapshots with unreadable metadata.
func (s watchedSnapshots) List() ([]*raft.SnapshotMeta, error) {
	if !s.replica.started.Load() {
		return s.snapshotStore.List()
	}
	want := s.replica.stat("last_snapshot_index")
	newestFirst, err := s.snapshotStore.List()
	if len(newestFirst) > 0 && newestFirst[0].Index >= want {
		return newestFirst, nil
	}
	return nil, s.replica.store.reportDamage(classify(s.dir, cmp.Or[error](err, syscall.ENOENT)))
}

// Open implements raft.SnapshotStore.
func (s watchedSnapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, content, err := s.snapshotStore.Open(id)
	return meta, content, s.replica.store.reportDamage(err)
}

// snapshotFiles describes the snapshots of a stopped replica.
type snapshotFiles struct {
	found   bool           // a valid snapshot exists
	machine *state.Machine // content of the newest valid snapshot
	last    position       // last entry in the newest valid snapshot, or the initial index

	newestIndex uint64   // highest index of any snapshot, valid or damaged
	damaged     []string // paths of the damaged snapshots
	damage      error    // error from one of the damaged snapshots
}

// readSnapshots verifies all snapshots in dir and loads the newest valid one. Corrupt snapshots are recorded in the
// result. Other failures, such as missing permissions, are returned as errors.
func readSnapshots(dir string) (snapshotFiles, error) {
	files := snapshotFiles{machine: state.NewMachine(), last: position{index: state.NewView().Index()}}
	store, err := openSnapshots(dir, slog.New(slog.DiscardHandler))
	if err != nil {
		return files, err
	}

	entries, err := os.ReadDir(store.dir)
	if err != nil {
		return files, err
	}

	for _, entry := range entries {
		id := entry.Name()
		last := positionOf(id)
		if last.index == 0 || strings.HasSuffix(id, ".tmp") { // incomplete snapshot
			continue
		}

		files.newestIndex = max(files.newestIndex, last.index)
		machine, err := store.load(id)
		switch {
		case errors.Is(err, errDamaged):
			files.damaged = append(files.damaged, filepath.Join(store.dir, id))
			files.damage = err
		case err != nil:
			return files, err
		case last.index >= files.last.index:
			files.found = true
			files.machine = machine
			files.last = last
		}
	}

	return files, nil
}

func (s snapshotStore) load(id string) (*state.Machine, error) {
	_, content, err := s.Open(id)
	if err != nil {
		return nil, err
	}
	machine := state.NewMachine()
	return machine, classify(filepath.Join(s.dir, id), machine.Restore(content))
}

// writeFirstSnapshot writes content to cfg.Dir as the initial raft snapshot of a new catalog. The snapshot lists the
// local replica as the only voter.
func writeFirstSnapshot(cfg Config, id identity, content state.View) error {
	if err := cfg.DirGuard.Check(); err != nil {
		return err
	}

	store, err := openSnapshots(cfg.Dir, slog.New(slog.DiscardHandler))
	if err != nil {
		return err
	}

	address := replicaAddress(id.Raft, cfg.Node)
	_, transport := raft.NewInmemTransport(address) // used only to encode the address
	alone := raft.Configuration{Servers: []raft.Server{{ID: raft.ServerID(id.Raft), Address: address}}}
	sink, err := store.Create(1, content.Index(), 1, alone, content.Index(), transport)
	if err != nil {
		return err
	}

	return content.Persist(sink)
}
