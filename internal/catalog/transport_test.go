package catalog

import (
	"bytes"
	"context"
	"errors"
	"io"
	"path/filepath"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"
)

// A follower is a real Raft node for which the test acts as the leader.
type follower struct {
	*raft.Raft
	t      *testing.T
	store  *logStore
	leader *raft.InmemTransport

	stopServing context.CancelFunc // ends trimmingTransport.serve
}

// emptyMachine accepts any snapshot.
type emptyMachine struct{ raft.MockFSM }

func (*emptyMachine) Restore(io.ReadCloser) error { return nil }

func withFollower(t *testing.T, test func(*testing.T, follower)) {
	synctest.Test(t, func(t *testing.T) {
		f := follower{t: t, store: openTestLog(t, filepath.Join(t.TempDir(), logFile))}
		_, network := raft.NewInmemTransport("follower")
		_, f.leader = raft.NewInmemTransport("leader")
		f.leader.Connect("follower", network)

		conf := raft.DefaultConfig()
		conf.LocalID = "follower"
		conf.LogOutput = io.Discard
		transport := newTrimmingTransport(network, f.store)
		var err error
		f.Raft, err = raft.NewRaft(conf, &emptyMachine{}, f.store, f.store, raft.NewInmemSnapshotStore(), transport)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = f.Shutdown().Error() }()

		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		f.stopServing = cancel
		go transport.serve(ctx, f.Raft)
		test(t, f)
	})
}

var leaderHeader = raft.RPCHeader{
	ProtocolVersion: raft.ProtocolVersionMax,
	ID:              []byte("leader"),
	Addr:            []byte("leader"),
}

// install sends a snapshot that covers the entries up to index, acting as the leader of the given term.
func (f follower) install(term, index uint64) (accepted bool) {
	f.t.Helper()
	voters := raft.Configuration{Servers: []raft.Server{{ID: "leader", Address: "leader"}}}
	data := bytes.NewReader([]byte("state"))
	q := &raft.InstallSnapshotRequest{
		RPCHeader:          leaderHeader,
		SnapshotVersion:    1,
		Term:               term,
		LastLogIndex:       index,
		LastLogTerm:        termAt(index, term),
		Configuration:      raft.EncodeConfiguration(voters),
		ConfigurationIndex: 1,
		Size:               data.Size(),
	}

	var reply raft.InstallSnapshotResponse
	if err := f.leader.InstallSnapshot("follower", "follower", q, &reply, data); err != nil {
		f.t.Fatal(err)
	}
	if data.Len() > 0 {
		f.t.Errorf("InstallSnapshot() left %d bytes unread; want 0", data.Len())
	}
	return reply.Success
}

// termAt returns the term of an entry in a leader's log. All leaders share entries 1 to 10, and later entries belong
// to the leader's own term.
func termAt(index, leaderTerm uint64) uint64 {
	if index <= 10 {
		return 1
	}
	return leaderTerm
}

// A batch describes an AppendEntries request for the entries from first to last, sent by the leader of term.
type batch struct{ term, first, last, commit uint64 }

func (f follower) send(b batch) (accepted bool) {
	f.t.Helper()
	q := &raft.AppendEntriesRequest{
		RPCHeader:         leaderHeader,
		Term:              b.term,
		LeaderCommitIndex: b.commit,
		PrevLogEntry:      b.first - 1,
		PrevLogTerm:       termAt(b.first-1, b.term),
	}
	for index := b.first; index <= b.last; index++ {
		q.Entries = append(q.Entries, &raft.Log{Index: index, Term: termAt(index, b.term), Type: raft.LogNoop})
	}

	var reply raft.AppendEntriesResponse
	if err := f.leader.AppendEntries("follower", "follower", q, &reply); err != nil {
		f.t.Fatal(err)
	}
	return reply.Success
}

func TestFollowerSkipsEntriesCoveredBySnapshot(t *testing.T) {
	type result struct {
		accepted                bool
		last, lastTerm, applied uint64
	}

	// The follower has a snapshot at index 10, followed by uncommitted entries 11 and 12 from term 2.
	unchanged := func(accepted bool) result { return result{accepted, 12, 2, 10} }
	for name, c := range map[string]struct {
		batch batch
		want  result
	}{
		"repeated request":         {batch{term: 2, first: 11, last: 14, commit: 12}, result{true, 14, 2, 12}},
		"entries from new leader":  {batch{term: 3, first: 11, last: 11, commit: 11}, result{true, 11, 3, 11}},
		"overlaps snapshot":        {batch{term: 3, first: 6, last: 14, commit: 13}, result{true, 14, 3, 13}},
		"covered by snapshot":      {batch{term: 3, first: 6, last: 8, commit: 14}, unchanged(true)},
		"previous entry conflicts": {batch{term: 3, first: 12, last: 14, commit: 14}, unchanged(false)},
		"previous entry missing":   {batch{term: 2, first: 14, last: 14, commit: 14}, unchanged(false)},
		"entries from old leader":  {batch{term: 1, first: 11, last: 14, commit: 14}, unchanged(false)},
	} {
		t.Run(name, func(t *testing.T) {
			withFollower(t, func(t *testing.T, f follower) {
				f.install(2, 10)
				f.send(batch{term: 2, first: 11, last: 12})

				accepted := f.send(c.batch)
				var last raft.Log
				if err := f.store.GetLog(f.LastIndex(), &last); err != nil {
					t.Fatal(err)
				}
				if got := (result{accepted, last.Index, last.Term, f.AppliedIndex()}); got != c.want {
					t.Errorf("follower state after AppendEntries request %+v = %+v; want %+v", c.batch, got, c.want)
				}
			})
		})
	}
}

