package catalog

import (
	"fmt"
	"io"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/oci"
)

// A voter is a single-node Raft cluster that stores its state on disk.
type voter struct {
	*raft.Raft
	machine *state.Machine
	store   *logStore
}

func startVoter(t *testing.T, dir string) voter {
	t.Helper()
	store := openTestLog(t, filepath.Join(dir, "raft.db"))
	snapshots, err := raft.NewFileSnapshotStore(dir, 2, io.Discard)
	if err != nil {
		t.Fatal(err)
	}

	cfg := raft.DefaultConfig()
	cfg.LocalID = "a"
	cfg.Logger = hclog.NewNullLogger()
	cfg.HeartbeatTimeout = 50 * time.Millisecond
	cfg.ElectionTimeout = 50 * time.Millisecond
	cfg.LeaderLeaseTimeout = 50 * time.Millisecond
	cfg.CommitTimeout = time.Millisecond
	cfg.TrailingLogs = 5

	address, transport := raft.NewInmemTransport("a")
	voters := raft.Configuration{Servers: []raft.Server{{ID: "a", Address: address}}}
	if known, err := raft.HasExistingState(store, store, snapshots); err != nil {
		t.Fatal(err)
	} else if !known {
		if err := raft.BootstrapCluster(cfg, store, store, snapshots, transport, voters); err != nil {
			t.Fatal(err)
		}
	}

	m := state.NewMachine()
	r, err := raft.NewRaft(cfg, m, store, store, snapshots, transport)
	if err != nil {
		t.Fatal(err)
	}
	return voter{r, m, store}
}

// After a restart, Raft recovers every committed write from the snapshot and the log (P5).
func TestRaftRecoversFromSnapshotAndLog(t *testing.T) {
	dir := t.TempDir()
	for round := range 4 {
		v := startVoter(t, dir)
		for leader := range v.LeaderCh() {
			if leader {
				break
			}
		}

		if err := v.Barrier(10 * time.Second).Error(); err != nil {
			t.Fatal(err)
		}
		if got := len(v.machine.View().Tags("app", "", 1000)); got != 40*round {
			t.Fatalf("round %d: found %d tags after startup; want %d", round, got, 40*round)
		}

		for i := range 40 {
			put := PutManifest{Repository: "app", Descriptor: oci.Descriptor{Digest: digestOf("m")}}
			put.Tags = []string{fmt.Sprint("t", round, "-", i)}
			f := v.Apply(Command{Do: put}.Marshal(), 10*time.Second)
			if err := f.Error(); err != nil {
				t.Fatal(err)
			}
			if r := f.Response().(Result); r.Err != nil || r.Index != f.Index() {
				t.Fatalf("Apply(PutManifest) = %+v; want success at index %d", r, f.Index())
			}

			if i == 20 && round != 1 {
				if err := v.Snapshot().Error(); err != nil {
					t.Fatal(err)
				}
			}
		}

		if err := v.Shutdown().Error(); err != nil {
			t.Fatal(err)
		}
		if err := v.store.Close(); err != nil {
			t.Fatal(err)
		}
	}
}
