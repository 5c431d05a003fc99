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

func TestARevocationClosesConnectionsAndLasts(t *testing.T) {
	for name, revoke := range map[string]func(server, thief *host) (int, error){
		"node":  func(server, thief *host) (int, error) { return server.RevokeNode(t.Context(), thief.ID()) },
		"token": func(server, thief *host) (int, error) { return server.RevokeToken(t.Context(), thief.TokenID()) },
	} {
		server, address, secret := newFarm(t)
		thief, honest := newHost(t, endless(secret), address), newHost(t, endless(secret), address)
		incoming := connect(t, thief, honest)
		outgoing := connect(t, honest, thief)
		kept := connect(t, server, honest)
		_, err := revoke(server, thief)
		must(t, errors.Join(err, incoming.err, outgoing.err, kept.err, honest.MergeRevocations(server.Revocations())))

		_, inErr := incoming.server.Write([]byte("x"))
		_, outErr := outgoing.client.Write([]byte("x"))
		_, keptErr := kept.server.Write([]byte("x"))
		if inErr == nil || outErr == nil || keptErr != nil {
			t.Errorf("%s: writes = %v, %v, %v; want that only the thief's connections are closed",
				name, inErr, outErr, keptErr)
		}
		for what, h := range map[string]*host{
			"a restarted agent": honest.open(),
			"a new agent":       newHost(t, endless(secret), address),
		} {
			if connect(t, thief, h).err == nil || !h.Blocks(member.Member{ID: thief.ID(), Token: thief.TokenID()}) {
				t.Errorf("%s: %s accepts the thief", name, what)
			}
		}
	}
}

func TestARevokedIDGetsNoNewCertificate(t *testing.T) {
	server, address, secret := newFarm(t)
	agent := newHost(t, endless(secret), address)
	_, err := server.RevokeNode(t.Context(), agent.ID())
	must(t, err)
	agent.writeToken(endless(secret).Text())
	if alarms := agent.open().Alarms(); !strings.Contains(fmt.Sprint(alarms), "is revoked") {
		t.Errorf("alarms = %q; want one about the revocation", alarms)
	}
}

func TestRevocationsMergeByUnion(t *testing.T) {
	serverToken := token.NewSecret().ServerToken()
	a, b := newHost(t, serverToken), newHost(t, serverToken)
	for h, ids := range map[*host][]string{a: {"x", "both"}, b: {"both", "y"}} {
		for _, id := range ids {
			_, err := h.RevokeNode(t.Context(), id)
			must(t, err)
		}
	}
	if a.RevocationsHash() == b.RevocationsHash() {
		t.Error("different sets have the same hash")
	}
	must(t, errors.Join(a.MergeRevocations(b.Revocations()), b.MergeRevocations(a.Revocations())))
	if nodes, _ := b.Revoked(); !slices.Equal(nodes, []string{"both", "x", "y"}) ||
		a.RevocationsHash() != b.RevocationsHash() {
		t.Errorf("revoked: %v, hashes %x and %x; want the union on both",
			nodes, a.RevocationsHash(), b.RevocationsHash())
	}
	a.writeToken(token.NewSecret().ServerToken().Text())
	must(t, a.open().MergeRevocations(b.Revocations()))
	if nodes, _ := a.open().Revoked(); len(nodes) > 0 {
		t.Errorf("revoked in a new farm: %v; want none", nodes)
	}
}

func TestOnlyServersRevoke(t *testing.T) {
	server, address, secret := newFarm(t)
	agent := newHost(t, endless(secret), address)
	if _, err := agent.RevokeNode(t.Context(), server.ID()); !errors.Is(err, trust.ErrNotServer) {
		t.Errorf("RevokeNode() on an agent = %v; want %v", err, trust.ErrNotServer)
	}
	_, err := server.RevokeNode(t.Context(), "gone")
	var altered trustpb.Revocations
	must(t, errors.Join(err, proto.Unmarshal(server.Revocations(), &altered)))
	altered.Entries[0].Node = agent.ID()
	raw, err := proto.Marshal(&altered)
	must(t, errors.Join(err, server.MergeRevocations(raw)))
	must(t, connect(t, agent, server).err)
}

func FuzzMergeRevocations(f *testing.F) {
	f.Add([]byte("\n\x08\n\x01a\x1a\x03sig"))
	f.Fuzz(func(t *testing.T, raw []byte) {
		h := newHost(t, token.Token{})
		_ = h.MergeRevocations(raw)
		if h.RevocationsHash() != 0 {
			t.Errorf("MergeRevocations(%q) has added what the CA did not sign", raw)
		}
	})
}
