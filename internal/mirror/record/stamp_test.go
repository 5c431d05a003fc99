package record

import (
	"testing"
	"testing/synctest"
	"time"
)

// stamped returns an entry from a server whose clock is ahead by the given duration.
func stamped(content string, age, ahead time.Duration) Entry {
	e := entryOf(content, age)
	e.stamp = e.at.Add(ahead).UnixNano()
	return e
}

func TestStampRisesOnlyOnChange(t *testing.T) {
	old := stamped("1", time.Minute, time.Hour)
	stale := old
	stale.expired = true
	stale.access.Private = true

	for name, c := range map[string]struct {
		next Entry
		want int64
	}{
		"confirmed":      {entryOf("1", 0), 0},
		"stale":          {stale, 0},
		"moved":          {entryOf("2", 0), 1},
		"denied":         {NewDenied(time.Now()), 1},
		"relayed":        {stamped("2", 0, 0), 1},
		"relayed slowly": {stamped("0", time.Minute-100*time.Millisecond, 0), 0},
	} {
		cache := newCache(t, true)
		cache.SetCopy(tagKey("latest"), old)
		cache.Set(tagKey("latest"), c.next)
		if got, _ := cache.Get(tagKey("latest")); got.stamp-old.stamp != c.want {
			t.Errorf("%s: stamp rose by %d; want %d", name, got.stamp-old.stamp, c.want)
		}
	}
}

// A record from the future is expired, but keeps its stamp and is copied. This also applies to an entry that was in
// memory when the clock was set back (P16).
func TestStampSurvivesClockStep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for wantAge, future := range map[time.Duration]Entry{
			0:             NewWithdrawn(time.Now().Add(time.Hour)),
			time.Hour:     stamped("1", -time.Hour, 0),
			2 * time.Hour: entryOf("1", -time.Hour),
		} {
			c, peer := newCache(t, true), newCache(t, true)
			k := tagKey("latest")
			poll := func() {
				records, _ := c.RecordsSince(0)
				for r := range records {
					peer.KeepCopy(r, time.Now())
				}
			}

			c.put(k, future)
			poll()
			for _, cache := range []*Cache{c, peer} {
				if got, _ := cache.Get(k); !got.expired || time.Since(got.at) != wantAge || got.stamp != future.stamp {
					t.Errorf("entry = %+v; want it expired, with age %v and stamp %d", got, wantAge, future.stamp)
				}
			}

			time.Sleep(time.Second)
			want := c.Set(k, entryOf("2", 0))
			poll()
			if got, _ := peer.Get(k); got.Digest != want.Digest {
				t.Errorf("copy after the tag moved = %+v; want %+v", got, want)
			}
		}
	})
}
