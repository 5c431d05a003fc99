package replicas

import (
	"errors"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// rarelyChecking keeps tests fast in which hours pass.
func rarelyChecking(c *Config) { c.CheckInterval = 5 * time.Minute }

// collect runs a collection through s1 and returns the number of replicas that it has removed.
func (f *farm) collect(dryRun bool, unlinked ...oci.Digest) (blobs int64, err error) {
	for _, c := range f.node("s1").Collect(f.t.Context(), dryRun, unlinked) {
		blobs, err = blobs+c.Blobs, errors.Join(err, c.Err)
	}
	return blobs, err
}

func TestCollectRemovesOnlyOldUnlinkedBlobs(t *testing.T) {
	inFarm(t, 3, rarelyChecking, func(t *testing.T, f *farm) {
		n := f.node("s1")
		linked := n.push(1, 100)
		old, _ := n.replicate(100)
		time.Sleep(2 * time.Hour)
		young, _ := n.replicate(100)
		if blobs, err := f.collect(true, linked); blobs != 6 || err != nil || f.holders(old) != 3 {
			t.Errorf("dry run = %d, %v; want 6 replicas counted and none removed", blobs, err)
		}
		if blobs, err := f.collect(false); blobs != 3 || err != nil {
			t.Errorf("collection = %d, %v; want 3 replicas removed", blobs, err)
		}
		if f.holders(linked) != 3 || f.holders(young) != 3 || f.holders(old) != 0 {
			t.Errorf("replicas of the linked, young and old blob: %d, %d, %d; want 3, 3, 0",
				f.holders(linked), f.holders(young), f.holders(old))
		}
	})
}

func TestCollectKeepsABlobThatIsPushedAgainMeanwhile(t *testing.T) {
	inFarm(t, 3, rarelyChecking, func(t *testing.T, f *farm) {
		d, _ := f.node("s1").replicate(100)
		time.Sleep(2 * time.Hour)
		f.onLinked = func() { _ = f.node("s2").Replicate(t.Context(), d, "") }
		if blobs, err := f.collect(false); blobs != 0 || err != nil || f.holders(d) != 3 {
			t.Errorf("collection = %d, %v, leaving %d replicas; want all 3", blobs, err, f.holders(d))
		}
	})
}

func TestCollectRemovesNothingAfterAStartOrForAnotherCatalog(t *testing.T) {
	inFarm(t, 1, rarelyChecking, func(t *testing.T, f *farm) {
		d, _ := f.node("s1").replicate(100)
		time.Sleep(2 * time.Hour)
		f.node("s1").restart()
		if blobs, err := f.collect(false); blobs != 0 || err != nil {
			t.Errorf("collection after a start = %d, %v; want nothing removed", blobs, err)
		}
		time.Sleep(2 * time.Hour)
		f.change(func() { f.ownerErr = errors.New("another catalog") })
		if _, err := f.collect(false); err == nil || f.holders(d) != 1 {
			t.Errorf("collection for another catalog = %v, leaving %d replicas; want an error and the replica",
				err, f.holders(d))
		}
	})
}
