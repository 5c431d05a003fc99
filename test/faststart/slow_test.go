//go:build system

package faststart

import (
	"errors"
	"path/filepath"
	"testing"

	"github.com/pullonce/pullonce/test/images"
)

// testSlowDownloads checks that a slow layer download does not block other containers. This could happen because
// containerd's garbage collector waits for all Prepare calls, and new containers wait for the garbage collector.
func (f *farm) testSlowDownloads(t *testing.T) {
	const (
		other  = "docker.io/team/other:1"
		slow   = "docker.io/team/slow:1"
		broken = "docker.io/team/broken:1"
	)
	f.unpack(t, other, f.put(t, other, f.textLayer(t, "other")))
	for i, name := range []string{slow, broken} {
		large := f.buildLayer(t, images.GzipStored, images.Layer{Seed: uint64(10 + i), Size: 16 << 20})
		f.unpack(t, name, f.put(t, name, large, f.textLayer(t, name)))
	}

	f.step(t, "container starts during download", func(t *testing.T, h *host) {
		h.pullAndRun(t, other)
		proxy := h.slowDownNode(t)
		pulled := h.startSlowPull(t, slow)

		h.removeContainer(t)
		h.ctr(t, "leases", "create", "--id", "collect")
		h.ctr(t, "leases", "delete", "--sync", "collect") // The --sync flag waits for garbage collection.
		h.run(t, other)
		if len(pulled) > 0 {
			t.Fatalf("slow pull returned %v before the other container started; want it still in progress", <-pulled)
		}

		close(proxy.resume)
		must(t, <-pulled)
		h.run(t, slow)
		h.checkMounted(t, 3)
	})

	f.step(t, "failed download falls back to engine", func(t *testing.T, h *host) {
		proxy := h.slowDownNode(t)
		pulled := h.startSlowPull(t, broken)
		close(proxy.abort)
		must(t, <-pulled)

		h.run(t, broken)
		h.checkText(t, broken)
		h.checkMounted(t, 2)
		h.probe(t, "list", "/data/random-11")
	})

	f.step(t, "restart without proxy", func(t *testing.T, h *host) { h.restartP2pengine(t) })
}

// startSlowPull starts a pull in the background and waits until the snapshotter marks a new layer as pending. The
// returned channel receives the result of the pull.
func (h *host) startSlowPull(t *testing.T, name string) <-chan error {
	t.Helper()
	markers := filepath.Join(h.SnapshotterDir(), "snapshots/*/pending")
	old, _ := filepath.Glob(markers)
	pulled := make(chan error, 1)
	go func() { pulled <- h.pull(t.Context(), name) }()

	eventually(t, func() error {
		if now, _ := filepath.Glob(markers); len(without(now, old)) == 0 {
			return errors.New("snapshotter has not marked a new layer as pending")
		}
		return nil
	})
	return pulled
}
