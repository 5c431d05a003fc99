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

// A Machine applies the commands of raft's log to the state. It implements raft.FSM. Readers use the last published
// state, which is immutable, and therefore never block.
type Machine struct {
	changing sync.Mutex            // serializes changes
	current  atomic.Pointer[state] // sealed
	stuck    atomic.Pointer[stuckError]
}

// A stuckError means that the log has a command from a later release. The machine applies nothing after it, because its
// state would diverge.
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
	next.tags, next.manifests, next.repoLinks = copyTree(next.tags), copyTree(next.manifests), copyTree(next.repoLinks)
	next.pins, next.expiries, next.settings = copyTree(next.pins), copyTree(next.expiries), copyTree(next.settings)
	next.refCounts, next.referrers = copyTree(next.refCounts), copyTree(next.referrers)
	fork := &Machine{}
	fork.publish(&next)
	return fork
}

// View returns the state after the last batch of commands. It does not block.
func (m *Machine) View() View { return View{m.current.Load()} }

// Health returns nil, or an error if a command from a later release has stopped the machine.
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

// ApplyBatch implements raft.BatchingFSM: it applies log entries in order, publishes the new state once, and returns a
// Result for each entry. It skips entries that the state has already: a replica applies the committed part of its log
// when it starts, and raft passes the same entries again.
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

// step applies one log entry to s, unless s already has it. An entry that is not a valid command only advances the
// index, and an invalid command also yields an error. A command from a later release stops the machine: it and all
// later entries fail without changing s, so that this node's state never diverges from the others.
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
	c, err := UnmarshalCommand(entry.Data)
	if errors.Is(err, oci.ErrUnsupported) {
		e := &stuckError{entry.Index, err}
		m.stuck.Store(e)
		return Result{Index: entry.Index, Err: e}
	}
	if err != nil { // every release rejects it
		s.index = entry.Index
		return Result{Index: entry.Index, Err: err}
	}
	return s.apply(entry.Index, c)
}

// Snapshot implements raft.FSM. It does not block, because the state is written later, concurrently with new commands.
// It fails on a stopped machine, so that raft keeps the log entries that only a later release can apply.
func (m *Machine) Snapshot() (raft.FSMSnapshot, error) {
	if err := m.Health(); err != nil {
		return nil, err
	}
	return m.View(), nil
}

// Restore implements raft.FSM: it replaces the state with a snapshot, which also resumes a stopped machine (see
// Health), and closes r. After an error the state is unchanged.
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
