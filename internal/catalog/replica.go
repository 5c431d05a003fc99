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
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

const (
	logFile     = "raft.db"
	snapshotDir = "snapshots"
)

// A replica is this node's copy of the catalog. It consists of a Raft instance, its log and snapshots, and the state
// machine.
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
	ready   atomic.Uint64 // latest term in which this replica committed an entry as leader
	applied atomic.Uint64 // all commands up to this index are known to be applied
	saved   uint64        // the index that saveApplied stored last
	barrier barrier
	ctx     context.Context //nolint:containedctx // ends when the replica is closed; raft's futures take no context
	cancel  context.CancelFunc
	waiting sync.WaitGroup

	appending iolock.Mutex // held exclusively by Transact, and shared by other writes

	mu     sync.Mutex
	closed bool // if set, spawn does not start new goroutines
}

// A confirmer checks with a majority of the voters that r is still the leader in the given term.
type confirmer func(ctx context.Context, r *replica, term uint64) bool

// openReplica starts the replica identified by id from the files in cfg.Dir. A replica with no log entries or snapshot
// stays empty until a leader contacts it. The caller must close the replica.
func openReplica(cfg Config, deps Deps, log *slog.Logger, id identity, confirm confirmer) (*replica, error) {
	r := &replica{
		catalog: id.Catalog,
		name:    id.Raft,
		cfg:     cfg,
		log:     log,
		machine: state.NewMachine(),
		layer:   newStreamLayer(id.Catalog, id.Raft, cfg, deps),
		confirm: confirm,
		latency: deps.Latency,
		clocks:  deps.clocks,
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
		Logger:  log,
		Stream:  r.layer,
		MaxPool: 3,
		Timeout: r.cfg.RPC,
		// Allow only one in-flight request per voter, which disables pipelining. An aborted raft pipeline can block
		// forever and prevent the leader from stepping down or shutting down. New entries are still sent in batches.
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

// applyCommitted replays the log up to the index stored by saveApplied, so that the catalog is readable even without a
// quorum. Raft itself replays the log only once there is a leader. Its RestoreCommittedLogs option is unsuitable
// because it loses voter changes.
func (r *replica) applyCommitted() (err error) {
	if r.saved, err = r.store.GetUint64(appliedKey); err != nil {
		return err
	}
	return applyLog(r.machine, r.store, r.saved)
}

// applyLog applies all unapplied log entries to machine, up to and including index limit.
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

// progress returns the index of the last applied log entry. After a restart, raft's applied index lags until there is a
// leader, so the state machine's index is also checked.
func (r *replica) progress() uint64 {
	if r.isEmpty() {
		return 0
	}
	return max(r.raft.AppliedIndex(), r.machine.View().Index())
}

// lastTerm returns the term of the last log entry or the latest snapshot, whichever is greater.
func (r *replica) lastTerm() uint64 {
	return max(r.stat("last_log_term"), r.stat("last_snapshot_term"))
}

func (r *replica) stat(name string) uint64 {
	n, _ := strconv.ParseUint(r.raft.Stats()[name], 10, 64)
	return n
}

// trySnapshot tries to take a snapshot, waiting at most Config.RPC. It retries on error, because raft rejects snapshots
// during configuration changes. A slow snapshot continues in the background, and close waits for it.
func (r *replica) trySnapshot(ctx context.Context) {
	ctx, cancel := r.latency.WithTimeout(ctx, r.cfg.RPC)
	defer cancel()
	r.spawn(func() { // use a goroutine, because Snapshot can block until raft shuts down
		defer cancel()
		for ctx.Err() == nil && futureError(ctx, r.raft.Snapshot()) != nil {
			_ = sleep.For(ctx, retryDelay)
		}
	})
	<-ctx.Done()
}

// saveApplied persists the applied log index if it has changed. It must not be called concurrently. After a disk error,
// it does nothing until one of raft's own writes succeeds.
func (r *replica) saveApplied() {
	applied := r.machine.View().Index()
	if applied != r.saved && r.store.problem() == "" && r.store.SetUint64(appliedKey, applied) == nil {
		r.saved = applied
	}
}

// electIfSoleVoter starts an election immediately if this replica is the only voter. Raft would otherwise wait for the
// heartbeat timeout first.
func (r *replica) electIfSoleVoter() {
	if servers := r.servers(); len(servers) != 1 || servers[0].ID != raft.ServerID(r.name) {
		return
	}

	conf := r.raft.ReloadableConfig()
	longer := conf
	longer.HeartbeatTimeout++
	longer.ElectionTimeout++

	// Trigger an election by raising the timeout and then restoring it: raft checks for a leader whenever the timeout
	// is shortened. Both configurations are valid, so errors can be ignored.
	_ = errors.Join(r.raft.ReloadConfig(longer), r.raft.ReloadConfig(conf))
}

// setSlowHeartbeats switches the leader between the normal heartbeat rate and half that rate. It changes the leader's
// heartbeat timeout, from which raft derives the rate. Followers keep their own timeout, so they detect a failed leader
// just as quickly.
func (r *replica) setSlowHeartbeats(slow bool) {
	timeout := r.cfg.Heartbeat
	if slow {
		timeout *= 2
	}
	if conf := r.raft.ReloadableConfig(); conf.HeartbeatTimeout != timeout {
		conf.HeartbeatTimeout = timeout
		conf.ElectionTimeout = timeout
		_ = r.raft.ReloadConfig(conf) // conf is always valid
	}
}

func (r *replica) config() *raft.Config {
	conf := raft.DefaultConfig()
	conf.LocalID = raft.ServerID(r.name)
	conf.HeartbeatTimeout = r.cfg.Heartbeat
	conf.ElectionTimeout = r.cfg.Heartbeat
	conf.LeaderLeaseTimeout = r.cfg.Lease
	conf.SnapshotInterval = r.cfg.SnapshotInterval
	conf.SnapshotThreshold = r.cfg.SnapshotThreshold
	conf.TrailingLogs = r.cfg.TrailingLogs

	// CommitTimeout is how long an idle leader waits before notifying followers of a commit. A long delay is acceptable
	// because the leader serves reads.
	conf.CommitTimeout = r.cfg.Heartbeat / 2

	conf.MaxAppendEntries = 256
	conf.BatchApplyCh = true
	conf.ShutdownOnRemove = false // shutdown is handled by replica.close
	conf.NoLegacyTelemetry = true
	conf.Logger = newRaftLog(r.log)

	return conf
}

// close stops raft, closes the replica's streams and files, and waits for its goroutines. If transferFirst is true and
// this replica is the leader, it first tries to transfer leadership to another voter. No files are deleted.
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
		r.setSlowHeartbeats(false)                          // limit the transfer to the normal election timeout
		_ = futureError(r.ctx, r.raft.LeadershipTransfer()) // fails if no other voter responds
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

// isLeader reports whether raft is in the leader state. The result may be stale if another leader has just been
// elected; use confirmLeadership to be sure.
func (r *replica) isLeader() bool { return r.raft.State() == raft.Leader }

// leader returns the leader's node ID and replica name, or empty strings if no leader is known.
func (r *replica) leader() (node, name string) {
	address, _ := r.raft.LeaderWithID()
	name, node = parseReplicaAddress(address)
	return node, name
}

// servers returns the voters and non-voters in the latest Raft configuration.
func (r *replica) servers() []raft.Server { return r.raft.GetConfiguration().Configuration().Servers }

// apply appends a command to the log and waits until this leader has applied it. It returns errNotLeader if the command
// was not appended, and ErrUncertain if cancellation or a leader change left the outcome unknown. If the catalog
// rejects the command, Result.Err holds the reason.
func (r *replica) apply(ctx context.Context, c Command) (Result, error) {
	return r.applyChecked(ctx, c, func(View, Action) error { return nil })
}

// applyChecked is like apply, but first validates the command's action against the current View by calling check. If
// check fails, its error becomes Result.Err and nothing is appended. Transact cannot run between the check and the
// append.
func (r *replica) applyChecked(ctx context.Context, c Command, check func(View, Action) error) (Result, error) {
	c.Time = r.cfg.now()
	if !r.isLeader() || r.hasClockSkew() {
		return Result{}, errNotLeader
	}

	do, _ := state.Split(c.Do)
	r.appending.RLock()
	if rejection := check(r.machine.View(), do); rejection != nil {
		r.appending.RUnlock()
		return Result{Err: rejection}, nil
	}
	c.Do = r.machine.View().Describe(c.Do)
	future := r.raft.ApplyLog(c.Entry(), r.cfg.CallTimeout)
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

// futureError waits for f and returns its error, or raft.ErrRaftShutdown if ctx is done first.
//
// Raft does not complete queued futures when it shuts down, so f.Error could block forever. Closing the future's
// ShutdownCh field unblocks it, but raft leaves that field unset. futureError sets it using reflection, because the
// future types are unexported.
func futureError(ctx context.Context, f raft.Future) error {
	if field := reflect.Indirect(reflect.ValueOf(f)).FieldByName("ShutdownCh"); field.CanSet() {
		shutdown := make(chan struct{})
		defer context.AfterFunc(ctx, func() { close(shutdown) })()
		field.Set(reflect.ValueOf(shutdown))
	}
	return f.Error()
}

// readIndex returns the log index that must be applied before serving a linearizable read. Concurrent calls share a
// single leadership check. On failure it returns errNotLeader or ErrNoQuorum.
//
// caller is the confirmation that another server sent with its query, or nil. It can replace the leadership check, but
// only for that query, because it may be older than the other reads that are waiting.
func (r *replica) readIndex(ctx context.Context, caller *catalogpb.Confirmation) (uint64, error) {
	if index, ok := r.indexConfirmedBy(caller); ok {
		return index, nil
	}
	return r.barrier.wait(ctx, r.spawn, r.confirmLeadership)
}

// indexConfirmedBy is like confirmLeadership, but makes no calls. It returns false unless this leader and the caller
// are a majority of the voters, and the caller had not advanced past this leader's term when it began its read.
func (r *replica) indexConfirmedBy(caller *catalogpb.Confirmation) (index uint64, ok bool) {
	term := r.raft.CurrentTerm()
	if caller == nil || caller.GetTerm() > term || r.ready.Load() != term { // see commitOwnTerm
		return 0, false
	}

	index = r.raft.CommitIndex()
	voters := voterNames(r.wireServers())
	agree := 0
	for _, name := range voters {
		agree += b2i(name == r.name || name == caller.GetRaft())
	}

	return index, agree >= quorumOf(len(voters)) && r.isLeader() && r.raft.CurrentTerm() == term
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

// commitOwnTerm ensures that this leader has committed an entry in the given term. Only then does its commit index
// cover all entries from earlier leaders. It returns errNotLeader if the commit fails or ctx is done.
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
// or the replica is closed first. It fails immediately if the state machine has halted on a command from a newer
// release.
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

// hasApplied reports whether this replica has applied all commands up to index. Checking the state machine's index is
// not sufficient, because raft does not pass every type of entry to the state machine.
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
			// A missing entry was compacted into a snapshot, so it has already been applied.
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

// A barrier coalesces concurrent calls into batches. Callers that arrive while a batch is running share the result of
// the next batch.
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

// wait returns the result of a call to fetch that starts after wait is called. Concurrent callers share one call, which
// runs in a goroutine started by spawn. wait returns ErrNoQuorum if ctx is done first or spawn fails.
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

// drain calls fetch once for each batch of waiting callers, until no callers remain.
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
