package peers

import (
	"context"
	"io"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
)

// A call must reach only the intended peer, even if a member advertises another member's address (P12). This applies to
// both the main connection and lanes (dedicated data connections).
func TestTransferPieceVerifiesPeerID(t *testing.T) {
	const call = "/pullonce.peers.Peers/Ping"
	a := newCA(t)
	l := listenTCP(t)
	identity, err := a.Identity("server", ProtocolGRPC, ProtocolLane)
	if err != nil {
		t.Fatal(err)
	}

	server := serve(t, identity, l, io.Discard, Options{})
	t.Cleanup(server.Close)
	server.HandleOnLanes(call, func(any, context.Context, func(any) error, grpc.UnaryServerInterceptor) (any, error) {
		return &emptypb.Empty{}, nil
	})

	conn, err := tlsNetwork(t, a, "client", nil).Conn(l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	conn.lanes.recordMiss(Default().LaneCost)
	conn.lanes.dialing.Wait()

	transfer := func(id string) (usedLane bool, err error) {
		err = conn.TransferPiece(t.Context(), id, 1, func(to Invoker, _ bool) error {
			_, usedLane = to.(*laneCall)
			return to.Invoke(t.Context(), call, &emptypb.Empty{}, &emptypb.Empty{})
		})
		return usedLane, err
	}

	if usedLane, err := transfer("server"); err != nil || !usedLane {
		t.Fatalf("transfer to the correct peer returned %v (used a lane: %t); want success over a lane", err, usedLane)
	}
	if usedLane, err := transfer("other"); status.Code(err) != codes.Unavailable {
		t.Errorf("transfer with the wrong peer ID returned %v (used a lane: %t); want Unavailable", err, usedLane)
	}
}
