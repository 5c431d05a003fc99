package copies

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/member"
	"github.com/pullonce/pullonce/ring"
)

// Each node believes the zone that mallory has announced to it, so no two nodes have the same ring.
func TestAMemberWithManyZonesStopsRepairsOnlyUntilItIsRemoved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		honest := []string{"a", "b", "c"}
		all := f.build(honest...)
		f.distrust("mallory")
		for id, n := range all {
			members := []member.Member{{ID: "a", Egress: true}, {ID: "b", Egress: true}, {ID: "c", Egress: true}, {ID: "mallory", Zone: id}}
			view := ring.NewBuilder(testPartitions).Update(members)
			f.mu.Lock()
			f.views["as "+id+" sees it"] = view
			f.mu.Unlock()
			n.see("as " + id + " sees it")
		}
		d := f.put(data(1, 100), all["a"])
		time.Sleep(time.Hour)
		if got := f.holders(d); !slices.Equal(got, []string{"a"}) {
			t.Errorf("while the rings differ, %v have the blob; want only a", got)
		}
		for _, n := range all {
			n.see(honest...)
		}
		time.Sleep(time.Minute)
		if got := f.holders(d); !slices.Equal(got, honest) {
			t.Errorf("without mallory, %v have the blob; want %v", got, honest)
		}
	})
}
