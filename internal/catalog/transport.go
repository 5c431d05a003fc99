package catalog

import (
	"context"
	"errors"
	"io"

	"github.com/hashicorp/raft"
)

// raftTransport combines raft.Transport with raft's optional transport interfaces. A wrapper that embeds it still
// passes raft's type assertions.
type raftTransport interface {
	raft.Transport
	raft.WithPreVote
	raft.WithClose
}

// A trimmingTransport trims the leader's requests to omit entries that are already in this follower's snapshot. This is
// safe because a snapshot contains only committed entries, which every later leader also has (Raft paper, section 5.4).
//
// It works around a defect in raft 1.8: a follower rejects a request whose previous entry is no longer in its log, so
// the leader resends its snapshot indefinitely. If that snapshot is older than the follower's, the follower reverts to
// it and then panics because the intervening entries are missing.
type trimmingTransport struct {
	raftTransport
	store   *logStore
	trimmed chan raft.RPC
}

// newTrimmingTransport wraps network. Raft receives no requests until the caller runs serve.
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
			rpc.Respond(t.handle(ctx, r, rpc))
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

// deleteConflicts removes log entries that conflict with a snapshot ending at index and term. If the entry at index has
// a different term, it deletes the log up to and including that entry (Raft paper, figure 13). Raft would otherwise
// keep the entry and reject all entries after the snapshot. Later entries can stay, because raft overwrites them.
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

// errLogTruncated means that raft deleted conflicting entries but failed to store their replacements. Raft's last index
// then still counts the deleted entries, so continuing would leave a gap in the log.
var errLogTruncated = errors.New("a write to this server's raft log failed after the log was truncated")

// compactedIndex returns the index of the last entry that is in the snapshot but not in the log, or 0.
func (t trimmingTransport) compactedIndex(r *raft.Raft) (uint64, error) {
	counted, applied := r.LastIndex(), r.AppliedIndex()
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

// trimEntries returns a copy of q without the entries whose index is at most compacted.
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
