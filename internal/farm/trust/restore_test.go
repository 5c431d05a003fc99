package trust

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestARestoreRevokesNoReadmittedNode(t *testing.T) {
	steps := []string{"revoke", "readmit", "join", "remove", "join", "rotate"}
	for backupAt := range steps {
		t.Run(fmt.Sprintf("backup before step %d", backupAt), func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				a := farm.start(1, "a", "b")[0]
				back, err := farm.joinAs("back", farm.token(a, 1))
				var backup map[string]Entry
				for i := 0; i < len(steps) && err == nil; i++ {
					time.Sleep(time.Minute)
					if i == backupAt {
						backup = farm.backup()
					}
					switch steps[i] {
					case "revoke":
						_, err = a.Revoke(t.Context(), "back")
					case "readmit":
						err = a.Readmit(t.Context(), "back")
					case "join":
						back, err = farm.joinAs("back", farm.token(a, 1))
					case "remove":
						err = a.RemoveNode(t.Context(), "back")
					case "rotate":
						a.rotateKeys(1)
					}
				}
				if err != nil {
					t.Fatal(err)
				}
				for _, catalog := range []map[string]Entry{backup, {}} {
					farm.restore(catalog, "a")
					a = a.restart()
					farm.node("b").restart()
					time.Sleep(5 * time.Minute)
					if revoked := a.State().Revoked; len(revoked) > 0 {
						t.Fatalf("revoked after a restore of %d records: %v; want none", len(catalog), revoked)
					}
					mustConnect(t, back, a.Trust).close()
				}
			})
		})
	}
}

func TestARestoreBringsBackNoGossipKeyOfARevokedNode(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "stolen")
		a, b, stolenKey := all[0], all[1], all[2].GossipKeys()[0]
		backup := farm.backup()
		if _, err := a.Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		farm.eventually(time.Minute, "the key is replaced", func() bool { return farm.converged("stolen") })
		before := a.State().Epoch
		farm.restore(backup, "a")
		farm.eventually(5*time.Minute, "the catalog is restored", func() bool {
			if contains(slices.Concat(a.GossipKeys(), b.GossipKeys()), stolenKey) {
				t.Fatal("a node accepts the gossip key of the revoked node")
			}
			return a.State().Epoch > before && farm.converged("stolen")
		})
	})
}

func TestNoIDBecomesFreeWhenTheCatalogIsLost(t *testing.T) {
	for _, event := range []string{"a revocation restores the catalog", "a write of a key fails"} {
		t.Run(event, func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				a := farm.start(1, "a")[0]
				if err := a.SetTrustedPlaces(t.Context(), 0); err != nil {
					t.Fatal(err)
				}
				if _, err := farm.joinAs("honest", farm.token(a, 1)); err != nil {
					t.Fatal(err)
				}
				a.rotateKeys(1) // voters copy the keys in each epoch
				synctest.Wait()
				farm.restore(map[string]Entry{}, "a")
				if event == "a write of a key fails" {
					var failed atomic.Bool
					farm.mu.Lock()
					farm.swapFault = func(_, key string) error {
						if key == nodeKeysKey+"honest" && !failed.Swap(true) {
							return errNoQuorum
						}
						return nil
					}
					farm.mu.Unlock()
				} else if _, err := a.Revoke(t.Context(), "other"); err != nil {
					t.Fatal(err)
				}
				time.Sleep(5 * time.Minute)
				if _, err := farm.joinAs("honest", farm.token(a, 1)); !errors.Is(err, ErrIDTaken) {
					t.Errorf("Join() with the ID of a member = %v; want %v", err, ErrIDTaken)
				}
			})
		})
	}
}

// Anybody who connects to a node gets its certificate.
func TestRenewalsOfARevokedNodeAreCheap(t *testing.T) {
	for _, owner := range []string{"stolen", "b"} {
		t.Run("with the certificate of "+owner, func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				all := farm.start(1, "a", "b", "stolen")
				a, b, stolen := all[0], all[1], all[2]
				stolen.stop()
				if _, err := a.Revoke(t.Context(), "stolen"); err != nil {
					t.Fatal(err)
				}
				time.Sleep(time.Minute)
				req, err := stolen.credentials.renewRequest()
				if err != nil {
					t.Fatal(err)
				}
				req.GetRenew().Certificate = farm.nodes[owner].Certificate().Raw
				synctest.Wait()
				before := farm.reads.Load()
				for range 5 * wrongTokensBurst {
					if _, _, err := stolen.enrollment.client.ask(t.Context(), "a", a.State().anchor(), req); err == nil {
						t.Fatal("the revoked node gets a certificate")
					}
				}
				if reads := farm.reads.Load() - before; reads > 2*wrongTokensBurst {
					t.Errorf("%d renewals cost %d reads of the catalog; want at most %d", 5*wrongTokensBurst, reads, 2*wrongTokensBurst)
				}
				if err := b.enrollment.renewAt(t.Context(), "a"); err != nil {
					t.Errorf("renewAt() of a member = %v", err)
				}
			})
		})
	}
}
