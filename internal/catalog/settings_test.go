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

// maxSetting is the maximum size of a setting's value, in bytes.
const maxSetting = 64 << 10

func TestSwapSettingRaceHasOneWinner(t *testing.T) {
	withSeeds(t, 5, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(7)
		for _, f := range all {
			f.start()
		}
		n.waitForVoters(40*time.Second, 5)

		index := uint64(0)
		for round := range 10 {
			won := make([]uint64, len(all))
			var wg sync.WaitGroup
			for i, f := range all {
				wg.Go(func() {
					r, err := f.catalog.Apply(t.Context(), "",
						SwapSetting{Key: "k", Value: []byte(f.id), IfIndex: index})
					switch {
					case err != nil:
						t.Errorf("Apply(SwapSetting) on %s = %v; want nil", f.id, err)
					case r.Err == nil:
						won[i] = r.Index
					case !errors.Is(r.Err, ErrChanged):
						t.Errorf("SwapSetting on %s = %v; want ErrChanged", f.id, r.Err)
					}
				})
			}
			wg.Wait()

			winner := slices.IndexFunc(won, func(i uint64) bool { return i > 0 })
			if winner < 0 || slices.ContainsFunc(won[winner+1:], func(i uint64) bool { return i > 0 }) {
				t.Fatalf("round %d: swaps with IfIndex %d returned indexes %v; want one success", round, index, won)
			}

			index = won[winner]
			for _, f := range all {
				value, at, err := f.catalog.SettingAt(t.Context(), "k", false)
				if err != nil || at != index || string(value) != all[winner].id {
					t.Errorf("setting on node %s = %q at index %d (error: %v); want %s at index %d",
						f.id, value, at, err, all[winner].id, index)
				}
			}
		}

		value, at, err := all[6].catalog.SettingAt(t.Context(), "none", false)
		if value != nil || at != 0 || err != nil {
			t.Errorf("SettingAt(missing key) = %q, %d, %v; want nil, 0, nil", value, at, err)
		}
	})
}

func TestSettingsListsAllPagesOnEveryNode(t *testing.T) {
	withSeeds(t, 1, func(t *testing.T, n *fakeNetwork) {
		all := n.addServers(7)
		for _, f := range all {
			f.start()
		}
		n.waitForVoters(40*time.Second, 5)

		var want []Setting
		set := func(key string, value []byte) {
			r, err := all[0].catalog.Apply(t.Context(), "", SwapSetting{Key: key, Value: value, IfIndex: 0})
			if err := errors.Join(err, r.Err); err != nil {
				t.Fatal(err)
			}
			want = append(want, Setting{Key: key, Value: value, Index: r.Index})
		}

		for i := range 1010 { // exceed the limit on entries per page
			set(fmt.Sprintf("list/%05d", i), []byte{1})
		}
		for i := range 20 { // exceed the limit on bytes per page
			set(fmt.Sprintf("list/large/%05d", i), bytes.Repeat([]byte{byte(i)}, maxSetting))
		}
		set("other", []byte{1})
		want = want[:len(want)-1]
		slices.SortFunc(want, func(a, b Setting) int { return strings.Compare(a.Key, b.Key) })

		time.Sleep(time.Second) // let all replicas catch up, so that stale reads see the latest writes
		for _, f := range all {
			for _, stale := range []bool{false, true} {
				got, err := f.catalog.Settings(t.Context(), "list/", stale)
				same := slices.EqualFunc(got, want, func(a, b Setting) bool {
					return a.Key == b.Key && bytes.Equal(a.Value, b.Value) && a.Index == b.Index
				})
				if err != nil || !same {
					t.Errorf("Settings() on %s (stale: %v) = %d settings, %v; want the %d settings that were written",
						f.id, stale, len(got), err, len(want))
				}
			}
		}

		if _, err := all[0].catalog.Settings(t.Context(), strings.Repeat("x", 512), false); err != nil {
			t.Errorf("Settings(512-byte prefix) = %v; want nil", err)
		}

		r, err := all[0].catalog.Apply(t.Context(), "", SwapSetting{
			Key:     "other",
			Value:   make([]byte, maxSetting+1),
			IfIndex: 0,
		})
		if !errors.Is(err, oci.ErrTooLarge) {
			t.Errorf("Apply(oversized setting) = %+v, %v; want ErrTooLarge", r, err)
		}
	})
}
