package catalog

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/catalog/state"
)

// The leader removes a pin when it expires. It appends no log entries while the catalog is idle.
func TestLeaderRemovesExpiredPinThenStopsWriting(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(3)
		for _, f := range all {
			f.start()
		}
		n.waitForVoters(40*time.Second, 3)

		if err := all[0].push("r", "t", "x"); err != nil {
			t.Fatal(err)
		}
		for _, a := range []Action{
			PutPin{Name: "p", Digest: manifestDigest(1), Until: time.Now().Add(10 * time.Second)},
			DeleteTag{Repository: "r", Tag: "t"},
		} {
			if _, err := all[1].catalog.Apply(t.Context(), "", a); err != nil {
				t.Fatal(err)
			}
		}

		view := func() state.View {
			v, ok := all[2].view()
			if !ok {
				t.Fatal("server c has no up-to-date replica")
			}
			return v
		}

		time.Sleep(6 * time.Second)
		if _, ok := view().Pin("p"); !ok {
			t.Error("pin with a 10s lifetime is missing after 6s; want it to exist")
		}

		time.Sleep(8 * time.Second)
		if _, ok := view().Pin("p"); ok {
			t.Error("pin with a 10s lifetime still exists after 14s; want it to have expired")
		}

		time.Sleep(90 * time.Second)
		before := view().Index()
		time.Sleep(5 * time.Minute)
		if after := view().Index(); after != before {
			t.Errorf("index of an idle catalog advanced from %d to %d; want no change", before, after)
		}
	})
}
