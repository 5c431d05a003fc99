package replicas

import (
	"errors"
	"os"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// longCheckInterval makes replica checks infrequent, which speeds up tests that simulate several hours.
func longCheckInterval(c *Config) { c.CheckInterval = 5 * time.Minute }

// collect starts garbage collection on server s1 and returns the total number of replicas removed.
func (f *farm) collect(dryRun bool, unlinked ...oci.Digest) (blobs int64, err error) {
	for _, c := range f.node("s1").Collect(f.t.Context(), dryRun, unlinked) {
		blobs += c.Blobs
		err = errors.Join(err, c.Err)
	}
	return blobs, err
}

func TestCollectRemovesOnlyOldUnlinkedBlobs(t *testing.T) {
	withFarm(t, 3, longCheckInterval, func(t *testing.T, f *farm) {
		n := f.node("s1")
		linked := n.push(1, 100)
		old, _ := n.replicate(100)
		time.Sleep(2 * time.Hour)
		recent, _ := n.replicate(100)

		if blobs, err := f.collect(true, linked); blobs != 6 || err != nil || f.holders(old) != 3 {
			t.Errorf("dry run of Collect = %d, %v; want 6 replicas counted and none removed", blobs, err)
		}

		if blobs, err := f.collect(false); blobs != 3 || err != nil {
			t.Errorf("Collect() = %d, %v; want 3 replicas removed", blobs, err)
		}
		if f.holders(linked) != 3 || f.holders(recent) != 3 || f.holders(old) != 0 {
			t.Errorf("replica counts of the linked, recent and old blobs = %d, %d, %d; want 3, 3, 0",
				f.holders(linked), f.holders(recent), f.holders(old))
		}
	})
}

func TestCollectRemovesQuarantinedBlob(t *testing.T) {
	withFarm(t, 1, longCheckInterval, func(t *testing.T, f *farm) {
		n := f.node("s1")
		d, _ := n.replicate(100)
		file := n.overwrite(d, 100)
		if _, _, err := n.store.Manifest(d); err == nil || !n.store.IsQuarantined(d) {
			t.Fatalf("reading the damaged blob = %v; want an error and a quarantine", err)
		}

		time.Sleep(2 * time.Hour)
		blobs, err := f.collect(false)
		if _, statErr := os.Stat(file); blobs != 1 || err != nil || statErr == nil {
			t.Errorf("Collect() = %d, %v, then Stat = %v; want 1 blob and its file removed", blobs, err, statErr)
		}
	})
}

func TestCollectKeepsBlobPushedDuringRun(t *testing.T) {
	withFarm(t, 3, longCheckInterval, func(t *testing.T, f *farm) {
		d, _ := f.node("s1").replicate(100)
		time.Sleep(2 * time.Hour)

		f.onLinkQuery = func() { _ = f.node("s2").Replicate(t.Context(), d, "") }
		if blobs, err := f.collect(false); blobs != 0 || err != nil || f.holders(d) != 3 {
			t.Errorf("garbage collection removed %d replicas (error: %v) and left %d; want 0 removed and 3 left",
				blobs, err, f.holders(d))
		}
	})
}

// Garbage collection removes nothing if the server has just restarted or if its blobs belong to a different catalog.
func TestCollectKeepsBlobsAfterRestartOrCatalogChange(t *testing.T) {
	withFarm(t, 1, longCheckInterval, func(t *testing.T, f *farm) {
		d, _ := f.node("s1").replicate(100)
		time.Sleep(2 * time.Hour)

		f.node("s1").restart()
		if blobs, err := f.collect(false); blobs != 0 || err != nil {
			t.Errorf("garbage collection after a restart removed %d replicas (error: %v); want 0 and no error",
				blobs, err)
		}

		time.Sleep(2 * time.Hour)
		errOwner := errors.New("another catalog")
		f.withLock(func() { f.ownerErr = errOwner })
		if _, err := f.collect(false); !errors.Is(err, errOwner) || f.holders(d) != 1 {
			t.Errorf("Collect() with a different catalog returned %v and left %d replicas; want error %q and 1 replica",
				err, f.holders(d), errOwner)
		}
	})
}
