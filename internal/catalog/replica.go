package catalog

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/farm/latency"
	"github.com/pullonce/pullonce/internal/support/iolock"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	logFile     = "raft.db"
	snapshotDir = "snapshots"
)

// A replica is this node's copy of the catalog: raft with its log, its snapshots, and the state machine that raft
// drives.
type replica struct {
	catalog, name string
	cfg           Config
	log           *slog.Logger
	raft          *raft.Raft
	machine       *state.Machine
	layer         *streamLayer
	transport     *raft.NetworkTransport
	store         *logStore
	confirm       confirmer
	latency       *latency.Meter
	clocks        *clocks

	started atomic.Bool   // the raft field has been set
	ready   atomic.Uint64 // last term in which this replica, as leader, has committed an entry
	applied atomic.Uint64 // all commands up to at least this index have been applied
	saved   uint64        // the index that saveApplied stored last
	barrier barrier
	ctx     context.Context //nolint:containedctx // ends when the replica is closed; raft's futures take no context
	cancel  context.CancelFunc
	waiting sync.WaitGroup

	appending iolock.Mutex // Transact holds it exclusively

	mu     sync.Mutex
	closed bool // spawn starts no more goroutines
}

// A confirmer reports whether a majority of the voters has not advanced past term.
type confirmer func(ctx context.Context, r *replica, term uint64) bool

// openReplica starts the replica identified by id from the files in cfg.Dir. A replica with no log entries or snapshot
// stays empty until a leader contacts it. The caller must close the replica.
func openReplica(cfg Config, parts Parts, log *slog.Logger, id identity, confirm confirmer) (*replica, error) {
	r := &replica{
		catalog: id.Catalog, name: id.Raft, cfg: cfg, log: log, machine: state.NewMachine(),
		layer: newStreamLayer(id.Catalog, id.Raft, cfg, parts), confirm: confirm, latency: parts.Latency,
		clocks: parts.clocks,
	}
	r.ctx, r.cancel = context.WithCancel(doneContext{r.layer.closed})
	if err := r.start(); err != nil {
		return nil, errors.Join(fmt.Errorf("start replica: %w", err), r.close(false))
	}
	return r, nil
}

// start opens the log and the snapshots, starts raft, and applies the entries known to be committed. A sole
// voter starts an election immediately. After an error the caller must call close.
func (r *replica) start() error {
	log := newRaftLog(r.log)
	var err error
	if r.store, err = openLogStore(filepath.Join(r.cfg.Dir, logFile), r.cfg); err != nil {
		return err
	}
	r.store.disk = r.layer.disk
	if err := r.store.Set(catalogKey, []byte(r.catalog)); err != nil {
		return err
	}
	snapshots, err := openSnapshots(r.cfg.Dir, r.log)
	if err != nil {
		return err
	}
	r.transport = raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Logger: log, Stream: r.layer, MaxPool: 3, Timeout: r.cfg.RPC,
		// Allow one in-flight request to each voter; the next one carries all new entries. With more, raft uses a
		// pipeline. If a response stops that pipeline, the next send can block forever, and the leader can neither step
		// down nor shut down.
		MaxRPCsInFlight: 1,
	})
	trimming := newTrimmingTransport(r.transport, r.store)
	stable := retryingStable{r.store, r.layer.closed, r.log}
	entries := guardedLog{r.store, &r.started}
	r.raft, err = raft.NewRaft(r.config(), r.machine, entries, stable, watchedSnapshots{snapshots, r}, trimming)
	if err != nil {
		return err
	}
	r.started.Store(true)
	r.spawn(func() { trimming.serve(r.ctx, r.raft) })
	if err := r.applyCommitted(); err != nil {
		return err
	}
	r.electIfSoleVoter()
	return nil
}

// applyCommitted applies the log up to the index stored by saveApplied. Raft applies the log only when there is a
// leader, but without a quorum this replica may be the only remaining copy of the catalog. Raft's RestoreCommittedLogs
// option is unsuitable because it loses voter changes.
func (r *replica) applyCommitted() (err error) {
	if r.saved, err = r.store.GetUint64(appliedKey); err != nil {
		return err
	}
	return applyLog(r.machine, r.store, r.saved)
}

// applyLog applies the entries of the log that the machine lacks, up to the index limit.
func applyLog(machine *state.Machine, log *logStore, limit uint64) error {
	first, firstErr := log.FirstIndex()
	last, lastErr := log.LastIndex()
	if err := errors.Join(firstErr, lastErr); err != nil {
		return err
	}
	var entries []*raft.Log
	for i := max(first, machine.View().Index()+1); i <= min(last, limit); i++ {
		entry := &raft.Log{}
		if err := log.GetLog(i, entry); err != nil {
			return fmt.Errorf("read raft log entry %d: %w", i, err)
		}
		if entry.Type == raft.LogCommand || entry.Type == raft.LogConfiguration {
			entries = append(entries, entry)
		}
	}
	if len(entries) > 0 {
		machine.ApplyBatch(entries)
	}
	return nil
}

