package node

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/support/dirguard"
)

// lateVolume simulates a volume that is mounted after the node has started. It returns a configuration with an empty
// data directory, and a function that puts a populated volume in its place. The test fails if the node modifies the
// catalog or the identity on that volume.
func lateVolume(t *testing.T) (cfg Config, mount func()) {
	t.Helper()
	cfg = Default(t.TempDir())
	cfg.Registry.Listen = []string{"127.0.0.1:0"}
	cfg.Egress = EgressNo
	cfg.PeerListen = "127.0.0.1:0"
	cfg.PeerAdvertise = "127.0.0.1:0"
	cfg.Gossip.Listen = "127.0.0.1:0"
	cfg.AdminListen = ""
	cfg.AdminSocket = ""

	volume := t.TempDir()
	want := map[string]string{}
	for _, name := range []string{"catalog/catalog.json", "catalog/raft.db", "trust/identity.json"} {
		want[name] = "original"
		path := filepath.Join(volume, name)
		err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(want[name]), 0o600))
		if err != nil {
			t.Fatal(err)
		}
	}

	t.Cleanup(func() {
		got := map[string]string{}
		for _, pattern := range []string{"catalog/*", "trust/*", savingsFile, addressesFile, planFile} {
			names, _ := fs.Glob(os.DirFS(cfg.DataDir), pattern)
			for _, name := range names {
				content, _ := os.ReadFile(filepath.Join(cfg.DataDir, name)) // A directory yields empty content.
				got[name] = string(content)
			}
		}
		if !maps.Equal(got, want) {
			t.Errorf("files on the volume = %.24q; want %q", got, want)
		}
	})

	return cfg, func() {
		err := errors.Join(os.Rename(cfg.DataDir, cfg.DataDir+".hidden"), os.Rename(volume, cfg.DataDir))
		if err != nil {
			t.Fatal(err)
		}
	}
}

// checkReplaced checks that err wraps ErrReplaced but not ErrTrustSetup, which would stop the service from restarting.
func checkReplaced(t *testing.T, call string, err error) {
	t.Helper()
	if !errors.Is(err, dirguard.ErrReplaced) || errors.Is(err, ErrTrustSetup) {
		t.Errorf("%s = %v; want ErrReplaced without ErrTrustSetup", call, err)
	}
}

func TestVolumeMountedDuringOpenIsUnchanged(t *testing.T) {
	cfg, mount := lateVolume(t)
	cfg.Trust.NewKey = func() (*ecdsa.PrivateKey, error) {
		mount() // The node has just found that it has no identity.
		return ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	}

	n, err := Open(t.Context(), cfg, slog.New(slog.DiscardHandler))
	if err == nil {
		defer n.Close()
	}
	checkReplaced(t, "Open", err)
}

func TestVolumeMountedBeforeBootstrapIsUnchanged(t *testing.T) {
	cfg, mount := lateVolume(t)
	n, err := Open(t.Context(), cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}

	mount()
	_, err = n.trust.Secret() // Secret writes to the trust directory.
	checkReplaced(t, "Secret", err)

	ctx, stop := context.WithTimeout(t.Context(), 15*time.Second)
	defer stop()
	checkReplaced(t, "Run", n.Run(ctx))
}

func TestVolumeMountedBeforeRestoreIsUnchanged(t *testing.T) {
	cfg, mount := lateVolume(t)
	cfg.Catalog.Expect = 3 // The node waits for other servers instead of bootstrapping a catalog.
	n, err := Open(t.Context(), cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}

	ctx, stop := context.WithTimeout(t.Context(), 15*time.Second)
	defer stop()
	runErr := make(chan error, 1)
	go func() { runErr <- n.Run(ctx) }()
	<-n.Ready()

	mount()
	if _, err := n.catalog.Restore(ctx, catalog.RestoreOptions{Empty: true}); err == nil {
		t.Error("Restore() succeeded after the data directory was replaced; want an error")
	}
	checkReplaced(t, "Run", <-runErr)
}
