package state

import (
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Machine is the catalog's state machine. It implements raft.FSM. Reads never block, because they use an immutable
// version of the state.
type Machine struct {
	changing sync.Mutex            // serializes changes
	current  atomic.Pointer[state] // latest published state; immutable
	stuck    atomic.Pointer[stuckError]
}

// A stuckError reports a command that requires a newer release. The machine stops at such a command, because skipping
// it would make the state diverge from other replicas.
type stuckError struct {
	index uint64
	err   error
}

func (e *stuckError) Error() string {
	return fmt.Sprintf("cannot apply the command at index %d: %v; "+
		"this replica has stopped applying changes", e.index, e.err)
}
func (e *stuckError) Unwrap() error { return e.err }

// NewMachine returns a machine with an empty state.
func NewMachine() *Machine {
	m := &Machine{}
	m.publish(newState())
	return m
}

// Fork returns an independent machine with a full copy of the current state.
func (m *Machine) Fork() *Machine {
	next := *m.current.Load()
	next.tags = copyTree(next.tags)
	next.manifests = copyTree(next.manifests)
	next.repoLinks = copyTree(next.repoLinks)
	next.pins = copyTree(next.pins)
	next.expiries = copyTree(next.expiries)
	next.settings = copyTree(next.settings)
	next.refCounts = copyTree(next.refCounts)
	next.referrers = copyTree(next.referrers)
	next.kept = copyTree(next.kept)

	fork := &Machine{}
	fork.publish(&next)
	return fork
}

// View returns the state after the last batch of commands. It does not block.
func (m *Machine) View() View { return View{m.current.Load()} }

// Health returns an error if the machine has stopped at a command that requires a newer release.
func (m *Machine) Health() error {
	if e := m.stuck.Load(); e != nil {
		return e
	}
	return nil
}

// publish makes s the state that View returns. s must not change afterwards.
func (m *Machine) publish(s *state) {
	s.seal()
	m.current.Store(s)
}

// Apply implements raft.FSM: it applies one log entry and returns a Result.
func (m *Machine) Apply(entry *raft.Log) any {
	return m.ApplyBatch([]*raft.Log{entry})[0]
}

// ApplyBatch implements raft.BatchingFSM. It applies the entries in order, publishes the new state, and returns a
// Result for each entry.
//
// Entries that have already been applied are skipped. This happens at startup, when the replica replays its committed
// log and raft then delivers the same entries again.
func (m *Machine) ApplyBatch(entries []*raft.Log) []any {
	m.changing.Lock()
	defer m.changing.Unlock()
	next := *m.current.Load()
	results := make([]any, len(entries))
	for i, entry := range entries {
		results[i] = m.step(&next, entry)
	}
	m.publish(&next)
	return results
}

// step applies one log entry to s, unless the entry has already been applied. Non-command entries and invalid commands
// only advance the index.
//
// If a command requires a newer release, the machine stops to avoid diverging from other replicas. That command and all
// later entries fail without changing s.
func (m *Machine) step(s *state, entry *raft.Log) Result {
	if e := m.stuck.Load(); e != nil {
		return Result{Index: entry.Index, Err: e}
	}
	if entry.Index <= s.index {
		return Result{Index: entry.Index}
	}
	if entry.Type != raft.LogCommand {
		s.index = entry.Index
		return Result{Index: entry.Index}
	}

	c, err := ReadEntry(entry.Data, entry.Extensions)
	if errors.Is(err, oci.ErrUnsupported) {
		e := &stuckError{entry.Index, err}
		m.stuck.Store(e)
		return Result{Index: entry.Index, Err: e}
	}
	if err != nil { // safe to skip: every release rejects this command
		s.index = entry.Index
		return Result{Index: entry.Index, Err: err}
	}

	return s.apply(entry.Index, c)
}

// Snapshot implements raft.FSM. It returns an immutable View without blocking. It fails if the machine has stopped (see
// Health), so that raft retains the unapplied log entries until the node is upgraded.
func (m *Machine) Snapshot() (raft.FSMSnapshot, error) {
	if err := m.Health(); err != nil {
		return nil, err
	}
	return m.View(), nil
}

// Restore implements raft.FSM. It replaces the state with the snapshot read from r, and closes r. A successful restore
// resumes a stopped machine (see Health). On error, the state is unchanged.
func (m *Machine) Restore(r io.ReadCloser) error {
	v, err := ReadSnapshot(r)
	if err = errors.Join(err, r.Close()); err != nil {
		return err
	}
	m.changing.Lock()
	defer m.changing.Unlock()
	m.stuck.Store(nil)
	m.publish(v.s)
	return nil
}
