package farmtest

import (
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"
	emptypb "google.golang.org/protobuf/types/known/emptypb"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/peers"
	trustpb "github.com/pullonce/pullonce/proto/trust"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/testfarm"
)

const pingCall = "/pullonce.peers.Peers/Ping"

// An attacker with root access to an agent and its token must not gain server privileges (P12).
func TestCompromisedAgentCannotActAsServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server, agent := f.Nodes[0], f.Nodes[1]
		_, err := agent.Admin().CreateToken(t.Context(), true, 0)
		if err == nil || !strings.Contains(err.Error(), "is an agent") {
			t.Errorf(`CreateToken() on an agent = %v; want an error containing "is an agent"`, err)
		}

		for name, intruder := range map[string]*attacker.Attacker{
			"stolen certificate":       agent.Steal(),
			"newly issued certificate": f.Attacker(),
		} {
			target := server.DialAs(intruder)
			for _, call := range peers.Calls() {
				if rule, _ := peers.RuleOf(call); !rule.FromServer {
					continue
				}
				err := target.Send(t.Context(), call, &emptypb.Empty{})
				if grpcstatus.Code(err) != codes.PermissionDenied {
					t.Errorf("Send(%s) with %s = %v; want PermissionDenied", call, name, err)
				}
			}

			raft, err := intruder.DialTLS(t.Context(), target.Address, attacker.ProtocolRaft)
			testfarm.NoError(t, err) // the client finishes its handshake before the server checks the certificate
			_ = raft.SetDeadline(time.Now().Add(3 * time.Minute))
			if _, err := raft.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("Read on a Raft stream with %s = %v; want the stream closed", name, err)
			}
			_ = raft.Close()

			forged := &trustpb.Revocations{
				Entries: []*trustpb.Revocation{{Node: agent.ID(), Signature: []byte("signed")}},
			}
			if _, err := target.Trust.Sync(t.Context(), forged); grpcstatus.Code(err) != codes.InvalidArgument {
				t.Errorf("Sync(forged revocation) with %s = %v; want InvalidArgument", name, err)
			}

			impostor, err := intruder.ImpersonateServer()
			if err != nil {
				t.Fatal(err)
			}
			checkLockedOut(t, server.DialAs(impostor))
		}
	})
}

func checkLockedOut(t *testing.T, target *attacker.Target) {
	t.Helper()
	for call, err := range target.ProbeAll(t.Context()) {
		t.Errorf("call to %s on %s = %v; want the connection rejected", call, target.Address, err)
	}
}

// connectAll connects the attacker to each node and checks that the node responds to a ping.
func connectAll(t *testing.T, intruder *attacker.Attacker, nodes []*testfarm.Node) (targets []*attacker.Target) {
	t.Helper()
	for _, n := range nodes {
		target := n.DialAs(intruder)
		if err := target.Send(t.Context(), pingCall, &emptypb.Empty{}); err != nil {
			t.Fatalf("Send(%s) to node %s = %v; want nil", pingCall, n.ID(), err)
		}
		targets = append(targets, target)
	}
	return targets
}

// Revoking a node does not require a quorum, and servers that were offline learn of it when they restart (P12).
func TestRevokeWithoutQuorumReachesOfflineNodes(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		server := f.Nodes[0]
		honest := f.Nodes[3]
		compromised := f.Nodes[4]
		intruder := compromised.Steal()
		offline := f.Nodes[1:3]
		targets := connectAll(t, intruder, []*testfarm.Node{server, honest})
		for _, n := range offline {
			n.Stop()
		}

		r, err := server.Admin().RevokeNode(t.Context(), compromised.ID(), false)
		if err != nil || r.ID != compromised.ID() || r.UnrevokedTokenID != f.AgentToken.ID() {
			t.Fatalf("RevokeNode() = %+v, %v; want the revoked node's ID and token ID", r, err)
		}
		for _, target := range targets {
			checkLockedOut(t, target)
		}

		server.Stop() // now only an agent can pass on the revocation
		for _, n := range offline {
			n.Start()
			f.Eventually("the revocation to reach the restarted server", func() bool {
				return slices.Contains(n.MustStatus().Trust.Revoked, r.ID)
			})
			checkLockedOut(t, n.DialAs(intruder))
		}

		server.Start()
		f.Remove(compromised)
		f.Settle()
	})
}

