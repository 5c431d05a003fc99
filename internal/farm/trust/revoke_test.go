package trust_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

func TestRevokeClosesConnectionsAndSurvivesRestart(t *testing.T) {
	for name, revoke := range map[string]func(server, rogue *host) (int, error){
		"node":  func(server, rogue *host) (int, error) { return server.RevokeNode(t.Context(), rogue.ID()) },
		"token": func(server, rogue *host) (int, error) { return server.RevokeToken(t.Context(), rogue.TokenID()) },
	} {
		server, address, secret := newFarm(t)
		rogue, honest := newHost(t, newAgentToken(secret), address), newHost(t, newAgentToken(secret), address)
		incoming := connect(t, rogue, honest)
		outgoing := connect(t, honest, rogue)
		kept := connect(t, server, honest)

		_, err := revoke(server, rogue)
		must(t, errors.Join(err, incoming.err, outgoing.err, kept.err, honest.MergeRevocations(server.Revocations())))

		_, inErr := incoming.server.Write([]byte("x"))
		_, outErr := outgoing.client.Write([]byte("x"))
		_, keptErr := kept.server.Write([]byte("x"))
		if inErr == nil || outErr == nil || keptErr != nil {
			t.Errorf("after %s revocation: write errors on the revoked node's connections = %v and %v, "+
				"on an unrelated connection = %v; want only the revoked node's connections to fail",
				name, inErr, outErr, keptErr)
		}

		for what, h := range map[string]*host{
			"restarted agent": honest.open(),
			"new agent":       newHost(t, newAgentToken(secret), address),
		} {
			if connect(t, rogue, h).err == nil || !h.Blocks(member.Member{ID: rogue.ID(), Token: rogue.TokenID()}) {
				t.Errorf("after %s revocation, the %s accepted the revoked node; want it blocked", name, what)
			}
		}
	}
}

func TestRevokedNodeCannotRejoinWithNewToken(t *testing.T) {
	server, address, secret := newFarm(t)
	agent := newHost(t, newAgentToken(secret), address)
	_, err := server.RevokeNode(t.Context(), agent.ID())
	must(t, err)

	agent.writeToken(newAgentToken(secret).Text())
	if alarms := agent.open().Alarms(); !strings.Contains(fmt.Sprint(alarms), "is revoked") {
		t.Errorf("Alarms() = %q; want a revocation alarm", alarms)
	}
}

func TestMergeRevocationsComputesUnion(t *testing.T) {
	serverToken := token.NewSecret().ServerToken()
	a, b := newHost(t, serverToken), newHost(t, serverToken)

	for h, ids := range map[*host][]string{a: {"x", "both"}, b: {"both", "y"}} {
		for _, id := range ids {
			_, err := h.RevokeNode(t.Context(), id)
			must(t, err)
		}
	}
	if a.RevocationsHash() == b.RevocationsHash() {
		t.Error("RevocationsHash() is equal for different revocation sets; want different hashes")
	}

	must(t, errors.Join(a.MergeRevocations(b.Revocations()), b.MergeRevocations(a.Revocations())))
	nodes, _ := b.Revoked()
	if !slices.Equal(nodes, []string{"both", "x", "y"}) || a.RevocationsHash() != b.RevocationsHash() {
		t.Errorf("after merging: Revoked() = %v, hashes = %x and %x; want [both x y] and equal hashes",
			nodes, a.RevocationsHash(), b.RevocationsHash())
	}

	a.writeToken(token.NewSecret().ServerToken().Text())
	must(t, a.open().MergeRevocations(b.Revocations()))
	if nodes, _ := a.open().Revoked(); len(nodes) > 0 {
		t.Errorf("Revoked() after moving to a new farm = %v; want none", nodes)
	}
}

func TestRevokeRequiresServer(t *testing.T) {
	server, address, secret := newFarm(t)
	agent := newHost(t, newAgentToken(secret), address)
	if _, err := agent.RevokeNode(t.Context(), server.ID()); !errors.Is(err, trust.ErrNotServer) {
		t.Errorf("RevokeNode() on an agent = %v; want %v", err, trust.ErrNotServer)
	}

	_, err := server.RevokeNode(t.Context(), "gone")
	var altered trustpb.Revocations
	must(t, errors.Join(err, proto.Unmarshal(server.Revocations(), &altered)))
	altered.Entries[0].Node = agent.ID()
	raw, err := proto.Marshal(&altered)
	must(t, errors.Join(err, server.MergeRevocations(raw)))
	if nodes, _ := server.Revoked(); !slices.Equal(nodes, []string{"gone"}) {
		t.Errorf("revoked nodes after merging an altered revocation = %q; want [gone]", nodes)
	}
	must(t, connect(t, agent, server).err)
}

func FuzzMergeRevocations(f *testing.F) {
	f.Add([]byte("\n\x08\n\x01a\x1a\x03sig"))
	f.Fuzz(func(t *testing.T, raw []byte) {
		h := newHost(t, token.Token{})
		_ = h.MergeRevocations(raw)
		if h.RevocationsHash() != 0 {
			t.Errorf("MergeRevocations(%q) added revocations that the CA did not sign; want none", raw)
		}
	})
}
