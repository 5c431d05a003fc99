package catalog

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// maxSetting is the largest value of a setting, in bytes.
const maxSetting = 64 << 10

func TestOneOfManyNodesSwapsASetting(t *testing.T) {
	seeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(7)
		for _, f := range all {
			f.start()
		}
		n.votersAre(40*time.Second, 5)
		index := uint64(0)
		for round := range 10 {
			won := make([]uint64, len(all))
			var working sync.WaitGroup
			for i, f := range all {
				working.Go(func() {
					r, err := f.catalog.Apply(t.Context(), "",
						SwapSetting{Key: "k", Value: []byte(f.id), IfIndex: index})
					switch {
					case err != nil:
						t.Errorf("Apply on %s = %v", f.id, err)
					case r.Err == nil:
						won[i] = r.Index
					case !errors.Is(r.Err, ErrChanged):
						t.Errorf("SwapSetting on %s = %v; want ErrChanged", f.id, r.Err)
					}
				})
			}
			working.Wait()
			winner := slices.IndexFunc(won, func(i uint64) bool { return i > 0 })
			if winner < 0 || slices.ContainsFunc(won[winner+1:], func(i uint64) bool { return i > 0 }) {
				t.Fatalf("round %d at index %d was won at %v; want one winner", round, index, won)
			}
			index = won[winner]
			for _, f := range all {
				if value, at, err := f.catalog.SettingAt(t.Context(), "k", false); err != nil ||
					at != index || string(value) != all[winner].id {
					t.Errorf("SettingAt on %s = %q, %d, %v; want %s, %d", f.id, value, at, err, all[winner].id, index)
				}
			}
		}
		if value, at, err := all[6].catalog.SettingAt(t.Context(), "none", false); value != nil ||
			at != 0 || err != nil {
			t.Errorf("SettingAt of nothing = %q, %d, %v; want nil, 0, nil", value, at, err)
		}
	})
}

func TestEveryNodeListsSettings(t *testing.T) {
	seeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.farmOf(7)
		for _, f := range all {
			f.start()
		}
		n.votersAre(40*time.Second, 5)
		var want []Setting
		set := func(key string, value []byte) {
			r, err := all[0].catalog.Apply(t.Context(), "", SwapSetting{Key: key, Value: value, IfIndex: 0})
			if err := errors.Join(err, r.Err); err != nil {
				t.Fatal(err)
			}
			want = append(want, Setting{Key: key, Value: value, Index: r.Index})
		}
		for i := range 1010 { // more than a page by their number
			set(fmt.Sprintf("list/%05d", i), []byte{1})
		}
		for i := range 20 { // and by their bytes
			set(fmt.Sprintf("list/large/%05d", i), bytes.Repeat([]byte{byte(i)}, maxSetting))
		}
		set("other", []byte{1})
		want = want[:len(want)-1]
		slices.SortFunc(want, func(a, b Setting) int { return strings.Compare(a.Key, b.Key) })
		time.Sleep(time.Second) // a stale answer may lack what came last
		for _, f := range all {
			for _, stale := range []bool{false, true} {
				got, err := f.catalog.Settings(t.Context(), "list/", stale)
				same := slices.EqualFunc(got, want, func(a, b Setting) bool {
					return a.Key == b.Key && bytes.Equal(a.Value, b.Value) && a.Index == b.Index
				})
				if err != nil || !same {
					t.Errorf("Settings on %s, stale %v: %d, %v; want %d", f.id, stale, len(got), err, len(want))
				}
			}
		}
		if _, err := all[0].catalog.Settings(t.Context(), strings.Repeat("x", 512), false); err != nil {
			t.Errorf("Settings of a long prefix: %v; want none", err)
		}
		if r, err := all[0].catalog.Apply(t.Context(), "", SwapSetting{
			Key:     "other",
			Value:   make([]byte, maxSetting+1),
			IfIndex: 0,
		}); !errors.Is(err, oci.ErrTooLarge) {
			t.Errorf("Apply of a large setting = %+v, %v; want ErrTooLarge", r, err)
		}
	})
}
