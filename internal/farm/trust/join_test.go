package trust

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/x509"
	"errors"
	"log/slog"
	"net"
	"os"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// A replayConn is a connection whose Read method returns predefined data.
type replayConn struct {
	net.Conn
	received *bytes.Reader
}

func (r replayConn) Read(p []byte) (int, error) { return r.received.Read(p) }

// openInMemory opens a node that has a fixed private key and cannot write to disk.
func openInMemory(t testing.TB, emptyDir string, tok token.Token) *Trust {
	t.Helper()
	cfg := Config{Dir: emptyDir, Token: tok.Text(), NewKey: func() (*ecdsa.PrivateKey, error) {
		return ecdsa.ParseRawPrivateKey(elliptic.P256(), bytes.Repeat([]byte{1}, 32))
	}}
	node, err := Open(cfg, Deps{Changed: func() {}}, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	node.cfg.Dir = os.DevNull
	return node
}

// FuzzJoinMessages parses its input both as a join request and as a join reply.
func FuzzJoinMessages(f *testing.F) {
	const revokedToken = "000000000000"
	var secret token.Secret // a fixed secret keeps the seed corpus valid in every fuzzing process
	dir := f.TempDir()
	agentToken := secret.NewAgentToken(time.Time{})
	server, newcomer := openInMemory(f, dir, secret.ServerToken()), openInMemory(f, dir, agentToken)

	revocation, signErr := server.issuer.sign(entry{token: revokedToken})
	_, addErr := server.revocations.add(server.issuer.ca, revocation)
	key, keyErr := x509.MarshalPKIXPublicKey(&newcomer.key.PublicKey)
	request := &trustpb.JoinRequest{TokenId: agentToken.ID(), Proof: agentToken.Proof(), PublicKey: key}
	reply, err := server.certify(request)
	if err := errors.Join(signErr, addErr, keyErr, err); err != nil {
		f.Fatal(err)
	}

	expired := secret.NewAgentToken(time.Unix(1, 0))
	for _, m := range []proto.Message{
		request,
		reply,
		&trustpb.JoinRequest{TokenId: expired.ID(), Proof: expired.Proof(), PublicKey: key},
		&trustpb.JoinReply{Certificate: reply.Ca, Ca: reply.Ca, GossipKey: reply.GossipKey},
		&trustpb.JoinReply{Refusal: "no", Servers: []string{"10.0.0.1:5946"}},
	} {
		var seed bytes.Buffer
		if _, err := protodelim.MarshalTo(&seed, m); err != nil {
			f.Fatal(err)
		}
		f.Add(seed.Bytes())
	}

	f.Fuzz(func(t *testing.T, raw []byte) {
		var request trustpb.JoinRequest
		if readMessage(replayConn{received: bytes.NewReader(raw)}, &request, maxJoinRequest) == nil {
			checkIssuedCertificate(t, server, &request)
		}

		var reply trustpb.JoinReply
		if readMessage(replayConn{received: bytes.NewReader(raw)}, &reply, peers.MaxMessage) != nil {
			return
		}

		agent := openInMemory(t, dir, agentToken)
		if agent.accept(&reply) != nil {
			if agent.credentials.Load() != nil || agent.RevocationsHash() != 0 {
				t.Error("rejected join reply changed the node's credentials or revocations; want no change")
			}
			return
		}

		own, err := x509.ParseCertificate(agent.credentials.Load().cert.Certificate[0])
		if err != nil || own.CheckSignatureFrom(server.issuer.ca) != nil || !agent.key.PublicKey.Equal(own.PublicKey) {
			t.Errorf("node accepted an invalid certificate (parse error: %v); want one issued by the farm for its key",
				err)
		}
		if hash := agent.RevocationsHash(); hash != 0 && hash != server.RevocationsHash() {
			t.Errorf("node accepted revocations %v; want only revocations signed by a server", reply.Revocations)
		}
	})
}

// checkIssuedCertificate checks that the server issues a certificate only for a valid token, and that the certificate
// identifies an agent with that token.
func checkIssuedCertificate(t *testing.T, server *Trust, request *trustpb.JoinRequest) {
	t.Helper()
	reply, err := server.certify(request)
	if err != nil {
		return
	}

	if !server.issuer.secret.Accepts(request.TokenId, request.Proof) || token.Expired(request.TokenId) {
		t.Errorf("server issued a certificate for invalid token %q; want an error", request.TokenId)
	}
	chain, _ := x509.ParseCertificates(reply.Certificate) // verifyNode rejects an empty chain
	if h, err := verifyNode(server.issuer.ca, chain); err != nil || h.Server || h.token != request.TokenId {
		t.Errorf("verifyNode(issued certificate) = %+v, %v; want an agent with token %q", h, err, request.TokenId)
	}
}
