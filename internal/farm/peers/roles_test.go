package peers

import (
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/pullonce/pullonce/test/certs"
)

// serveAllMethods starts a node that implements every gRPC method and counts the calls that reach its handler.
func serveAllMethods(t *testing.T, a *certs.Authority, id string) (address string, handled *atomic.Int64) {
	t.Helper()
	handled = &atomic.Int64{}
	answer := grpc.UnknownServiceHandler(func(_ any, s grpc.ServerStream) error {
		handled.Add(1)
		return s.SendMsg(&emptypb.Empty{})
	})
	l := listenTCP(t)
	server := grpc.NewServer(append(tlsNetwork(t, a, id, nil).ServerOptions(), answer)...)
	go func() { _ = server.Serve(Listener(l)) }()
	t.Cleanup(server.Stop)
	return l.Addr().String(), handled
}

func invoke(ctx context.Context, from *Network, address, call string) error {
	c, err := from.Conn(address)
	if err != nil {
		return err
	}
	return c.Invoke(ctx, call, &emptypb.Empty{}, &emptypb.Empty{})
}

// These lists deliberately duplicate the role table, so that granting agents access to a method requires two changes.
// Only servers may call or handle a method that is missing from the corresponding list.
var (
	agentsMayCall = []string{
		"Peers/Ping", "Peers/PingBack", "Peers/Status", "Peers/Pulls", "Peers/Forward", "Hosts/ListMissing",
		"Trust/Sync", "Tracker/Locate", "Tracker/Announce", "Tracker/MayDrop", "Tracker/Manifest",
		"Tracker/Document", "Transfer/Register", "Transfer/Exchange", "Transfer/Piece", "Transfer/Range",
		"Transfer/Probe",
		"Transfer/Scatter", "Transfer/TakeOver", "Catalog/Hello", "Catalog/Query", "Catalog/Grant", "Relay/Pass",
		"Unpack/Find", "Rollout/Progress", "Rollout/ListStored", "Rollout/Watch", "Rollout/ListTagged",
		"Rollout/LastKnown", "Rollout/ListHosted", "Rollout/Slot", "Rollout/Running", "Replicas/ConfirmLoss",
		"Rollout/Deployments", "Rollout/RemovalLog",
	}
	agentsMayHandle = []string{
		"Peers/Ping", "Peers/PingBack", "Peers/Status", "Peers/Pulls", "Peers/PrivatePulls", "Peers/Forward",
		"Drain/Change", "Trust/Sync", "Tracker/Locate", "Tracker/Announce", "Tracker/MayDrop", "Tracker/Manifest",
		"Transfer/Register", "Transfer/Exchange", "Transfer/Piece", "Transfer/Range", "Transfer/Scatter",
		"Transfer/Probe",
		"Transfer/TakeOver", "Rollout/Check", "Rollout/Progress", "Rollout/Sync", "Rollout/RemoveCached",
		"Rollout/Unlink", "Rollout/ListStored", "Rollout/Watch",
	}
)

// A call reaches its handler only if both the caller and the callee have the roles that the method requires (P12).
func TestRolesEnforcedForEveryMethod(t *testing.T) {
	a := newCA(t)
	for _, caller := range []string{"agent-1", "server-1"} {
		for _, callee := range []string{"agent-2", "server-2"} {
			from := tlsNetwork(t, a, caller, nil)
			address, handled := serveAllMethods(t, a, callee)

			for _, call := range Calls() {
				name := call[strings.LastIndex(call, ".")+1:]
				want := codes.OK
				if !slices.Contains(agentsMayHandle, name) && strings.HasPrefix(callee, "agent") {
					want = codes.Unavailable
				} else if !slices.Contains(agentsMayCall, name) && strings.HasPrefix(caller, "agent") {
					want = codes.PermissionDenied
				}

				err := invoke(t.Context(), from, address, call)
				reached := handled.Swap(0) > 0
				if status.Code(err) != want || reached != (want == codes.OK) {
					t.Errorf("calling %s from %s to %s returned %v (reached the handler: %t); want code %v",
						call, caller, callee, err, reached, want)
				}
			}
		}
	}
}

func TestRolesDenyMethodWithoutAccessRule(t *testing.T) {
	a := newCA(t)
	address, _ := serveAllMethods(t, a, "server-2")
	err := invoke(t.Context(), tlsNetwork(t, a, "server-1", nil), address, "/pullonce.peers.Peers/New")
	if status.Code(err) != codes.PermissionDenied {
		t.Errorf("calling a method that has no access rule returned %v; want PermissionDenied", err)
	}
}

func TestRolesDenyRaftStreamsToAgents(t *testing.T) {
	a := newCA(t)
	server, agent := listenTCP(t), listenTCP(t)
	serveTLS(t, a, server, io.Discard, func(c net.Conn) {
		t.Error("server accepted a Raft stream from an agent; want it rejected")
		_ = c.Close()
	})
	serve(t, newIdentity(t, a, "agent-2"), agent, io.Discard, Options{Streams: func(c net.Conn) { _ = c.Close() }})

	_, err := tlsNetwork(t, a, "server-1", nil).DialStream(t.Context(), agent.Addr().String())
	if !errors.Is(err, errStreamWithAgent) {
		t.Errorf("DialStream from a server to an agent = %v; want %v", err, errStreamWithAgent)
	}

	c, err := tlsNetwork(t, a, "agent-1", nil).DialStream(t.Context(), server.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.Read(make([]byte, 1)); err == nil {
		t.Error("Read on a stream opened by an agent succeeded; want the stream closed")
	}
}
