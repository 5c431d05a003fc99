package catalog

import (
	"context"
	"errors"
	"io"

	"github.com/hashicorp/raft"
)

// raftTransport combines raft.Transport with raft's optional transport interfaces, so that wrappers can embed it
// without hiding the optional methods.
type raftTransport interface {
	raft.Transport
	raft.WithPreVote
	raft.WithClose
}

// A trimmingTransport trims the leader's requests to omit entries that are already in this follower's snapshot. This is
// safe because a snapshot contains only committed entries, which every later leader also has (Raft paper, section 5.4).
//
// Trimming works around a bug in raft 1.8. Without it, a follower rejects a request if the preceding log entry has been
// compacted, and the leader then resends its snapshot indefinitely. Worse, if the leader's snapshot is older than the
// follower's, installing it leaves a gap in the log and the follower panics.
type trimmingTransport struct {
	raftTransport
	store   *logStore
	trimmed chan raft.RPC
}

// newTrimmingTransport wraps the given transport. Raft receives no requests until the caller runs serve.
func newTrimmingTransport(network raftTransport, store *logStore) trimmingTransport {
	return trimmingTransport{raftTransport: network, store: store, trimmed: make(chan raft.RPC)}
}

// Consumer implements raft.Transport.
func (t trimmingTransport) Consumer() <-chan raft.RPC { return t.trimmed }

// serve passes incoming requests to r until ctx is done. It handles one request at a time, so that each is trimmed
// against up-to-date state. Heartbeats do not go through serve.
func (t trimmingTransport) serve(ctx context.Context, r *raft.Raft) {
	for {
		select {
		case rpc := <-t.raftTransport.Consumer():
			response, err := t.handle(ctx, r, rpc)
			if ctx.Err() != nil {
				// Raft may still be reading a snapshot from the stream, and a response would make the network transport
				// read the next request from it. Closing the transport releases the stream instead.
				return
			}
			rpc.Respond(response, err)
		case <-ctx.Done():
			return
		}
	}
}

func (t trimmingTransport) handle(ctx context.Context, r *raft.Raft, rpc raft.RPC) (response any, err error) {
	switch q := rpc.Command.(type) {
	case *raft.AppendEntriesRequest:
		compacted, err := t.compactedIndex(r)
		if err != nil {
			return nil, err
		}
		rpc.Command = trimEntries(*q, compacted)
	case *raft.InstallSnapshotRequest:
		return t.install(ctx, r, rpc, q)
	}

	return t.forward(ctx, rpc)
}

// install forwards an InstallSnapshot request to raft. If this follower has already applied every entry in the
// snapshot, install acknowledges the request and discards the snapshot instead.
func (t trimmingTransport) install(
	ctx context.Context, r *raft.Raft, rpc raft.RPC, q *raft.InstallSnapshotRequest,
) (response any, err error) {
	term := r.CurrentTerm()
	if q.LastLogIndex > r.AppliedIndex() {
		response, err = t.forward(ctx, rpc)
	} else {
		response = &raft.InstallSnapshotResponse{Term: term, Success: q.Term >= term}
		_, err = io.Copy(io.Discard, rpc.Reader)
	}
	if err != nil || q.LastLogIndex > r.AppliedIndex() { // the snapshot was not installed
		return response, err
	}

	return response, t.deleteConflicts(q.LastLogIndex, q.LastLogTerm)
}

// deleteConflicts compares the log with a snapshot that ends at index and term. If the log entry at index has a
// different term, deleteConflicts deletes that entry and all earlier entries (Raft paper, figure 13). Raft itself would
// keep the conflicting entry and reject every entry that follows the snapshot. Later entries can stay, because raft
// overwrites them.
func (t trimmingTransport) deleteConflicts(index, term uint64) error {
	var entry raft.Log
	err := t.store.GetLog(index, &entry)
	if errors.Is(err, raft.ErrLogNotFound) {
		return nil
	}
	if err != nil || entry.Term == term {
		return err
	}
	return t.store.DeleteRange(0, index)
}

func (t trimmingTransport) forward(ctx context.Context, rpc raft.RPC) (response any, err error) {
	replies := make(chan raft.RPCResponse, 1)
	rpc.RespChan = replies
	select {
	case t.trimmed <- rpc:
	case <-ctx.Done():
		return nil, raft.ErrRaftShutdown
	}

	select {
	case reply := <-replies:
		return reply.Response, reply.Error
	case <-ctx.Done():
		return nil, raft.ErrRaftShutdown
	}
}

// errLogTruncated means that raft deleted conflicting entries but failed to store their replacements. Raft's cached
// last index is then too high, so further appends would leave a gap in the log.
var errLogTruncated = errors.New("a write to this server's raft log failed after the log was truncated")

// compactedIndex returns the index of the last entry that is stored only in the snapshot, or 0 if there is none.
func (t trimmingTransport) compactedIndex(r *raft.Raft) (uint64, error) {
	counted := r.LastIndex()
	applied := r.AppliedIndex()
	first, firstErr := t.store.FirstIndex()
	last, lastErr := t.store.LastIndex()
	if err := errors.Join(firstErr, lastErr); err != nil {
		return 0, err
	}

	if counted > max(last, applied) {
		t.store.requestRestart(errLogTruncated)
		return 0, errLogTruncated
	}

	if last == 0 || last < applied { // the log is empty or older than the snapshot
		return applied, nil
	}
	return min(first-1, applied), nil
}

// trimEntries returns a copy of q that omits all entries up to and including the compacted index.
func trimEntries(q raft.AppendEntriesRequest, compacted uint64) *raft.AppendEntriesRequest {
	count := uint64(len(q.Entries))
	// Do not commit past the end of this request, because the follower's later entries may differ from the leader's
	// (Raft paper, figure 2).
	q.LeaderCommitIndex = min(q.LeaderCommitIndex, q.PrevLogEntry+count)

	if q.PrevLogEntry <= compacted {
		q.Entries = q.Entries[min(compacted-q.PrevLogEntry, count):]
		q.PrevLogEntry, q.PrevLogTerm = 0, 0 // makes raft skip the previous-entry check
	}
	return &q
}
