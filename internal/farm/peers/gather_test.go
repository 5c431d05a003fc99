package peers

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/farm/member"
	peerspb "github.com/pullonce/pullonce/proto/peers"
)

// A tree is an in-memory farm in which each member reports its own ID as its status.
type tree struct {
	root    *Network
	dials   atomic.Int64 // number of connections that root has opened
	members []member.Member
	// forward overrides the Forward handler of individual members. It is keyed by member ID.
	forward map[string]func(grpc.ServerStream) error
}

// newTree returns a farm of one server and 25 agents.
func newTree(t *testing.T) *tree {
	t.Helper()
	tr := &tree{forward: map[string]func(grpc.ServerStream) error{}}
	a := newCA(t)

	listeners := map[string]*bufconn.Listener{}
	for i := range 26 {
		id := fmt.Sprint("m", i)
		tr.members = append(tr.members, member.Member{ID: id, PeerAddr: id, State: member.Active, Server: i == 0})
		listeners[id] = bufconn.Listen(4 << 10)
	}

	dial := func(ctx context.Context, address string) (net.Conn, error) {
		return listeners[address].DialContext(ctx)
	}
	for _, m := range tr.members {
		cfg := Default()
		cfg.Self = m
		cfg.Dial = dial
		n, err := New(cfg, newIdentity(t, a, m.ID), Options{
			Member: func(id string) (member.Member, bool) { return member.Member{ID: id, PeerAddr: id}, true },
			Status: func(context.Context) ([]byte, error) { return []byte(m.ID), nil },
		}, slog.New(slog.DiscardHandler))
		if err != nil {
			t.Fatal(err)
		}

		s := grpc.NewServer(append(n.ServerOptions(), grpc.StreamInterceptor(
			func(service any, s grpc.ServerStream, _ *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
				if forward := tr.forward[m.ID]; forward != nil {
					return forward(s)
				}
				return handle(service, s)
			}))...)
		n.Register(s)
		go func() { _ = s.Serve(Listener(listeners[m.ID])) }()
		t.Cleanup(func() { n.Close(); s.Stop() })
	}

	tr.root = newClient(t, newIdentity(t, a, "client"), func(ctx context.Context, address string) (net.Conn, error) {
		tr.dials.Add(1)
		return dial(ctx, address)
	})
	tr.root.cfg.MaxDirect = 4
	t.Cleanup(tr.root.Close)
	return tr
}

func TestGatherStatusConnectsOnlyToForwardingNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tr := newTree(t)
		for range 2 {
			reports := tr.root.GatherStatus(t.Context(), tr.members)
			if len(reports) != 20 || tr.dials.Load() != 5 {
				t.Errorf("GatherStatus returned %d reports over %d connections; want 20 reports over 5 connections",
					len(reports), tr.dials.Load())
			}
			for id, r := range reports {
				if string(r.JSON) != id || id == "m0" || r.ClockOffset != 0 {
					t.Errorf("report for %s = %+v; want an agent's report with its own ID and no clock offset", id, r)
				}
			}
		}
	})
}

func TestGatherStatusToleratesForwarderFailure(t *testing.T) {
	for name, forward := range map[string]func(grpc.ServerStream) error{
		"older release": func(grpc.ServerStream) error { return status.Error(codes.Unimplemented, "unknown method") },
		"unresponsive":  func(s grpc.ServerStream) error { <-s.Context().Done(); return errors.New("too late") },
		"forged server report": func(s grpc.ServerStream) error {
			return s.SendMsg(&peerspb.ForwardReply{Node: "m0", Reply: []byte{2 << 3, 1}})
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			tr := newTree(t)
			b := tr.root.branches(tr.members)[0]
			tr.forward[b.forwarder.ID] = forward

			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			reports := tr.root.GatherStatus(ctx, tr.members)
			isReported := func(id string) bool { _, ok := reports[id]; return ok }
			if len(reports) != 16 || slices.ContainsFunc(b.leaves, isReported) {
				t.Errorf("%s: GatherStatus() = %v; want 16 reports, excluding %v", name, reports, b.leaves)
			}
		})
	}
}

// A node forwards only calls that are marked as forwardable. Otherwise an agent could use a server's identity to make
// privileged calls (P12).
func TestForwardRejectsNonForwardableCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn, err := newTree(t).root.Conn("m0")
		if err != nil {
			t.Fatal(err)
		}

		for call, rule := range rules {
			stream, err := peerspb.NewPeersClient(conn).Forward(t.Context(),
				&peerspb.ForwardRequest{Call: call, Nodes: []string{"m1"}})
			if err == nil {
				_, err = stream.Recv()
			}
			if denied := status.Code(err) == codes.PermissionDenied; denied != (rule != forwardable) {
				t.Errorf("forwarding %s returned %v (access rule: %+v); want only non-forwardable calls denied",
					call, err, rule)
			}
			if rule == forwardable && err != nil && !errors.Is(err, io.EOF) {
				t.Errorf("Forward(%s) = %v; want a reply or the end of the stream", call, err)
			}
		}
	})
}
