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

// An address comes from gossip, where a member can claim that of another. Neither a lane nor the ordinary connection
// may then take a call that is meant for the other one (P12).
func TestAPieceGoesOnlyToTheNodeThatItIsMeantFor(t *testing.T) {
	const call = "/pullonce.peers.Peers/Ping"
	a, l := authority(t), listenTCP(t)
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

	move := func(id string) (usedLane bool, err error) {
		err = conn.TransferPiece(t.Context(), id, 1, func(to Invoker, _ bool) error {
			_, usedLane = to.(*laneCall)
			return to.Invoke(t.Context(), call, &emptypb.Empty{}, &emptypb.Empty{})
		})
		return usedLane, err
	}
	if usedLane, err := move("server"); err != nil || !usedLane {
		t.Fatalf("TransferPiece to the node at the address = %v, on a lane: %t; want nil, on a lane", err, usedLane)
	}
	if usedLane, err := move("other"); status.Code(err) != codes.Unavailable {
		t.Errorf("TransferPiece to another node = %v, on a lane: %t; want Unavailable", err, usedLane)
	}
}
