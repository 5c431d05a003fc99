package catalog

import (
	"context"
	"errors"
	"io"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"
)

func TestAWriteThatRaftHasNotAnsweredDoesNotBlockTheShutdown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conf, store := raft.DefaultConfig(), raft.NewInmemStore()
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
		for range 50 { // about half of them still get into raft's queue
			if err := futureError(ctx, r.Apply(nil, 0)); !errors.Is(err, raft.ErrRaftShutdown) {
				t.Fatalf("futureError() = %v; want %v", err, raft.ErrRaftShutdown)
			}
		}
	})
}

func TestAllReadsOfAClosedReplicaFailAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var b barrier
		refuse := func(func()) bool { return false }
		for range 2 { // a call that blocks fails the bubble
			if _, err := b.wait(t.Context(), refuse, nil); !errors.Is(err, ErrNoQuorum) {
				t.Errorf("wait = %v; want ErrNoQuorum", err)
			}
		}
	})
}
