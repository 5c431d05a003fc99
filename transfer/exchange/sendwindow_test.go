package exchange

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"
)

// The bytes in flight never exceed twice the send window's limit (P4), even though the window makes room for new pieces
// when earlier pieces are not delivered in time.
func TestSendWindowLimitsBytesSentToUnresponsivePeers(t *testing.T) {
	const limit = 4 * (minWindow / 2)
	w := &sendWindow{limit: limit, to: make(map[string]backlog)}

	var sent int64
	for i := 0; i < 100 && w.admits(fmt.Sprint(i), (minWindow/2)); i++ {
		f := flight{node: fmt.Sprint(i), size: (minWindow / 2), began: time.Now()}
		w.begin(f)
		w.markOverdue(f)
		sent += f.size
		if w.admits(f.node, (minWindow / 2)) {
			t.Errorf("send window allows sending to node %s while a piece to it is overdue; want sends paused", f.node)
		}
	}

	if sent != 2*limit {
		t.Errorf("sent %d bytes to unresponsive nodes; want %d", sent, 2*limit)
	}
}

// If a piece is not delivered in time, the send window stops sending to that peer. Sending must resume after
// overduePause, even if the piece never arrives.
func TestSendWindowRetriesUnresponsivePeerAfterPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &sendWindow{limit: 4 * (minWindow / 2), to: make(map[string]backlog)}
		f := flight{node: "a", size: (minWindow / 2), began: time.Now()}
		w.begin(f)
		w.markOverdue(f)
		if w.admits(f.node, f.size) {
			t.Fatal("send window allows sending to a peer whose piece just became overdue; want sends paused")
		}

		time.Sleep(overduePause)
		if !w.admits(f.node, (minWindow / 2)) {
			t.Errorf("send window still blocks a peer %v after its piece became overdue; want sends allowed",
				overduePause)
		}
	})
}
