package peers

import (
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

func TestLimiterBurstFitsLargestMessage(t *testing.T) {
	for _, limit := range []int64{0, 1, 1 << 30} {
		if NewLimiter(limit).Wait(t.Context(), piece.MaxSize) != nil || NewLimiter(limit).Spend(MaxMessage) != 0 {
			t.Errorf("NewLimiter(%d) rejected or delayed a maximum-size piece or message; want it allowed immediately",
				limit)
		}
	}
}
