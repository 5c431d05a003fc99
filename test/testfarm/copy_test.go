package testfarm_test

import (
	"context"
	"errors"
	"log/slog"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/node"
)

// A virtual machine that is cloned brings a second node with the same ID, key and certificate.
func TestACopiedNodeWorksAloneUntilItHasANewIdentity(t *testing.T) {
	t.Parallel()
	f := trusted(t, 3)
	i := image(t, f, 5500, "library/copied", "latest", 1<<20)
	original := f.Nodes[1]
	original.Stop()
	dir := t.TempDir()
	if out, err := exec.Command("cp", "-a", original.Config.DataDir+"/.", dir).CombinedOutput(); err != nil {
		t.Fatalf("copy the data directory: %v: %s", err, out)
	}
	original.Start()
	f.Settle()
	f.Eventually("the original has run for longer than a copy that starts now", func() bool { return original.MustStatus().UptimeSeconds > 2 })

	cfg := f.Config(dir)
	cfg.Trust.Mode = trust.Auto
	again, err := node.Open(t.Context(), cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	running, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	err = again.Run(running)
	if other, ok := errors.AsType[*node.CopyError](err); !ok || other.Address != original.Config.PeerAdvertise {
		t.Fatalf("Run of a copy = %v; want a CopyError with %s", err, original.Config.PeerAdvertise)
	}
	alone, ok := cfg.After(err)
	if !ok {
		t.Fatal("a copy is not started again")
	}
	n := f.Add(func(c *node.Config) { *c = alone })
	f.Nodes = f.Nodes[:3] // it is in no farm
	manifestAt(t, n, "library/copied", i)
	address := n.Config.PeerAdvertise
	f.Eventually("all hosts name both nodes", func() bool {
		for _, at := range append(f.Nodes, n) {
			s, err := at.Admin().Status(t.Context(), 10*time.Second)
			if err != nil {
				t.Fatal(err)
			}
			var text strings.Builder
			for _, w := range s.Warnings {
				text.WriteString(w.Text + "\n")
			}
			if !strings.Contains(text.String(), original.Config.PeerAdvertise) || !strings.Contains(text.String(), address) || !strings.Contains(text.String(), "--new-identity") {
				return false
			}
		}
		return true
	})
	f.Settle() // the farm has not lost the original

	n.Stop()
	id, err := node.NewIdentity(t.Context(), cfg, slog.New(slog.DiscardHandler))
	if err != nil || id == original.ID() {
		t.Fatalf("NewIdentity = %q, %v; want another id than %q", id, err, original.ID())
	}
	cfg.Trust.Token = newToken(t, f, 1)
	renewed := f.Add(func(c *node.Config) { *c = cfg })
	f.Settle()
	if renewed.ID() != id {
		t.Errorf("the node has the id %q; want %q", renewed.ID(), id)
	}
}
