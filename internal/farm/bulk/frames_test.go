package bulk_test

import (
	"bytes"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/bulk"
)

func TestFramePoolZeroesOnlyPartialFrames(t *testing.T) {
	const full = 16 << 10
	var pool bulk.FramePool
	hasStaleData := func(put, get int) bool {
		for range 100 { // Retry, because a sync.Pool may drop buffers.
			old := pool.Get(put)
			copy(*old, bytes.Repeat([]byte{1}, put))
			pool.Put(old)
			if bytes.IndexByte(*pool.Get(get), 1) >= 0 {
				return true
			}
		}
		return false
	}

	if !hasStaleData(full, full) {
		t.Error("Get always returned a zeroed buffer for a full frame; want reuse without zeroing")
	}
	if hasStaleData(full, full-1) || hasStaleData(full-1, full-1) {
		t.Error("Get returned stale data for a partial frame; want a zeroed buffer")
	}
}
