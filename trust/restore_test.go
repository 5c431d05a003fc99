package trust

import (
	"fmt"
	"slices"
	"testing"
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
			return a.State().Epoch > before && farm.converged("stolen", "b")
		})
	})
}