// isEmpty reports whether the replica is still waiting for its first snapshot from the leader.
func (r *replica) isEmpty() bool { return r.machine.View().Index() == 0 }

// progress returns the index up to which the replica has applied the log. After a start, raft's own applied index does
// not advance until there is a leader.
func (r *replica) progress() uint64 {
	if r.isEmpty() {
		return 0
	}
	return max(r.raft.AppliedIndex(), r.machine.View().Index())
}

// lastTerm returns the term of the last entry of the log, or of the snapshot that has replaced it.
func (r *replica) lastTerm() uint64 {
	return max(r.stat("last_log_term"), r.stat("last_snapshot_term"))
}

// stat returns a number that raft exposes only in its Stats.
func (r *replica) stat(name string) uint64 {
	n, _ := strconv.ParseUint(r.raft.Stats()[name], 10, 64)
	return n
}

// trySnapshot requests a snapshot and waits for at most Config.RPC. It retries, because raft rejects the request during
// configuration changes. A snapshot in progress completes before close returns.
func (r *replica) trySnapshot(ctx context.Context) {
	ctx, cancel := r.latency.WithTimeout(ctx, r.cfg.RPC)
	defer cancel()
	r.spawn(func() { // Snapshot itself can block until raft shuts down
		defer cancel()
		for ctx.Err() == nil && futureError(ctx, r.raft.Snapshot()) != nil {
			_ = sleep.For(ctx, retryDelay)
		}
	})
	<-ctx.Done()
}

// saveApplied stores the index up to which this replica has applied the log, if it has changed. One goroutine calls it
// periodically. It does nothing while the disk is not writable; raft's next write detects the recovery.
func (r *replica) saveApplied() {
	applied := r.machine.View().Index()
	if applied != r.saved && r.store.problem() == "" && r.store.SetUint64(appliedKey, applied) == nil {
		r.saved = applied
	}
}

// electIfSoleVoter makes a sole voter start an election immediately. Raft would otherwise wait for a leader that cannot
// exist.
func (r *replica) electIfSoleVoter() {
	if servers := r.servers(); len(servers) != 1 || servers[0].ID != raft.ServerID(r.name) {
		return
	}
	conf := r.raft.ReloadableConfig()
	longer := conf
	longer.HeartbeatTimeout++
	longer.ElectionTimeout++
	// Shortening the timeout makes raft check for a leader immediately. Both configurations are valid.
	_ = errors.Join(r.raft.ReloadConfig(longer), r.raft.ReloadConfig(conf))
}

// setSlowHeartbeats halves the leader's heartbeat rate if calm is true, and restores it otherwise. Raft derives the
// rate from the leader's own timeout. The other voters keep their timeouts, so they detect a lost leader just as fast.
func (r *replica) setSlowHeartbeats(slow bool) {
	timeout := r.cfg.Heartbeat
	if slow {
		timeout *= 2
	}
	if conf := r.raft.ReloadableConfig(); conf.HeartbeatTimeout != timeout {
		conf.HeartbeatTimeout, conf.ElectionTimeout = timeout, timeout
		_ = r.raft.ReloadConfig(conf) // conf is always valid
	}
}

func (r *replica) config() *raft.Config {
	conf := raft.DefaultConfig()
	conf.LocalID = raft.ServerID(r.name)
	conf.HeartbeatTimeout, conf.ElectionTimeout, conf.LeaderLeaseTimeout = r.cfg.Heartbeat, r.cfg.Heartbeat, r.cfg.Lease
	conf.SnapshotInterval, conf.SnapshotThreshold = r.cfg.SnapshotInterval, r.cfg.SnapshotThreshold
	conf.TrailingLogs = r.cfg.TrailingLogs
	// Followers learn of a commit with the next entry, or after this time. No request waits for that, because the
	// leader serves reads.
	conf.CommitTimeout = r.cfg.Heartbeat / 2
	conf.MaxAppendEntries = 256
	conf.BatchApplyCh = true
	conf.ShutdownOnRemove = false // the replica's owner closes it
	conf.NoLegacyTelemetry = true
	conf.Logger = newRaftLog(r.log)
	return conf
}

// close stops raft, closes the replica's streams and files, and waits for its goroutines. If transferLeadership is
// true, a leader first tries to transfer leadership to another voter. No files are deleted.
func (r *replica) close(transferFirst bool) error {
	var stopped raft.Future
	if r.raft != nil {
		if transferFirst {
			r.stepDown()
		}
		stopped = r.raft.Shutdown()
	}
	r.cancel()
	_ = r.layer.Close()
	var err error
	if stopped != nil {
		err = stopped.Error()
	}
	if r.transport != nil {
		err = errors.Join(err, r.transport.Close())
	}
	r.mu.Lock()
	r.closed = true
	r.mu.Unlock()
	r.waiting.Wait()
	if r.store != nil {
		err = errors.Join(err, r.store.Close())
	}
	return err
}

