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

func TestAnAgentJoinsByWayOfAnotherAgent(t *testing.T) {
	server, address, secret := newFarm(t)
	seed := newHost(t, endless(secret), address)
	seed.others = []member.Member{{Server: true, GossipAddr: "127.0.0.1:1"}, {Server: true, GossipAddr: address}}
	agent := newHost(t, endless(secret), "127.0.0.1:1", seed.serve())
	must(t, agent.Joined())
	if !bytes.Equal(agent.GossipKey(), server.GossipKey()) {
		t.Error("the agent has another gossip key than the server")
	}
	if l := connect(t, agent, server); l.err != nil ||
		l.seenCaller.ID != agent.ID() || l.seenCaller.Server || !l.seenHost.Server {
		t.Errorf("handshake = %+v; want an agent that calls a server", l)
	}
}

func TestARefusedAgentSaysWhy(t *testing.T) {
	server, address, secret := newFarm(t)
	removed := endless(secret)
	_, err := server.RevokeToken(t.Context(), removed.ID())
	must(t, err)
	for want, tok := range map[string]token.Token{
		"expired at":              secret.NewAgentToken(time.Now().Add(-time.Minute)),
		"was removed":             removed,
		"belongs to another farm": endless(token.NewSecret()),
	} {
		if err := newHost(t, tok, "127.0.0.1:1", address).Joined(); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("Joined() = %v; want %q", err, want)
		}
	}
	if _, err := attacker.Join(t.Context(), hostnet.OS{}, address,
		endless(token.NewSecret())); !strings.Contains(fmt.Sprint(err), "does not belong to this farm") {
		t.Errorf("joining with another farm's token = %v; want a refusal", err)
	}
}

func TestAnAgentKeepsItsCertificateUntilItHasANewOne(t *testing.T) {
	server, address, secret := newFarm(t)
	old := endless(secret)
	agent := newHost(t, old, address)
	agent.writeToken(endless(secret).Text())
	agent.join = []string{"127.0.0.1:1"}
	agent.open()
	if l := connect(t, agent, server); l.err != nil || agent.TokenID() != old.ID() || len(agent.Alarms()) != 1 {
		t.Errorf("handshake = %v, token %s, alarms %q; want the old certificate and an alarm",
			l.err, agent.TokenID(), agent.Alarms())
	}
}

// stolenChain returns what the host shows to newcomers, with its key.
func stolenChain(t *testing.T, agent *host) tls.Certificate {
	raw, err := os.ReadFile(filepath.Join(agent.cfg.Dir, "trust", "identity.json"))
	must(t, err)
	var stolen struct{ Key, Certificate, CA []byte }
	must(t, json.Unmarshal(raw, &stolen))
	key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), stolen.Key)
	must(t, err)
	return tls.Certificate{Certificate: [][]byte{stolen.Certificate, stolen.CA}, PrivateKey: key}
}

// P12: a stolen agent at an address in join must not learn the new token that is to shut it out.
func TestOnlyAServerSeesTheToken(t *testing.T) {
	_, address, secret := newFarm(t)
	asAgent := stolenChain(t, newHost(t, endless(secret), address))
	posing, err := attacker.New(asAgent).ImpersonateServer()
	must(t, err)
	asServer := posing.TLS(trust.ProtocolJoin).Certificates[0]
	asServer.Certificate = [][]byte{asServer.Certificate[0], asAgent.Certificate[1]}
	for name, chain := range map[string]tls.Certificate{"its own certificate": asAgent, "a forged one": asServer} {
		received := make(chan []byte, 1)
		thief := listen(t, func(raw net.Conn) {
			conn := tls.Server(raw, attacker.New(chain).TLS(trust.ProtocolJoin))
			_, _ = protodelim.MarshalTo(conn, &trustpb.JoinReply{Certificate: chain.Certificate[0]})
			all, _ := io.ReadAll(conn)
			_ = raw.Close()
			received <- all
		})
		newcomer := newHost(t, endless(secret), thief)
		if got := <-received; len(got) > 0 || newcomer.Joined() == nil {
			t.Errorf("with %s the thief gets %q, and Joined() = %v; want nothing and an error",
				name, got, newcomer.Joined())
		}
	}
}

func TestADialReachesOnlyTheExpectedMember(t *testing.T) {
	server, address, secret := newFarm(t)
	agent := newHost(t, endless(secret), address)
	agent.others = []member.Member{{ID: "former", PeerAddr: peerAddress}}
	if connect(t, agent, server).err == nil {
		t.Error("another member than the expected one was accepted")
	}
	agent.others = append(agent.others, member.Member{ID: server.ID(), PeerAddr: peerAddress})
	must(t, connect(t, agent, server).err)
}

func TestCertificatesOfRegistriesAndOfNodesDoNotMix(t *testing.T) {
	server, address, secret := newFarm(t)
	must(t, server.SetRegistryNames([]string{"Registry.lan", "10.0.0.1"}))
	registry, err := server.RegistryCertificate(nil)
	must(t, err)
	asClients := x509.VerifyOptions{Roots: x509.NewCertPool()}
	asClients.Roots.AppendCertsFromPEM(server.CAPEM())
	if _, err := newHost(t, endless(secret), address).Certificate().Verify(asClients); err == nil {
		t.Error("a client takes an agent's certificate for a registry's")
	}
	for _, asClients.DNSName = range []string{"registry.lan", "10.0.0.1"} {
		_, err := registry.Leaf.Verify(asClients)
		must(t, err)
	}

	refusal := make(chan error, 1)
	port := listen(t, func(raw net.Conn) {
		_, _, _, err := server.Server(t.Context(), raw)
		_ = raw.Close()
		refusal <- err
	})
	if conn, err := attacker.New(*registry).DialTLS(t.Context(), port, peers.ProtocolGRPC); err == nil {
		defer func() { _ = conn.Close() }()
	}
	if err := <-refusal; !strings.Contains(fmt.Sprint(err), "no node certificate") {
		t.Errorf("handshake with a registry's certificate = %v; want a refusal", err)
	}
}
