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

// A replay is a connection that has received some bytes.
type replay struct {
	net.Conn
	received *bytes.Reader
}

func (r replay) Read(p []byte) (int, error) { return r.received.Read(p) }

// openInMemory opens a node that has always the same key, and that cannot store anything.
func openInMemory(t testing.TB, emptyDir string, tok token.Token) *Trust {
	t.Helper()
	cfg := Config{Dir: emptyDir, Token: tok.Text(), NewKey: func() (*ecdsa.PrivateKey, error) {
		return ecdsa.ParseRawPrivateKey(elliptic.P256(), bytes.Repeat([]byte{1}, 32))
	}}
	node, err := Open(cfg, Parts{Changed: func() {}}, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	node.cfg.Dir = os.DevNull
	return node
}

// FuzzJoinMessages reads its input as a newcomer's request, and as a server's reply.
func FuzzJoinMessages(f *testing.F) {
	const removedToken = "000000000000"
	var secret token.Secret // the same in all processes of the fuzzer, so that the seeds are valid there
	dir, agentToken := f.TempDir(), secret.NewAgentToken(time.Time{})
	server, newcomer := openInMemory(f, dir, secret.ServerToken()), openInMemory(f, dir, agentToken)
	removal, signErr := server.issuer.sign(entry{token: removedToken})
	_, addErr := server.revocations.add(server.issuer.ca, removal)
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
		if readMessage(replay{received: bytes.NewReader(raw)}, &request, maxJoinRequest) == nil {
			checkIssuedCertificate(t, server, &request)
		}
		var reply trustpb.JoinReply
		if readMessage(replay{received: bytes.NewReader(raw)}, &reply, peers.MaxMessage) != nil {
			return
		}
		agent := openInMemory(t, dir, agentToken)
		if agent.accept(&reply) != nil {
			if agent.credentials.Load() != nil || agent.RevocationsHash() != 0 {
				t.Error("a refused reply has changed the node")
			}
			return
		}
		own, err := x509.ParseCertificate(agent.credentials.Load().cert.Certificate[0])
		if err != nil || own.CheckSignatureFrom(server.issuer.ca) != nil || !agent.key.PublicKey.Equal(own.PublicKey) {
			t.Errorf("the node uses a certificate that its farm has not issued for its key: %v", err)
		}
		if hash := agent.RevocationsHash(); hash != 0 && hash != server.RevocationsHash() {
			t.Errorf("the node has revocations that no server has signed: %v", reply.Revocations)
		}
	})
}

// checkIssuedCertificate checks that only a valid token gets a certificate, and only that of an agent with this token.
func checkIssuedCertificate(t *testing.T, server *Trust, request *trustpb.JoinRequest) {
	t.Helper()
	reply, err := server.certify(request)
	if err != nil {
		return
	}
	if !server.issuer.secret.Accepts(request.TokenId, request.Proof) || token.Expired(request.TokenId) {
		t.Errorf("the invalid token %q gets a certificate", request.TokenId)
	}
	chain, _ := x509.ParseCertificates(reply.Certificate) // verifyNode refuses an empty chain
	if h, err := verifyNode(server.issuer.ca, chain); err != nil || h.Server || h.token != request.TokenId {
		t.Errorf("the certificate is for %+v, %v; want an agent with the token %q", h, err, request.TokenId)
	}
}