// stepDown transfers leadership to another voter if this replica is the leader. It blocks until the transfer completes
// or fails.
func (r *replica) stepDown() {
	isOtherVoter := func(s raft.Server) bool { return s.Suffrage == raft.Voter && s.ID != raft.ServerID(r.name) }
	if r.isLeader() && slices.ContainsFunc(r.servers(), isOtherVoter) {
		r.setSlowHeartbeats(false)                          // raft waits for one election timeout
		_ = futureError(r.ctx, r.raft.LeadershipTransfer()) // it fails if no other voter responds
	}
}

// spawn runs f in a goroutine that close waits for. It reports false, and does not run f, when the replica is closed.
func (r *replica) spawn(f func()) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.closed {
		r.waiting.Go(f)
	}
	return !r.closed
}

// isLeader reports whether this replica believes that it is the leader. Only confirmLeadership detects that another one
// has been elected.
func (r *replica) isLeader() bool { return r.raft.State() == raft.Leader }

// leader returns the leader's node ID and replica name, or empty strings if no leader is known.
func (r *replica) leader() (node, name string) {
	address, _ := r.raft.LeaderWithID()
	name, node = parseReplicaAddress(address)
	return node, name
}

// servers returns the voters and non-voters in the latest Raft configuration.
func (r *replica) servers() []raft.Server { return r.raft.GetConfiguration().Configuration().Servers }

// apply appends a command to the log and waits until this leader has applied it. If the catalog rejects the command,
// Result.Err holds the reason. It returns errNotLeader if the command was not appended, and ErrUncertain if
// cancellation or a leader change left the outcome unknown.
func (r *replica) apply(ctx context.Context, c Command) (Result, error) {
	return r.applyChecked(ctx, c, func(View, Action) error { return nil })
}

// applyChecked is like apply, but first calls check with the current content and the command's action. If check fails,
// its error becomes Result.Err and nothing is appended. No Transact runs between the check and the append.
func (r *replica) applyChecked(ctx context.Context, c Command, check func(View, Action) error) (Result, error) {
	c.Time = r.cfg.now()
	if !r.isLeader() || r.hasClockSkew() {
		return Result{}, errNotLeader
	}
	r.appending.RLock()
	if rejection := check(r.machine.View(), c.Do); rejection != nil {
		r.appending.RUnlock()
		return Result{Err: rejection}, nil
	}
	future := r.raft.Apply(c.Marshal(), r.cfg.CallTimeout)
	r.appending.RUnlock()
	err, waited := r.await(ctx, future)
	switch {
	case !waited:
		return Result{}, fmt.Errorf("%w: %w", ErrUncertain, context.Cause(ctx))
	case err == nil:
		return future.Response().(Result), nil
	case notAppended(err):
		return Result{}, errNotLeader
	}
	return Result{}, fmt.Errorf("%w: %w", ErrUncertain, err)
}

// notAppended reports whether a raft error means that the command never reached the log.
func notAppended(err error) bool {
	return errors.Is(err, raft.ErrNotLeader) || errors.Is(err, raft.ErrEnqueueTimeout) ||
		errors.Is(err, raft.ErrLeadershipTransferInProgress)
}

// await waits for f and returns its error, or raft.ErrRaftShutdown if the replica is closed. If ctx is done first, it
// returns nil, false, and the operation may still succeed.
//
//nolint:revive // the error is the future's
func (r *replica) await(ctx context.Context, f raft.Future) (err error, waited bool) {
	done := make(chan error, 1)
	if !r.spawn(func() { done <- futureError(r.ctx, f) }) {
		return raft.ErrRaftShutdown, true
	}
	select {
	case err := <-done:
		return err, true
	case <-ctx.Done():
		return nil, false
	}
}

// futureError waits for f and returns its error, or raft.ErrRaftShutdown if ctx is done first. When raft shuts down, it
// never completes the futures in its queues. Their ShutdownCh field would end the wait, but raft neither sets it nor
// exports their types, hence the reflection.
func futureError(ctx context.Context, f raft.Future) error {
	if field := reflect.Indirect(reflect.ValueOf(f)).FieldByName("ShutdownCh"); field.CanSet() {
		shutdown := make(chan struct{})
		defer context.AfterFunc(ctx, func() { close(shutdown) })()
		field.Set(reflect.ValueOf(shutdown))
	}
	return f.Error()
}

