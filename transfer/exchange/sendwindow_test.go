package exchange

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"
)

// Overdue pieces free up space in the send window, but the bytes in flight never exceed twice its limit (P4).
func TestSendWindowLimitsOverdueBytes(t *testing.T) {
	const limit = 4 * (minWindow / 2)
	w := &sendWindow{limit: limit, to: make(map[string]backlog)}

	var sent int64
	for i := 0; i < 100 && w.admits(fmt.Sprint(i), (minWindow/2)); i++ {
		f := flight{node: fmt.Sprint(i), size: (minWindow / 2), began: time.Now()}
		w.begin(f)
		w.markOverdue(f)
		sent += f.size
		if w.admits(f.node, (minWindow / 2)) {
			t.Errorf("admits(%s) = true while the node has an overdue piece; want false", f.node)
		}
	}

	if sent != 2*limit {
		t.Errorf("sent %d bytes to unresponsive nodes; want %d", sent, 2*limit)
	}
}

// An overdue piece pauses sends to its receiver only temporarily, even if the piece is never delivered.
func TestSendWindowPauseExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &sendWindow{limit: 4 * (minWindow / 2), to: make(map[string]backlog)}
		f := flight{node: "a", size: (minWindow / 2), began: time.Now()}
		w.begin(f)
		w.markOverdue(f)
		if w.admits(f.node, f.size) {
			t.Fatal("admits() = true immediately after a piece became overdue; want false")
		}

		time.Sleep(overduePause)
		if !w.admits(f.node, (minWindow / 2)) {
			t.Errorf("admits() = false when a piece has been overdue for %v; want true", overduePause)
		}
	})
}
