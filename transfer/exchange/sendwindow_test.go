package exchange

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"
)

// P4.
func TestOverduePiecesFreeTheSendWindowWithinABound(t *testing.T) {
	const limit = 4 * (minWindow / 2)
	w := &sendWindow{limit: limit, to: make(map[string]backlog)}
	var sent int64
	for i := 0; i < 100 && w.admits(fmt.Sprint(i), (minWindow/2)); i++ {
		f := flight{node: fmt.Sprint(i), size: (minWindow / 2), began: time.Now()}
		w.begin(f)
		w.markOverdue(f)
		sent += f.size
		if w.admits(f.node, (minWindow / 2)) {
			t.Errorf("node %s has an overdue piece and gets another one", f.node)
		}
	}
	if sent != 2*limit {
		t.Errorf("silent nodes got %d bytes; want %d", sent, 2*limit)
	}
}

func TestAPieceThatNeverLeavesStopsItsReceiverOnlyForAWhile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &sendWindow{limit: 4 * (minWindow / 2), to: make(map[string]backlog)}
		f := flight{node: "a", size: (minWindow / 2), began: time.Now()}
		w.begin(f)
		w.markOverdue(f)
		time.Sleep(overduePause)
		if !w.admits(f.node, (minWindow / 2)) {
			t.Errorf("the node gets no piece %v after one was overdue", overduePause)
		}
	})
}
