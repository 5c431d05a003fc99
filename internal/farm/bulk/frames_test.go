package bulk_test

import (
	"bytes"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/bulk"
)

func TestOnlyTheBuffersOfFullFramesAreNotCleared(t *testing.T) {
	const full = 16 << 10
	var pool bulk.FramePool
	hasOldBytes := func(put, get int) bool {
		for range 100 { // a sync.Pool may drop a buffer
			old := pool.Get(put)
			copy(*old, bytes.Repeat([]byte{1}, put))
			pool.Put(old)
			if bytes.IndexByte(*pool.Get(get), 1) >= 0 {
				return true
			}
		}
		return false
	}
	if !hasOldBytes(full, full) {
		t.Error("the buffer of a full frame is cleared; want it reused as it is")
	}
	if hasOldBytes(full, full-1) || hasOldBytes(full-1, full-1) {
		t.Error("the buffer of a shorter frame has old bytes")
	}
}
