package lru_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/support/lru"
)

func TestCacheEvictsLeastRecentlyUsed(t *testing.T) {
	c := lru.New[string, int](2, 0)
	c.Set("a", 1)
	c.Set("b", 2)
	c.Get("a")
	c.Set("c", 3)
	if _, ok := c.Get("b"); ok {
		t.Error("Get(b) found a value; want b to have been evicted")
	}
	if a, ok := c.Get("a"); !ok || a != 1 {
		t.Errorf("Get(a) = %d, %v; want 1, true", a, ok)
	}

	c.SetIfAbsent("a", 5)
	if a, _ := c.Get("a"); a != 1 {
		t.Errorf("Get(a) after SetIfAbsent = %d; want 1", a)
	}

	c.Remove("a")
	if _, ok := c.Get("a"); ok {
		t.Error("Get(a) found a value after Remove")
	}
}

func TestCacheEntriesExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := lru.New[string, int](2, time.Minute)
		c.Set("a", 1)

		time.Sleep(59 * time.Second)
		if _, ok := c.Get("a"); !ok {
			t.Error("Get(a) found no value after 59s; want the entry to be valid for 1m")
		}

		time.Sleep(time.Second)
		if _, ok := c.Get("a"); ok {
			t.Error("Get(a) found a value after 1m; want the entry to have expired")
		}

		c.SetIfAbsent("a", 2)
		if a, _ := c.Get("a"); a != 2 {
			t.Errorf("Get(a) = %d after an expired entry was set again; want 2", a)
		}
	})
}
