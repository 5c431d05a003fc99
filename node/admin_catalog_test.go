package node

import (
	"bytes"
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// runNode runs a node that is the only one of its farm until the test ends. It returns when the catalog has a leader.
func runNode(t testing.TB) *Node {
	t.Helper()
	cfg := Default(t.TempDir())
	cfg.Registry.Listen, cfg.Egress = []string{"127.0.0.1:0"}, EgressNo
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
	ran := make(chan error, 1)
	go func() { ran <- n.Run(ctx) }()
	t.Cleanup(func() {
		stop()
		if err := <-ran; err != nil {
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
			t.Fatalf("no catalog (%v), or no place in the ring (%d members)", err, members)
		}
	}
}

// TestAReplacedCatalogPausesCollections restores a catalog. Content that was pushed after the backup has no name any
// more, and the operator needs time to notice.
func TestAReplacedCatalogPausesCollections(t *testing.T) {
	n := runNode(t)
	if n.hosted.CollectionPaused(t.Context()) {
		t.Error("collections are paused before the catalog is replaced; want them to run")
	}
	var backup bytes.Buffer
	o := adminBackend{n}
	if err := o.BackUpCatalog(t.Context(), &backup); err != nil {
		t.Fatal(err)
	}
	raw := bytes.Clone(backup.Bytes())
	for name, how := range map[string]adminapi.Restore{
		"a restore":       {Backup: bytes.NewReader(raw), Force: true},
		"another restore": {Backup: bytes.NewReader(raw), Force: true},
	} {
		before, _ := n.Ring()
		id := n.catalog.ID()
		if _, err := o.RestoreCatalog(t.Context(), how); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if !n.hosted.CollectionPaused(t.Context()) {
			t.Errorf("after %s scheduled collections run; want them paused", name)
		}
		if ring, _ := n.Ring(); ring != before {
			t.Errorf("after %s the ring is %x; want %x", name, ring, before)
		}
		if n.catalog.ID() == id {
			t.Errorf("after %s the catalog still has the ID %s; want a new one", name, id)
		}
	}
	if c, err := o.CollectGarbage(t.Context(), false); err != nil ||
		len(c.Nodes) != 1 || c.Nodes[0] != (adminapi.NodeGarbage{ID: n.id}) {
		t.Errorf("CollectGarbage = %+v, %v; want a report of this node", c, err)
	}
}

// An interruptedContext ends when a node has another catalog than old. It calls interrupted before it reports that.
type interruptedContext struct {
	context.Context
	n           *Node
	old         string
	interrupted func()
}

func (c interruptedContext) Done() <-chan struct{} {
	if c.n.catalog.ID() != c.old {
		c.interrupted()
	}
	return c.Context.Done()
}

func TestAnInterruptedRestorePausesCollections(t *testing.T) {
	n := runNode(t)
	var backup bytes.Buffer
	if err := n.catalog.Backup(t.Context(), &backup); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	_, interrupted := adminBackend{n}.RestoreCatalog(interruptedContext{ctx, n, n.catalog.ID(), cancel},
		adminapi.Restore{Backup: &backup, Force: true})
	// Collections also pause while no leader answers.
	for end := time.Now().Add(3 * time.Minute); time.Now().Before(end); {
		if _, err := n.catalog.Index(t.Context()); err == nil {
			break
		}
	}
	if !n.hosted.CollectionPaused(t.Context()) {
		t.Errorf("after RestoreCatalog has returned %v, scheduled collections run; want them paused", interrupted)
	}
}
