package peers

import (
	"context"
	"io"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/member"
)

func TestACancelledProbeLosesNoNode(t *testing.T) {
	l := listenTCP(t)
	open(t, l, io.Discard)
	n := dialer(t, nil)
	defer n.Close()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	n.MarkLost(ctx, "server")
	gone := n.Unreachable(ctx, []member.Member{{ID: "server", PeerAddr: l.Addr().String()}})
	if len(gone) > 0 || len(n.Lost()) > 0 {
		t.Errorf("Unreachable = %v, Lost = %v; want none", gone, n.Lost())
	}
}