// After an agent is compromised, replacing and revoking the agent token as documented must lock out the attacker (P12).
func TestAgentTokenRotationLocksOutAttacker(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 3})
		server := f.Nodes[0]
		rotated := f.Nodes[1:3]
		forgotten := f.Nodes[3]
		intruder := f.Attacker()
		old := f.AgentToken
		next := f.ServerToken.Secret().NewAgentToken(time.Time{})

		for _, n := range rotated {
			n.ChangeToken(next)
		}
		f.Eventually("the server to see the agents' new token", func() bool {
			list, err := server.Admin().Members(t.Context(), time.Minute)
			count := 0
			for _, m := range list.Members {
				if m.Token == next.ID() && m.Alive() {
					count++
				}
			}
			return err == nil && count == len(rotated)
		})

		targets := connectAll(t, intruder, f.Others(forgotten))
		r, err := server.Admin().RevokeToken(t.Context(), old.ID())
		if err != nil || !slices.Equal(r.Nodes, []string{forgotten.Config.Name}) {
			t.Fatalf("RevokeToken() = %+v, %v; want it to list the host that still uses the old token", r, err)
		}
		for _, n := range rotated {
			f.Eventually("the token revocation to reach the agent", func() bool {
				return len(n.MustStatus().Trust.RevokedTokens) == 1
			})
		}

		for _, target := range targets {
			checkLockedOut(t, target)
		}
		_, err = attacker.Join(t.Context(), f.Outside, server.GossipAddress(), old)
		if err == nil || !strings.Contains(err.Error(), old.ID()+" was removed") {
			t.Errorf("Join(revoked token) = %v; want an error saying that the token was removed", err)
		}

		f.Eventually("the host with the revoked token to leave the ring", func() bool {
			_, members := server.Ring()
			return members == 3
		})
		forgotten.ChangeToken(next)
		f.Settle()
	})
}

// After a server is compromised, replacing all tokens as documented must lock out the attacker (P12).
func TestServerTokenRotationLocksOutAttacker(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server, agent := f.Nodes[0], f.Nodes[1]
		intruder := server.Steal()
		connectAll(t, intruder, f.Nodes)

		f.NewTokens()
		agent.ChangeToken(f.AgentToken)
		server.ChangeToken(f.ServerToken)
		f.Settle()

		for _, n := range f.Nodes {
			checkLockedOut(t, n.DialAs(intruder))
		}
	})
}

// Every node gets a new ID in the new farm, so that copies of its key are useless. The restore must still find all
// replicas, and only the compromised host may remain to be removed (P5, P12).
func TestRecoveryWorksWithNewNodeIDs(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		testfarm.HostedAt(t, f.Nodes[0], "team/app").PushImage("1", 9700, 4000, 4000, 4000)
		time.Sleep(time.Minute)

		oldIDs := map[string]bool{}
		for _, n := range f.Nodes {
			oldIDs[n.ID()] = true
		}
		compromised := f.Nodes[0]
		f.Kill(compromised)
		f.Remove(compromised)
		f.RotateTokens()
		f.Add(nil)
		time.Sleep(10 * time.Second)
		testfarm.RestoreCatalog(t, f, adminapi.Restore{PreRotation: true})
		time.Sleep(time.Minute)

		for _, n := range f.Nodes {
			if oldIDs[n.ID()] {
				t.Errorf("%s kept its ID in the new farm; want a new key", n.Name())
			}
			testfarm.NoError(t, testfarm.PullImage(t.Context(), n, "farm.internal/team/app", "1"))
		}

		admin := f.Servers()[0].Admin()
		list, err := admin.RemoveNode(t.Context(), compromised.ID())
		if err != nil || len(list.Hosts) != len(f.Nodes) {
			t.Errorf("RemoveNode(compromised host) = %+v, %v; want %d hosts", list.Hosts, err, len(f.Nodes))
		}
		s, err := admin.Status(t.Context(), 5*time.Second)
		if err != nil || s.Degraded || s.Hosted.Blobs == 0 || s.Hosted.UnderreplicatedBlobs > 0 {
			t.Errorf("status has warnings %+v, hosted blobs %+v and error %v; want a healthy farm",
				s.Warnings, s.Hosted, err)
		}
	})
}
