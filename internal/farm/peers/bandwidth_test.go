package peers

import (
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
)

func TestEveryPieceFitsALimit(t *testing.T) {
	for _, limit := range []int64{0, 1, 1 << 30} {
		if NewLimiter(limit).Wait(t.Context(), piece.MaxSize) != nil || NewLimiter(limit).Spend(MaxMessage) != 0 {
			t.Errorf("a limit of %d bytes a second does not let the largest piece, or message, through after a pause",
				limit)
		}
	}
}
