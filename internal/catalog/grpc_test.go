package catalog

import (
	"bytes"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/catalog/state"
)

func TestCatalogOverGRPC(t *testing.T) {
	withNetwork(t, 1, func(t *testing.T, n *fakeNetwork) {
		n.useGRPC = true
		all := n.addServers(7)
		for _, f := range all {
			f.start()
		}
		n.waitForVoters(40*time.Second, 5)

		for _, f := range all {
			if err := f.push("r", "t", f.id); err != nil {
				t.Fatalf("push on %s = %v; want nil", f.id, err)
			}
			n.checkTag("r", "t", f.id)
		}

		for _, f := range all {
			var backup bytes.Buffer
			if err := f.catalog.Backup(t.Context(), &backup); err != nil {
				t.Errorf("Backup() on %s = %v; want nil", f.id, err)
			}

			v, err := state.ReadSnapshot(&backup)
			if err != nil {
				t.Fatalf("ReadSnapshot(backup from %s) = %v; want nil", f.id, err)
			}
			if tags, _, _ := v.Counts(); tags != 1 {
				t.Errorf("backup from %s has %d tags; want one", f.id, tags)
			}
		}

		leader := n.nodes[n.leaderStatus().Leader]
		leader.crash()
		n.waitFor(15*time.Second, "pushes to succeed after the leader crashed", func() bool {
			for _, f := range all {
				if f != leader && f.push("r", "t", "after") != nil {
					return false
				}
			}
			return true
		})
		n.checkTag("r", "t", "after")

		survivor := all[slices.IndexFunc(all, func(f *fakeNode) bool { return f != leader })]
		for _, id := range survivor.voterNodes() {
			v, err := survivor.catalog.lastStateOf(t.Context(), id, false)
			if id != leader.id && (err != nil || !v.Written()) {
				t.Errorf("fetching the catalog state from voter %s: error = %v; want a state with user data", id, err)
			}
		}
	})
}
