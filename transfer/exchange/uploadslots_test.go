package exchange

import (
	"context"
	"log/slog"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/timing"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/test/certs"
	"github.com/pullonce/pullonce/transfer/swarm"
)

// These tests start an upload and never end it, as happens when gRPC does not release a reply's buffer.

func newTestSlots(network *peers.Network) *uploadSlots {
	return &uploadSlots{
		Resources: NewResources(Config{Budget: 64 << 20}, Deps{Peers: network}),
		freed:     make(chan struct{}, 1),
		shares:    swarm.NewUploads(4),
	}
}

func beginTestUpload(ctx context.Context, s *uploadSlots) {
	to := &neighbour{node: member.Member{ID: "receiver"}, handle: 1}
	s.begin(ctx, to, 1<<20, func(shares *swarm.Uploads) bool { return shares.Admit(to.handle, false, 0) })
}

func checkSending(t *testing.T, s *uploadSlots, when string, want bool) {
	t.Helper()
	synctest.Wait()
	if blob, node := s.isSending(), s.IsSending(); blob != want || node != want {
		t.Errorf("%s: sending for the blob = %v, for the node = %v; want both %v", when, blob, node, want)
	}
}

func TestUploadIsAbandonedAfterTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slots := newTestSlots(&peers.Network{})
		beginTestUpload(t.Context(), slots)

		time.Sleep(timing.StallTimeout)
		checkSending(t, slots, "before the timeout", true)

		time.Sleep(timing.MaxHedgeDelay)
		checkSending(t, slots, "after the timeout", false)
	})
}

func TestUploadIsAbandonedAfterDisconnect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		authority, err := certs.New()
		if err != nil {
			t.Fatal(err)
		}
		listener := bufconn.Listen(1 << 20)
		sender := newTestNetwork(t, authority, "sender", listener)
		receiver := newTestNetwork(t, authority, "receiver", listener)

		slots := newTestSlots(sender)
		server := grpc.NewServer(append(sender.ServerOptions(),
			grpc.UnknownServiceHandler(func(_ any, call grpc.ServerStream) error {
				beginTestUpload(call.Context(), slots)
				return call.SendMsg(&transferpb.PieceReply{})
			}))...)
		go func() { _ = server.Serve(peers.Listener(listener)) }()
		defer server.Stop()

		conn, err := receiver.Conn("sender:7947")
		if err != nil {
			t.Fatal(err)
		}
		method := transferpb.Transfer_Piece_FullMethodName
		if err := conn.Invoke(t.Context(), method, &transferpb.PieceRequest{}, &transferpb.PieceReply{}); err != nil {
			t.Fatal(err)
		}
		checkSending(t, slots, "before the disconnect", true)

		receiver.Close()
		checkSending(t, slots, "after the disconnect", false)
	})
}

// newTestNetwork returns a network for the member id that connects to listener, whichever address it dials.
func newTestNetwork(t *testing.T, authority *certs.Authority, id string, listener *bufconn.Listener) *peers.Network {
	t.Helper()
	identity, err := authority.Identity(id, peers.ProtocolGRPC)
	if err != nil {
		t.Fatal(err)
	}

	cfg := peers.Default()
	cfg.Self = member.Member{ID: id, PeerAddr: id + ":7947"}
	cfg.Dial = func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }
	network, err := peers.New(cfg, identity, peers.Options{}, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(network.Close)
	return network
}
