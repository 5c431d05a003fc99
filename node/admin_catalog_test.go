package node

import (
	"bytes"
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// runNode runs a single-node farm for the duration of the test. It returns once the catalog has a leader.
func runNode(t testing.TB) *Node {
	t.Helper()
	cfg := Default(t.TempDir())
	cfg.Registry.Listen = []string{"127.0.0.1:0"}
	cfg.Egress = EgressNo
	cfg.PeerListen = "127.0.0.1:0"
	cfg.PeerAdvertise = "127.0.0.1:0"
	cfg.Gossip.Listen = "127.0.0.1:0"
	cfg.AdminListen = ""
	cfg.AdminSocket = ""

	ctx, stop := context.WithCancel(t.Context())
	n, err := Open(ctx, cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}

	runErr := make(chan error, 1)
	go func() { runErr <- n.Run(ctx) }()
	t.Cleanup(func() {
		stop()
		if err := <-runErr; err != nil {
			t.Errorf("Run = %v; want nil", err)
		}
	})

	<-n.Ready()
	for end := time.Now().Add(3 * time.Minute); ; {
		_, err := n.catalog.Index(ctx)
		_, members := n.Ring()
		if err == nil && members == 1 {
			return n
		}
		if time.Now().After(end) {
			t.Fatalf("after 3 minutes, catalog.Index() = %v and the ring has %d members; want nil and 1", err, members)
		}
	}
}

// Restoring the catalog pauses garbage collection. Otherwise, content that was pushed after the backup could be deleted
// before the operator notices that the restored catalog does not reference it.
func TestRestorePausesGarbageCollection(t *testing.T) {
	n := runNode(t)
	if n.hosted.CollectionPaused(t.Context()) {
		t.Error("CollectionPaused() before the restore = true; want false")
	}

	var backup bytes.Buffer
	backend := adminBackend{n}
	if err := backend.BackUpCatalog(t.Context(), &backup); err != nil {
		t.Fatal(err)
	}
	raw := bytes.Clone(backup.Bytes())

	for name, options := range map[string]adminapi.Restore{
		"a restore":       {Backup: bytes.NewReader(raw), Force: true},
		"another restore": {Backup: bytes.NewReader(raw), Force: true},
	} {
		before, _ := n.Ring()
		id := n.catalog.ID()
		if _, err := backend.RestoreCatalog(t.Context(), options); err != nil {
			t.Fatalf("RestoreCatalog() failed during %s: %v", name, err)
		}

		if !n.hosted.CollectionPaused(t.Context()) {
			t.Errorf("CollectionPaused() after %s = false; want true", name)
		}
		if ring, _ := n.Ring(); ring != before {
			t.Errorf("Ring() after %s = %x; want %x", name, ring, before)
		}
		if n.catalog.ID() == id {
			t.Errorf("catalog ID after %s is still %s; want a new ID", name, id)
		}
	}

	c, err := backend.CollectGarbage(t.Context(), false)
	if err != nil || len(c.Nodes) != 1 || c.Nodes[0] != (adminapi.NodeGarbage{ID: n.id}) {
		t.Errorf("CollectGarbage() = %+v, %v; want one empty report from this node", c, err)
	}
}

// An interruptedContext simulates a client that disconnects during a restore. It cancels itself on the first call to
// Done after the node's catalog has been replaced.
type interruptedContext struct {
	context.Context
	n      *Node
	oldID  string
	cancel func()
}

func (c interruptedContext) Done() <-chan struct{} {
	if c.n.catalog.ID() != c.oldID {
		c.cancel()
	}
	return c.Context.Done()
}

func TestRestorePausesGCEvenIfInterrupted(t *testing.T) {
	n := runNode(t)
	var backup bytes.Buffer
	if err := n.catalog.Backup(t.Context(), &backup); err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	_, restoreErr := adminBackend{n}.RestoreCatalog(interruptedContext{ctx, n, n.catalog.ID(), cancel},
		adminapi.Restore{Backup: &backup, Force: true})

	// Wait for a catalog leader, because garbage collection is also paused while there is no leader.
	for end := time.Now().Add(3 * time.Minute); ; {
		_, err := n.catalog.Index(t.Context())
		if err == nil {
			break
		}
		if time.Now().After(end) {
			t.Fatalf("Index() 3m after the restore = %v; want nil", err)
		}
	}

	if !n.hosted.CollectionPaused(t.Context()) {
		t.Errorf("CollectionPaused() = false after RestoreCatalog returned %v; want true", restoreErr)
	}
}
