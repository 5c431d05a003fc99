package peers

import (
	"context"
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

// answerAll starts a node that answers every call, and counts the calls that reach its handler.
func answerAll(t *testing.T, a *certs.Authority, id string) (address string, handled *atomic.Int64) {
	t.Helper()
	handled = &atomic.Int64{}
	answer := grpc.UnknownServiceHandler(func(_ any, s grpc.ServerStream) error {
		handled.Add(1)
		return s.SendMsg(&emptypb.Empty{})
	})
	l, server := listenTCP(t), grpc.NewServer(append(tlsNetwork(t, a, id, nil).ServerOptions(), answer)...)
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

// These lists repeat the table of roles on purpose: a call that is missing here needs a server at that end, so opening
// one to agents takes two changes.
var (
	agentsMayCall = []string{
		"Peers/Ping", "Peers/PingBack", "Peers/Status", "Peers/Pulls", "Peers/Forward", "Hosts/ListMissing",
		"Trust/Sync", "Tracker/Locate", "Tracker/Announce", "Tracker/MayDrop", "Tracker/Manifest",
		"Tracker/Document", "Transfer/Register", "Transfer/Exchange", "Transfer/Piece", "Transfer/Range",
		"Transfer/Scatter", "Transfer/TakeOver", "Catalog/Hello", "Catalog/Query", "Catalog/Grant", "Relay/Pass",
		"Unpack/Find", "Rollout/Progress", "Rollout/ListStored", "Rollout/Watch", "Rollout/ListTagged",
		"Rollout/LastKnown", "Rollout/ListHosted", "Rollout/Slot", "Rollout/Running",
	}
	agentsMayAnswer = []string{
		"Peers/Ping", "Peers/PingBack", "Peers/Status", "Peers/Pulls", "Peers/PrivatePulls", "Peers/Forward",
		"Drain/Change", "Trust/Sync", "Tracker/Locate", "Tracker/Announce", "Tracker/MayDrop", "Tracker/Manifest",
		"Transfer/Register", "Transfer/Exchange", "Transfer/Piece", "Transfer/Range", "Transfer/Scatter",
		"Transfer/TakeOver", "Rollout/Check", "Rollout/Progress", "Rollout/Sync", "Rollout/RemoveCached",
		"Rollout/ListStored", "Rollout/Watch",
	}
)

// P12.
func TestACallReachesItsHandlerOnlyBetweenTheRolesOfItsRule(t *testing.T) {
	a := authority(t)
	for _, caller := range []string{"agent-1", "server-1"} {
		for _, callee := range []string{"agent-2", "server-2"} {
			from := tlsNetwork(t, a, caller, nil)
			address, handled := answerAll(t, a, callee)
			for _, call := range Calls() {
				name := call[strings.LastIndex(call, ".")+1:]
				want := codes.OK
				if !slices.Contains(agentsMayAnswer, name) && strings.HasPrefix(callee, "agent") {
					want = codes.Unavailable
				} else if !slices.Contains(agentsMayCall, name) && strings.HasPrefix(caller, "agent") {
					want = codes.PermissionDenied
				}
				err := invoke(t.Context(), from, address, call)
				reached := handled.Swap(0) > 0
				if status.Code(err) != want || reached != (want == codes.OK) {
					t.Errorf("%s from %s to %s = %v, handled: %t; want %v", call, caller, callee, err, reached, want)
				}
			}
		}
	}
}

func TestACallWithoutARuleIsRefused(t *testing.T) {
	a := authority(t)
	address, _ := answerAll(t, a, "server-2")
	err := invoke(t.Context(), tlsNetwork(t, a, "server-1", nil), address, "/pullonce.peers.Peers/New")
	if status.Code(err) != codes.PermissionDenied {
		t.Errorf("call without a rule = %v; want PermissionDenied", err)
	}
}

func TestAgentsTakeNoPartInRaft(t *testing.T) {
	a := authority(t)
	server, agent := listenTCP(t), listenTCP(t)
	openTLS(t, a, server, io.Discard, func(c net.Conn) {
		t.Error("a server took a stream of an agent")
		_ = c.Close()
	})
	serve(t, memberOf(t, a, "agent-2"), agent, io.Discard, Options{Streams: func(c net.Conn) { _ = c.Close() }})

	if _, err := tlsNetwork(t, a, "server-1", nil).DialStream(t.Context(), agent.Addr().String()); err == nil {
		t.Error("DialStream from a server to an agent = nil; want an error")
	}
	c, err := tlsNetwork(t, a, "agent-1", nil).DialStream(t.Context(), server.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.Read(make([]byte, 1)); err == nil {
		t.Error("Read of an agent's stream = nil; want it closed")
	}
}
