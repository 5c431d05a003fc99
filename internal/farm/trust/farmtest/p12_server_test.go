package farmtest

import (
	"errors"
	"os"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"
	emptypb "google.golang.org/protobuf/types/known/emptypb"

	"github.com/pullonce/pullonce/internal/farm/peers"
	trustpb "github.com/pullonce/pullonce/proto/trust"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/testfarm"
)

const pingCall = "/pullonce.peers.Peers/Ping"

// P12. The thief has root on an agent, and its token.
func TestAnAgentCannotBecomeAServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server, agent := f.Nodes[0], f.Nodes[1]
		if _, err := agent.Admin().CreateToken(t.Context(), true, 0); err == nil {
			t.Error("an agent hands out the server token")
		}
		for name, thief := range map[string]*attacker.Attacker{
			"a stolen certificate": agent.Steal(),
			"a new one":            f.Attacker(),
		} {
			target := server.DialAs(thief)
			for _, call := range peers.Calls() {
				if rule, _ := peers.RuleOf(call); !rule.FromServer {
					continue
				}
				if err := target.Send(t.Context(), call,
					&emptypb.Empty{}); grpcstatus.Code(err) != codes.PermissionDenied {
					t.Errorf("%s with %s = %v; want a refusal", call, name, err)
				}
			}
			if raft, err := thief.DialTLS(t.Context(), target.Address, attacker.ProtocolRaft); err == nil {
				_ = raft.SetDeadline(time.Now().Add(3 * time.Minute))
				if _, err := raft.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
					t.Errorf("read from a Raft stream with %s = %v; want that it is closed", name, err)
				}
				_ = raft.Close()
			}
			forged := &trustpb.Revocations{
				Entries: []*trustpb.Revocation{{Node: agent.ID(), Signature: []byte("signed")}},
			}
			if _, err := target.Trust.Sync(t.Context(), forged); err == nil {
				t.Errorf("a forged revocation with %s was accepted", name)
			}
			posing, err := thief.ImpersonateServer()
			if err != nil {
				t.Fatal(err)
			}
			wantShutOut(t, server.DialAs(posing))
		}
	})
}

func wantShutOut(t *testing.T, target *attacker.Target) {
	t.Helper()
	for call, err := range target.ProbeAll(t.Context()) {
		t.Errorf("%s at %s = %v; want no connection", call, target.Address, err)
	}
}

// connectAll opens a connection from the thief to each node.
func connectAll(t *testing.T, thief *attacker.Attacker, nodes []*testfarm.Node) (targets []*attacker.Target) {
	t.Helper()
	for _, n := range nodes {
		target := n.DialAs(thief)
		if err := target.Send(t.Context(), pingCall, &emptypb.Empty{}); err != nil {
			t.Fatalf("%s at %s = %v; want an answer", pingCall, n.ID(), err)
		}
		targets = append(targets, target)
	}
	return targets
}

// P12.
func TestARevocationNeedsNoQuorumAndReachesNodesThatWereOff(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		server := f.Nodes[0]
		honest := f.Nodes[3]
		stolen := f.Nodes[4]
		thief, off := stolen.Steal(), f.Nodes[1:3]
		targets := connectAll(t, thief, []*testfarm.Node{server, honest})
		for _, n := range off {
			n.Stop()
		}
		r, err := server.Admin().RevokeNode(t.Context(), stolen.ID(), false)
		if err != nil || r.ID != stolen.ID() || r.UnrevokedTokenID != f.AgentToken.ID() {
			t.Fatalf("RevokeNode() = %+v, %v; want the node's id and its token", r, err)
		}
		for _, target := range targets {
			wantShutOut(t, target)
		}

		server.Stop() // now only an agent knows of it
		for _, n := range off {
			n.Start()
			f.Eventually("the revocation at a server that was off", func() bool {
				return slices.Contains(n.MustStatus().Trust.Revoked, r.ID)
			})
			wantShutOut(t, n.DialAs(thief))
		}
		server.Start()
		f.Remove(stolen)
		f.Settle()
	})
}

// These are the documented steps after the theft of an agent (P12).
func TestANewAgentTokenShutsOutTheThiefOfTheOldOne(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 3})
		server := f.Nodes[0]
		changed := f.Nodes[1:3]
		forgotten := f.Nodes[3]
		thief := f.Attacker()
		old := f.AgentToken
		next := f.ServerToken.Secret().NewAgentToken(time.Time{})
		for _, n := range changed {
			n.ChangeToken(next)
		}
		f.Eventually("a server that sees the new tokens", func() bool {
			list, err := server.Admin().Members(t.Context(), time.Minute)
			count := 0
			for _, m := range list.Members {
				if m.Token == next.ID() && m.Alive() {
					count++
				}
			}
			return err == nil && count == len(changed)
		})
		targets := connectAll(t, thief, f.Others(forgotten))
		r, err := server.Admin().RevokeToken(t.Context(), old.ID())
		if err != nil || !slices.Equal(r.Nodes, []string{forgotten.Config.Name}) {
			t.Fatalf("RevokeToken() = %+v, %v; want that it names the host with the old token", r, err)
		}
		for _, n := range changed {
			f.Eventually("the revocation", func() bool { return len(n.MustStatus().Trust.RevokedTokens) == 1 })
		}
		for _, target := range targets {
			wantShutOut(t, target)
		}
		if _, err := attacker.Join(t.Context(), f.Outside, server.GossipAddress(), old); err == nil {
			t.Error("the thief has joined again with the removed token")
		}
		f.Eventually("a ring without the host that has the old token", func() bool {
			_, members := server.Ring()
			return members == 3
		})
		forgotten.ChangeToken(next)
		f.Settle()
	})
}

// These are the documented steps after the theft of a server (P12).
func TestNewTokensShutOutTheThiefOfAServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server, agent := f.Nodes[0], f.Nodes[1]
		thief := server.Steal()
		connectAll(t, thief, f.Nodes)
		f.NewTokens()
		agent.ChangeToken(f.AgentToken)
		server.ChangeToken(f.ServerToken)
		f.Settle()
		for _, n := range f.Nodes {
			wantShutOut(t, n.DialAs(thief))
		}
	})
}
