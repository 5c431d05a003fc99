package transfer

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/peers"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/test/certs"
)

// secure gives every node of the farm a certificate.
func (f *testFarm) secure(t *testing.T) {
	t.Helper()
	a, err := certs.New()
	if err != nil {
		t.Fatal(err)
	}
	f.change = func(id string, c *nodeConfig) {
		if c.options.Secure, err = a.Identity(id, peers.ProtocolCalls, peers.ProtocolStream); err != nil {
			t.Fatal(err)
		}
	}
}

func TestAFarmMovesBlobsOverTLS(t *testing.T) {
	f := newTestFarm(t)
	f.secure(t)
	all := f.nodes("a", "b", "c", "d")
	data, d := f.ownedBy(all[0].known.View(), "a", 20<<20+12345, "tls")
	var group sync.WaitGroup
	for _, n := range all {
		group.Go(func() { n.mustGet(t, d, data) })
	}
	group.Wait()
	if sent := f.up.sent.Load(); sent != int64(len(data)) {
		t.Errorf("the upstream sent %d bytes; want %d once", sent, len(data))
	}
	for _, n := range all {
		if refused := n.Stats().RefusedConnections; refused != 0 {
			t.Errorf("%s refused %d connections of members", n.cfg.Self.ID, refused)
		}
	}
}

// calls makes every call between nodes in the name of a node. Nil stands for a call that carries no name.
var calls = map[string]func(ctx context.Context, conn *peers.Conn, node string) error{
	"Register": func(ctx context.Context, conn *peers.Conn, node string) error {
		s, err := transferpb.NewTransferClient(conn).Register(ctx)
		if err != nil {
			return err
		}
		d := "sha256:" + strings.Repeat("0", 64)
		_ = s.Send(&transferpb.RegisterRequest{Digest: d, Node: &transferpb.Node{Id: node}})
		_, err = s.Recv()
		return err
	},
	"Exchange": func(ctx context.Context, conn *peers.Conn, node string) error {
		s, err := transferpb.NewTransferClient(conn).Exchange(ctx)
		if err != nil {
			return err
		}
		_ = s.Send(&transferpb.Haves{Node: &transferpb.Node{Id: node}})
		_, err = s.Recv()
		return err
	},
	"Piece": func(ctx context.Context, conn *peers.Conn, node string) error {
		_, err := transferpb.NewTransferClient(conn).Piece(ctx, &transferpb.PieceRequest{Node: node})
		return err
	},
	"Push": func(ctx context.Context, conn *peers.Conn, node string) error {
		_, err := transferpb.NewTransferClient(conn).Push(ctx, &transferpb.PushRequest{Node: node})
		return err
	},
	"Announce": func(ctx context.Context, conn *peers.Conn, node string) error {
		_, err := trackerpb.NewTrackerClient(conn).Announce(ctx, &trackerpb.AnnounceRequest{Node: node})
		return err
	},
	"MayDrop": func(ctx context.Context, conn *peers.Conn, node string) error {
		_, err := trackerpb.NewTrackerClient(conn).MayDrop(ctx, &trackerpb.MayDropRequest{Node: node})
		return err
	},
	"Locate": func(ctx context.Context, conn *peers.Conn, node string) error {
		_, err := trackerpb.NewTrackerClient(conn).Locate(ctx, &trackerpb.LocateRequest{Node: node, Digest: "sha256:" + strings.Repeat("0", 64)})
		return err
	},
	"Range": func(ctx context.Context, conn *peers.Conn, node string) error {
		_, err := transferpb.NewTransferClient(conn).Range(ctx, &transferpb.RangeRequest{Node: node})
		return err
	},
	"Document": nil, "Manifest": nil, "Ping": nil, "Status": nil, "Pulls": nil, "PrivatePulls": nil, "Forward": nil,
	"PingBack": nil, // takes the id from the certificate; peers.TestPingBackGoesToTheCallerOnly tests that
}

func TestANodeThatSpeaksInAnothersNameIsRefusedInEveryCall(t *testing.T) {
	var names []string
	for _, service := range []grpc.ServiceDesc{transferpb.Transfer_ServiceDesc, trackerpb.Tracker_ServiceDesc, peerspb.Peers_ServiceDesc} {
		for _, m := range service.Methods {
			names = append(names, m.MethodName)
		}
		for _, s := range service.Streams {
			names = append(names, s.StreamName)
		}
	}
	f := newTestFarm(t)
	f.secure(t)
	all := f.nodes("alice", "bob", "mallory")
	conn, err := all[2].network.Conn("alice")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range names {
		call, known := calls[name]
		if !known {
			t.Errorf("%s: does the call carry its caller's id?", name)
		}
		if call == nil {
			continue
		}
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		for _, claimed := range []string{"bob", "alice", "", "mallory "} {
			err := call(ctx, conn, claimed)
			if code := status.Code(err); code != codes.PermissionDenied && !(claimed == "" && code == codes.InvalidArgument) {
				t.Errorf("%s in the name of %q = %v; want PermissionDenied", name, claimed, err)
			}
		}
		if err := call(ctx, conn, "mallory"); status.Code(err) == codes.PermissionDenied {
			t.Errorf("%s in its own name = %v", name, err)
		}
		cancel()
	}
}
