package trust

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// storedKeys returns the ids of all nodes whose keys the catalog has.
func (f *virtualFarm) storedKeys() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	var ids []string
	for _, key := range slices.Sorted(maps.Keys(f.catalog)) {
		if id, ok := strings.CutPrefix(key, nodeKeysKey); ok {
			ids = append(ids, id)
		}
	}
	return ids
}

func TestKeysOfNodesThatAreGoneForGoodAreDeleted(t *testing.T) {
	withFarm(t, Config{Lifetime: 6 * time.Hour, Backdate: time.Hour, RenewGrace: 12 * time.Hour}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "c", "d")
		if err := all[0].SetTrusted(t.Context(), "d", false); err != nil { // the id of a trusted node is never free
			t.Fatal(err)
		}
		all[2].stop()
		all[3].stop()
		time.Sleep(17 * time.Hour) // the certificates of c and d expired 11 h ago
		if err := farm.open("c").Renew(t.Context(), []string{"b"}); err != nil {
			t.Fatalf("Renew() within the grace = %v", err)
		}
		time.Sleep(6 * time.Hour)
		if got := fmt.Sprint(farm.storedKeys()); got != "[a b c d]" {
			t.Errorf("keys after 23 h: %s; want all, because d's certificate expired 17 h ago", got)
		}
		took := farm.eventually(3*time.Hour, "the key of d is deleted", func() bool { return !slices.Contains(farm.storedKeys(), "d") })
		if got := fmt.Sprint(farm.storedKeys()); got != "[a b c]" {
			t.Errorf("keys after 23 h and %v: %s; want [a b c]", took, got)
		}
		time.Sleep(10 * time.Hour)
		if got := fmt.Sprint(farm.storedKeys()); got != "[a b c]" {
			t.Errorf("keys 10 h after c's certificate has expired: %s; want [a b c]", got)
		}
		nodes, err := all[0].nodeKeys.readCopy()
		if err != nil || slices.ContainsFunc(nodes, func(n *trustpb.NodeKeys_Node) bool { return n.GetId() == "d" }) || len(nodes) != 3 {
			t.Errorf("readCopy() on the voter = %v, %v; want a, b and c", nodes, err)
		}
		// d cannot renew any more, and another node can join with its id.
		d := farm.open("d")
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if err := d.Renew(ctx, []string{"a"}); err == nil || d.IsMember() {
			t.Errorf("Renew() after the grace = %v, member %v; want an error, false", err, d.IsMember())
		}
		other := open(t, Config{Node: "d"})
		other.enrollment.client.dial = farm.dial
		if err := other.Join(t.Context(), farm.token(all[0], 1), []string{"a"}); err != nil {
			t.Errorf("Join() with an id that is free again = %v", err)
		}
		if err := farm.open("d").Join(t.Context(), farm.token(all[0], 1), []string{"a"}); !errors.Is(err, ErrIDTaken) {
			t.Errorf("Join() of the old d = %v; want ErrIDTaken", err)
		}
	})
}

func TestVotersForgetTheKeyOfAReadmittedNodeSoon(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b")
		hasCopy := func() bool {
			nodes, err := all[0].nodeKeys.readCopy()
			return err == nil && slices.ContainsFunc(nodes, func(n *trustpb.NodeKeys_Node) bool { return n.GetId() == "b" })
		}
		farm.eventually(time.Hour, "the key of b on a's disk", hasCopy)
		all[1].stop()
		if _, err := all[0].Revoke(t.Context(), "b"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		if err := all[0].Readmit(t.Context(), "b"); err != nil {
			t.Fatal(err)
		}
		farm.eventually(2*time.Minute, "a copy without the key of b", func() bool { return !hasCopy() }) // else a lost catalog would get it back
	})
}

func TestAFarmWhoseNodesComeAndGoKeepsFewKeys(t *testing.T) {
	withFarm(t, Config{Lifetime: 6 * time.Hour, Backdate: time.Hour, RenewGrace: 6 * time.Hour}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		most := 0
		for i := range 60 {
			n := farm.open(fmt.Sprintf("n%02d", i))
			if err := n.Join(t.Context(), farm.token(a, 1), []string{"a"}); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Hour) // a node never lives longer
			most = max(most, len(farm.storedKeys()))
		}
		if most > 22 { // one an hour for 18 h, and some for the time between two checks
			t.Errorf("the catalog had %d keys at a time; want those of the last 18 h", most)
		}
		time.Sleep(20 * time.Hour)
		if got := fmt.Sprint(farm.storedKeys()); got != "[a]" {
			t.Errorf("keys in the end: %s; want [a]", got)
		}
	})
}

func TestRecordsKeepTheFieldsOfALaterRelease(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		const later = "\xfa\x07\x05later" // field 127
		all := farm.start(1, "a", "b", "c")
		ctx, catalog := t.Context(), all[0].nodeKeys.records.catalog
		for key, change := range map[string]func() error{
			nodeKeysKey + "b": func() error { return all[1].Join(ctx, farm.token(all[0], 1), []string{"a"}) },
			farmKey:           func() error { _, err := all[0].Revoke(ctx, "c"); return err },
		} {
			time.Sleep(time.Minute) // the farm ends its own changes
			raw, index, err := catalog.Get(ctx, key)
			if err == nil {
				index, err = catalog.Swap(ctx, key, append(slices.Clone(raw), later...), index)
			}
			if err := errors.Join(err, change()); err != nil {
				t.Fatal(err)
			}
			if raw, changed, err := catalog.Get(ctx, key); changed == index || !strings.Contains(string(raw), later) {
				t.Errorf("Get(%s) = %q, %d, %v; want an index after %d, and the unknown field", key, raw, changed, err, index)
			}
		}
	})
}

func TestFrequentRenewalsWriteNothingToTheCatalog(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		b := farm.start(1, "a", "b")[1]
		farm.mu.Lock()
		before := farm.index
		farm.mu.Unlock()
		for range 10 {
			if err := b.renewByMembers(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		farm.mu.Lock()
		defer farm.mu.Unlock()
		if farm.index != before {
			t.Errorf("ten renewals have written %d times; want 0", farm.index-before)
		}
	})
}
