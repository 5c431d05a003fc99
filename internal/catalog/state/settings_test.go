package state

import (
	"errors"
	"slices"
	"strings"
	"testing"
)

func TestSwapSettingRequiresCurrentIndex(t *testing.T) {
	s := newScript(t)
	checkRejected := func(what string, ifIndex uint64) {
		t.Helper()
		before := dump(s.View().s)
		r := s.do(SwapSetting{"k", []byte("refused"), ifIndex})
		if !errors.Is(r.Err, ErrChanged) {
			t.Errorf("SwapSetting(%s) = %v; want ErrChanged", what, r.Err)
		}
		if _, after, _ := strings.Cut(dump(s.View().s), "\n"); !strings.HasSuffix(before, after) {
			t.Errorf("rejected SwapSetting modified the state; want no change, got:\n%s", after)
		}
	}

	checkRejected("missing key with nonzero index", 1)
	first := s.must(SwapSetting{"k", []byte("1"), 0}).Index
	checkRejected("existing key with index 0", 0)
	second := s.must(SwapSetting{"k", []byte("2"), first}).Index
	checkRejected("outdated index", first)

	third := s.must(SetSetting{"k", []byte("2")}).Index
	checkRejected("key overwritten by SetSetting", second)
	if got, ok := s.View().SettingAt("k"); !ok || string(got.Value) != "2" || got.Index != third {
		t.Errorf("SettingAt() = %+v, %v; want value 2 at index %d", got, ok, third)
	}

	s.must(SwapSetting{"k", nil, third})
	checkRejected("deleted key", third)
	if got, ok := s.View().SettingAt("k"); ok || got.Index != 0 {
		t.Errorf("SettingAt(deleted key) = %+v; want no setting and index 0", got)
	}
	s.must(SwapSetting{"k", nil, 0}) // index 0 matches a key that does not exist
}

func TestSettingsSortedAndFilteredByPrefix(t *testing.T) {
	s := newScript(t)
	for _, key := range []string{"trust/b", "trust/a/2", "trust", "trust0", "trust/a/1", "trust/", "a", "u"} {
		s.must(SetSetting{key, []byte(key)})
	}

	for _, c := range []struct {
		prefix, after string
		want          []string
	}{
		{"trust/", "", []string{"trust/", "trust/a/1", "trust/a/2", "trust/b"}},
		{"trust/a/", "", []string{"trust/a/1", "trust/a/2"}},
		{"trust/", "trust/a", []string{"trust/a/1", "trust/a/2", "trust/b"}},
		{"trust/", "trust/a/1", []string{"trust/a/2", "trust/b"}},
		{"trust/", "trust/b", nil},
		{"trust/", "u", nil},
		{"", "trust/b", []string{"trust0", "u"}},
	} {
		var got []string
		for x := range s.View().Settings(c.prefix, c.after) {
			got = append(got, x.Key)
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("Settings(%q, %q) = %q; want %q", c.prefix, c.after, got, c.want)
		}
	}
}