// readIndex returns the index that a reader must have applied to see every write acknowledged before the call.
// Concurrent calls share one round of confirmations by the voters. It fails with errNotLeader or ErrNoQuorum.
func (r *replica) readIndex(ctx context.Context) (uint64, error) {
	return r.barrier.wait(ctx, r.spawn, r.confirmLeadership)
}

// confirmLeadership returns this leader's commit index, after a majority of the voters has confirmed that it is still
// the leader. It returns errNotLeader if that does not happen within Config.CallTimeout.
func (r *replica) confirmLeadership() (uint64, error) {
	ctx, cancel := r.latency.WithTimeout(r.ctx, r.cfg.CallTimeout)
	defer cancel()
	if !r.isLeader() {
		return 0, errNotLeader
	}
	term := r.raft.CurrentTerm()
	if err := r.commitOwnTerm(ctx, term); err != nil {
		return 0, err
	}
	index := r.raft.CommitIndex()
	if !r.confirm(ctx, r, term) || !r.isLeader() || r.raft.CurrentTerm() != term {
		return 0, errNotLeader
	}
	return index, nil
}

// commitOwnTerm commits an entry in this leader's term, unless it has done so already. Until then the leader may not
// know all entries that earlier leaders committed. It returns errNotLeader if the commit fails or ctx is done.
func (r *replica) commitOwnTerm(ctx context.Context, term uint64) error {
	if r.ready.Load() == term {
		return nil
	}
	err, waited := r.await(ctx, r.raft.Barrier(r.cfg.CallTimeout))
	if !waited || err != nil {
		return errNotLeader
	}
	r.ready.Store(term)
	return nil
}

// awaitIndex blocks until this replica has applied all log entries up to index. It returns ErrNoQuorum if ctx is done
// or the replica is closed first. If a command from a later release has stopped the replica, it returns that error
// immediately.
func (r *replica) awaitIndex(ctx context.Context, index uint64) error {
	const step = 500 * time.Microsecond
	for !r.hasApplied(index) {
		if err := r.machine.Health(); err != nil {
			return err
		}
		select {
		case <-time.After(step):
		case <-ctx.Done():
			return fmt.Errorf("%w: this replica is lagging behind the leader", ErrNoQuorum)
		case <-r.layer.closed:
			return fmt.Errorf("%w: the replica is closed", ErrNoQuorum)
		}
	}
	return nil
}

// hasApplied reports whether this replica's state has all commands up to index. Raft does not pass all kinds of entries
// to the state machine, so the machine's own index may stay below index.
func (r *replica) hasApplied(index uint64) bool {
	if index <= r.applied.Load() || index <= r.machine.View().Index() {
		return true
	}
	if r.raft.AppliedIndex() < index {
		return false
	}
	for i := index; i > r.machine.View().Index(); i-- {
		var entry raft.Log
		if err := r.store.GetLog(i, &entry); err != nil {
			// Raft has deleted the entry, so the machine has applied it or a snapshot with it.
			return errors.Is(err, raft.ErrLogNotFound)
		}
		if entry.Type == raft.LogCommand || entry.Type == raft.LogConfiguration {
			return i <= r.machine.View().Index()
		}
	}
	for old := r.applied.Load(); old < index && !r.applied.CompareAndSwap(old, index); old = r.applied.Load() {
	}
	return true
}

// A barrier coalesces concurrent calls: all callers that arrive during one round share the next round.
type barrier struct {
	mu      sync.Mutex
	running bool
	next    *round
}

type round struct {
	done  chan struct{}
	index uint64
	err   error
}

// wait returns the result of a call to fetch that starts after wait was called. Concurrent callers share one such call,
// which spawn runs in a goroutine. It returns ErrNoQuorum if ctx is done first or spawn fails.
func (b *barrier) wait(ctx context.Context, spawn func(func()) bool, fetch func() (uint64, error)) (uint64, error) {
	b.mu.Lock()
	if b.next == nil {
		b.next = &round{done: make(chan struct{})}
	}
	mine := b.next
	start := !b.running
	b.running = true
	b.mu.Unlock()
	if start && !spawn(func() { b.drain(fetch) }) {
		b.drain(func() (uint64, error) { return 0, fmt.Errorf("%w: the replica is closed", ErrNoQuorum) })
	}
	select {
	case <-mine.done:
		return mine.index, mine.err
	case <-ctx.Done():
		return 0, fmt.Errorf("%w: %w", ErrNoQuorum, context.Cause(ctx))
	}
}

// drain serves the waiting callers in batches until none is left. It calls fetch once per batch, and passes the
// resulting log index or error to all callers in that batch.
func (b *barrier) drain(fetch func() (uint64, error)) {
	for {
		b.mu.Lock()
		r := b.next
		b.next = nil
		b.running = r != nil
		b.mu.Unlock()
		if r == nil {
			return
		}
		r.index, r.err = fetch()
		close(r.done)
	}
}
