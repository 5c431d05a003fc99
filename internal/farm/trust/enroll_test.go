package trust_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protodelim"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	trustpb "github.com/pullonce/pullonce/proto/trust"
	"github.com/pullonce/pullonce/test/attacker"
)

func TestJoinSucceedsWhenSeedIsAgent(t *testing.T) {
	server, address, secret := newFarm(t)
	seed := newHost(t, newAgentToken(secret), address)
	seed.others = []member.Member{{Server: true, GossipAddr: "127.0.0.1:1"}, {Server: true, GossipAddr: address}}

	agent := newHost(t, newAgentToken(secret), "127.0.0.1:1", seed.serve())
	must(t, agent.Joined())
	if !bytes.Equal(agent.GossipKey(), server.GossipKey()) {
		t.Error("agent and server have different gossip keys; want the same key")
	}

	l := connect(t, agent, server)
	if l.err != nil || l.caller.ID != agent.ID() || l.caller.Server || !l.callee.Server {
		t.Errorf("handshake = %+v; want the agent as caller and a server as callee", l)
	}
}

func TestJoinReportsRejectionReason(t *testing.T) {
	server, address, secret := newFarm(t)
	revoked := newAgentToken(secret)
	_, err := server.RevokeToken(t.Context(), revoked.ID())
	must(t, err)

	for want, tok := range map[string]token.Token{
		"expired at":              secret.NewAgentToken(time.Now().Add(-time.Minute)),
		"was removed":             revoked,
		"belongs to another farm": newAgentToken(token.NewSecret()),
	} {
		if err := newHost(t, tok, "127.0.0.1:1", address).Joined(); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("Joined() = %v; want an error containing %q", err, want)
		}
	}

	_, err = attacker.Join(t.Context(), hostnet.OS{}, address, newAgentToken(token.NewSecret()))
	if !strings.Contains(fmt.Sprint(err), "does not belong to this farm") {
		t.Errorf("Join with another farm's token = %v; want a wrong-farm error", err)
	}
}

func TestJoinFailureKeepsOldCertificate(t *testing.T) {
	server, address, secret := newFarm(t)
	old := newAgentToken(secret)
	agent := newHost(t, old, address)

	agent.writeToken(newAgentToken(secret).Text())
	agent.join = []string{"127.0.0.1:1"}
	agent.open()
	if l := connect(t, agent, server); l.err != nil || agent.TokenID() != old.ID() || len(agent.Alarms()) != 1 {
		t.Errorf("after a failed join: handshake error = %v, token = %s, alarms = %q; want nil, the old token, 1 alarm",
			l.err, agent.TokenID(), agent.Alarms())
	}
}

// stolenChain reads an agent's certificate chain and private key from its data directory, as an attacker would.
func stolenChain(t *testing.T, agent *host) tls.Certificate {
	raw, err := os.ReadFile(filepath.Join(agent.cfg.Dir, "trust", "identity.json"))
	must(t, err)
	var stolen struct{ Key, Certificate, CA []byte }
	must(t, json.Unmarshal(raw, &stolen))
	key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), stolen.Key)
	must(t, err)
	return tls.Certificate{Certificate: [][]byte{stolen.Certificate, stolen.CA}, PrivateKey: key}
}

// A joining node must send its token only to a verified server. Otherwise, a compromised agent that is listed as a
// join address could steal the token (P12).
func TestJoinSendsTokenOnlyToServers(t *testing.T) {
	_, address, secret := newFarm(t)
	asAgent := stolenChain(t, newHost(t, newAgentToken(secret), address))
	impostor, err := attacker.New(asAgent).ImpersonateServer()
	must(t, err)
	asServer := impostor.TLS(trust.ProtocolJoin).Certificates[0]
	asServer.Certificate = [][]byte{asServer.Certificate[0], asAgent.Certificate[1]}

	for name, chain := range map[string]tls.Certificate{"agent certificate": asAgent, "forged certificate": asServer} {
		received := make(chan []byte, 1)
		attackerAddr := listen(t, func(raw net.Conn) {
			conn := tls.Server(raw, attacker.New(chain).TLS(trust.ProtocolJoin))
			_, _ = protodelim.MarshalTo(conn, &trustpb.JoinReply{Certificate: chain.Certificate[0]})
			all, _ := io.ReadAll(conn)
			_ = raw.Close()
			received <- all
		})

		newcomer := newHost(t, newAgentToken(secret), attackerAddr)
		if got := <-received; len(got) > 0 || newcomer.Joined() == nil {
			t.Errorf("%s: attacker received %q, Joined() = %v; want no data and an error",
				name, got, newcomer.Joined())
		}
	}
}

func TestHandshakeRejectsUnexpectedMember(t *testing.T) {
	server, address, secret := newFarm(t)
	agent := newHost(t, newAgentToken(secret), address)

	agent.others = []member.Member{{ID: "former", PeerAddr: peerAddress}}
	if err := connect(t, agent, server).err; !strings.Contains(fmt.Sprint(err), "but expected former") {
		t.Errorf("handshake with an unexpected member = %v; want an error that identifies the expected member", err)
	}

	agent.others = append(agent.others, member.Member{ID: server.ID(), PeerAddr: peerAddress})
	must(t, connect(t, agent, server).err)
}

// A node certificate is not valid for a registry, and a registry certificate is not valid on the peer port.
func TestRegistryAndNodeCertsNotInterchangeable(t *testing.T) {
	server, address, secret := newFarm(t)
	must(t, server.SetRegistryNames([]string{"Registry.lan", "10.0.0.1"}))
	registry, err := server.RegistryCertificate(nil)
	must(t, err)

	opts := x509.VerifyOptions{Roots: x509.NewCertPool()}
	opts.Roots.AppendCertsFromPEM(server.CAPEM())
	if _, err := newHost(t, newAgentToken(secret), address).Certificate().Verify(opts); err == nil {
		t.Error("agent certificate passed verification as a registry certificate; want an error")
	}
	for _, opts.DNSName = range []string{"registry.lan", "10.0.0.1"} {
		_, err := registry.Leaf.Verify(opts)
		must(t, err)
	}

	serverErr := make(chan error, 1)
	port := listen(t, func(raw net.Conn) {
		_, _, _, err := server.Server(t.Context(), raw)
		_ = raw.Close()
		serverErr <- err
	})

	if conn, err := attacker.New(*registry).DialTLS(t.Context(), port, peers.ProtocolGRPC); err == nil {
		defer func() { _ = conn.Close() }()
	}
	if err := <-serverErr; !strings.Contains(fmt.Sprint(err), "no node certificate") {
		t.Errorf("handshake with a registry certificate = %v; want a \"no node certificate\" error", err)
	}
}
