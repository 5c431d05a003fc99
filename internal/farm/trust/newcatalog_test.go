package trust

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestANewCatalogSkipsEpochsAlthoughItsNodeRestarts(t *testing.T) {
	for _, kind := range []string{"empty", "older", "present", "interrupted"} {
		t.Run(kind, func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				all := farm.start(1, "a", "b")
				a, b := all[0], all[1]
				catalog := farm.backup()
				if err := a.OutdateBackups(t.Context()); err != nil {
					t.Fatal(err)
				}
				before, certificate := a.State(), b.Certificate()
				if before.Epoch >= skippedEpochs || before.Replaced != 0 {
					t.Fatalf("a new farm has epoch %d and Replaced %d; want a small epoch and 0", before.Epoch, before.Replaced)
				}
				a.stop()
				switch kind {
				case "empty":
					clear(catalog)
				case "present":
					catalog = farm.backup()
					a.NoteNewCatalog()
				case "interrupted": // the node crashes before the replacement returns
					catalog = farm.backup()
					a.ExpectNewCatalog()
				}
				farm.restore(catalog, "a")
				a = a.restart()
				time.Sleep(time.Minute)
				epoch := b.State().Epoch
				if epoch < before.Epoch+skippedEpochs || b.Certificate().Equal(certificate) {
					t.Errorf("the member has epoch %d after %d; want skipped epochs and a new certificate", epoch, before.Epoch)
				}
				a.restart()
				time.Sleep(time.Minute)
				if got := b.State().Epoch; got != epoch {
					t.Errorf("epoch after another restart = %d; want %d", got, epoch)
				}
			})
		})
	}
}

func TestARefusedReplacementOfTheCatalogSkipsNoEpochs(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		done := a.ExpectNewCatalog()
		time.Sleep(5 * time.Minute)
		done(false)
		a = a.restart()
		time.Sleep(5 * time.Minute)
		if got := a.State().Epoch; got >= skippedEpochs {
			t.Errorf("epoch = %d; want less than %d", got, skippedEpochs)
		}
	})
}

func TestAHeldBackStateBringsNoGossipKeyOfARevokedNodeBackForGood(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(3, "a", "b", "stale", "c", "d", "stolen", "ordinary")
		all[6].stop()
		stale := farm.missChange(func(a *virtualNode) error {
			a.NoteNewCatalog() // so the stolen node has a higher epoch than the next catalog
			time.Sleep(time.Minute)
			return a.OutdateBackups(t.Context())
		}, "ordinary")
		stolenKey := all[5].GossipKeys()[0]
		farm.setIsolated("stale", false)
		farm.setCatalogDown(false)
		if _, err := stale.Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(5 * time.Minute)

		farm.setIsolated("stolen", true)
		farm.open("stolen").start()
		synctest.Wait()
		stale.CatchUp(t.Context())
		farm.restore(map[string]Entry{}, "stale")
		time.Sleep(5 * time.Minute)
		for _, n := range []*virtualNode{stale, farm.node("ordinary")} {
			if !n.IsRevoked("stolen") || contains(n.GossipKeys(), stolenKey) {
				t.Errorf("%s accepts the revoked node or its gossip key", n.id)
			}
		}
	})
}

func TestTwoCatalogsOfOneFarmDoNotUseUpItsEpochs(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(2, "a", "b", "c")
		second := farm.backup()
		farm.mu.Lock()
		farm.ownCatalogs = map[string]map[string]Entry{"b": second}
		farm.mu.Unlock()
		all[0].NoteNewCatalog()
		time.Sleep(time.Second) // catalogs with the same epoch notice no difference
		all[1].NoteNewCatalog()
		for range 60 {
			time.Sleep(10 * time.Second)
			if skips := all[2].State().Epoch / skippedEpochs; skips > 4 {
				t.Fatalf("the catalogs have skipped epochs %d times; want at most twice each", skips)
			}
		}
	})
}
