package recent_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/support/recent"
)

func TestKeysExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := recent.NewSet[string](time.Second)
		s.Add("a")
		time.Sleep(600 * time.Millisecond)
		s.Add("b")
		if !s.Has("a") || !s.Has("b") || s.Has("c") {
			t.Errorf("Has(a, b, c) = %v, %v, %v; want true, true, false", s.Has("a"), s.Has("b"), s.Has("c"))
		}

		time.Sleep(600 * time.Millisecond)
		if got := s.Keys(); !slices.Equal(got, []string{"b"}) || s.Has("a") {
			t.Errorf("Keys() after the first key expired = %q; want [b]", got)
		}

		if s.Remove("b"); len(s.Keys()) != 0 {
			t.Error("Keys() is not empty after removing the last key")
		}
	})
}