func TestFollowerIgnoresOlderSnapshot(t *testing.T) {
	withFollower(t, func(t *testing.T, f follower) {
		f.install(2, 10)
		f.send(batch{term: 2, first: 11, last: 12, commit: 11})

		if !f.install(2, 5) {
			t.Error("follower rejected an older snapshot; want it acknowledged so that the leader stops resending it")
		}
		if f.install(1, 5) {
			t.Error("follower accepted a snapshot from a former leader; want it rejected")
		}

		f.send(batch{term: 2, first: 13, last: 13, commit: 13})
		if got := f.AppliedIndex(); got != 13 {
			t.Errorf("AppliedIndex = %d; want 13", got)
		}
	})
}

func TestFollowerCatchesUpWhenLogEndsBeforeSnapshot(t *testing.T) {
	withFollower(t, func(t *testing.T, f follower) {
		f.send(batch{term: 2, first: 1, last: 3})
		f.install(2, 10)

		if !f.send(batch{term: 3, first: 6, last: 12, commit: 12}) {
			t.Fatal("follower rejected entries that overlap its snapshot; want them accepted")
		}
		if got := f.AppliedIndex(); got != 12 {
			t.Errorf("AppliedIndex = %d; want 12", got)
		}
	})
}

func TestFollowerReplacesConflictingLogWithSnapshot(t *testing.T) {
	for _, last := range []uint64{15, 18} {
		withFollower(t, func(t *testing.T, f follower) {
			f.send(batch{term: 2, first: 1, last: last})
			f.install(3, 15)
			if !f.send(batch{term: 3, first: 16, last: 16, commit: 16}) {
				t.Fatalf("follower with %d entries rejected the first entry after the snapshot; want it accepted", last)
			}

			// No entry from term 2 may remain, because the follower would replicate it if it became the leader.
			if first, err := f.store.FirstIndex(); first != 16 || f.LastIndex() != 16 {
				t.Errorf("log range = %d to %d, error %v; want only entry 16", first, f.LastIndex(), err)
			}
		})
	}
}

func TestFollowerKeepsLogAfterFailedOverwrite(t *testing.T) {
	withFollower(t, func(t *testing.T, f follower) {
		f.send(batch{term: 2, first: 1, last: 12, commit: 10})
		f.store.beforeWrite = func() error { return syscall.ENOSPC }
		f.store.rpc = 0
		f.send(batch{term: 3, first: 11, last: 11})
		f.store.beforeWrite = nil

		// The leader of term 2 is re-elected and sends entry 13, unaware that the follower deleted entries 11 and 12.
		q := &raft.AppendEntriesRequest{
			RPCHeader:    leaderHeader,
			Term:         4,
			PrevLogEntry: 12,
			PrevLogTerm:  2,
			Entries:      []*raft.Log{{Index: 13, Term: 4, Type: raft.LogNoop}},
		}
		err := f.leader.AppendEntries("follower", "follower", q, &raft.AppendEntriesResponse{})
		if !errors.Is(err, errLogTruncated) {
			t.Errorf("AppendEntries = %v; want %v", err, errLogTruncated)
		}
		if first, err := f.store.FirstIndex(); first != 1 {
			t.Errorf("FirstIndex = %d, %v; want 1", first, err)
		}
	})
}

// An aborted Raft pipeline can block forever, so a replica's transport must not offer pipelining.
func TestTransportDisablesPipelining(t *testing.T) {
	withNetwork(t, 1, func(t *testing.T, n *fakeNetwork) {
		r := n.startServers(3)[0].catalog.local.current()
		peer := r.servers()[1]

		pipeline, err := r.transport.AppendEntriesPipeline(peer.ID, peer.Address)
		if err == nil {
			_ = pipeline.Close()
		}
		if !errors.Is(err, raft.ErrPipelineReplicationNotSupported) {
			t.Errorf("AppendEntriesPipeline() = %v; want %v", err, raft.ErrPipelineReplicationNotSupported)
		}
	})
}

// A follower that stops in the middle of a snapshot must not respond while raft is still reading the stream, because
// the network transport would then read from it too.
func TestFollowerStopLeavesSnapshotStreamToRaft(t *testing.T) {
	withFollower(t, func(t *testing.T, f follower) {
		data, sender := io.Pipe()
		q := &raft.InstallSnapshotRequest{
			RPCHeader:       leaderHeader,
			SnapshotVersion: 1,
			Term:            1,
			LastLogIndex:    10,
			Configuration:   raft.EncodeConfiguration(raft.Configuration{}),
			Size:            100,
		}
		done := make(chan error, 1)
		go func() {
			done <- f.leader.InstallSnapshot("follower", "follower", q, &raft.InstallSnapshotResponse{}, data)
		}()
		if _, err := io.WriteString(sender, "the first part"); err != nil {
			t.Fatal(err)
		}

		f.stopServing()
		synctest.Wait()
		responded := len(done) > 0
		_ = sender.Close()
		if err := <-done; responded {
			t.Errorf("InstallSnapshot() = %v while raft was reading the stream; want no response", err)
		}
	})
}
