package transfer

import (
	"bytes"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/piece"
)

func TestEachPieceOfAPairGetsItsOwnResultWithoutWaiting(t *testing.T) {
	data, _, list := randomBlob(minPairedPieces * mib)
	pieces := slices.Collect(slices.Chunk(data, mib))
	if !(piece.Unchecked{List: list, Index: 1, Parts: pieces[1:2]}).CanPair() {
		t.Skip("this processor has no SHA extensions of x86")
	}
	for wrong := range 3 { // 0 for none
		synctest.Test(t, func(t *testing.T) {
			c, start := newChecker(), time.Now()
			if err := c.check(list, 0, pieces[0]); err != nil {
				t.Fatal(err)
			}
			var group sync.WaitGroup
			for i := 1; i <= 2; i++ {
				p := bytes.Clone(pieces[i])
				if i == wrong {
					p[mib-1]++
				}
				group.Go(func() {
					err := c.check(list, i, p[:100], p[100:])
					if _, got := errors.AsType[*oci.MismatchError](err); got != (i == wrong) {
						t.Errorf("check of piece %d while piece %d is wrong = %v", i, wrong, err)
					}
				})
				synctest.Wait()
			}
			group.Wait()
			if waited := time.Since(start); waited > 0 {
				t.Errorf("two pieces waited %v; want them paired at once", waited)
			}
			if err := c.check(list, 1, pieces[1], []byte{0}); err == nil {
				t.Error("check of a piece with one more byte = nil")
			}
			if err := c.check(list, 1, pieces[2]); err == nil {
				t.Error("check of a wrong piece without a partner = nil")
			}
		})
	}
}
