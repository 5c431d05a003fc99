package catalog

import (
	"context"
	"errors"
	"io"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"
)

// Waiting for a write must not block after shutdown, even though the Raft library never completes such a write.
func TestShutdownUnblocksPendingWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conf := raft.DefaultConfig()
		store := raft.NewInmemStore()
		conf.LocalID = "a"
		conf.BatchApplyCh = true
		conf.LogOutput = io.Discard
		_, transport := raft.NewInmemTransport("a")
		r, err := raft.NewRaft(conf, &raft.MockFSM{}, store, store, raft.NewInmemSnapshotStore(), transport)
		if err != nil {
			t.Fatal(err)
		}

		if err := r.Shutdown().Error(); err != nil {
			t.Fatal(err)
		}

		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		for range 50 { // about half of the writes are queued despite the shutdown
			if err := futureError(ctx, r.Apply(nil, 0)); !errors.Is(err, raft.ErrRaftShutdown) {
				t.Fatalf("write after shutdown returned %v; want %v", err, raft.ErrRaftShutdown)
			}
		}
	})
}

func TestShutdownFailsReadsImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var b barrier
		reject := func(func()) bool { return false }
		for range 2 { // synctest reports a deadlock if either call blocks
			if _, err := b.wait(t.Context(), reject, nil); !errors.Is(err, ErrNoQuorum) {
				t.Errorf("read after shutdown returned %v; want ErrNoQuorum", err)
			}
		}
	})
}
