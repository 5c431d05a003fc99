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

// A member can advertise another member's address through gossip. Neither a lane (a dedicated data connection) nor the
// main connection may deliver a call to a node other than the intended peer (P12).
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
		t.Fatalf("TransferPiece with the correct peer ID = %v, usedLane = %t; want nil, true", err, usedLane)
	}
	if usedLane, err := transfer("other"); status.Code(err) != codes.Unavailable {
		t.Errorf("TransferPiece with the wrong peer ID = %v, usedLane = %t; want Unavailable", err, usedLane)
	}
}
