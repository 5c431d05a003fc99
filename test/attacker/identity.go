package attacker

import (
	"bufio"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/protobuf/encoding/protodelim"

	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// Steal returns an Attacker that uses the identity stored in a node's data directory. If tokenFile contains the server
// token, Steal uses it to issue a server certificate for the Attacker.
func Steal(dataDir, tokenFile string) (*Attacker, error) {
	raw, err := os.ReadFile(filepath.Join(dataDir, "trust", "identity.json"))
	if err != nil {
		return nil, err
	}

	var stolen struct{ Key, Certificate []byte }
	if err := json.Unmarshal(raw, &stolen); err != nil {
		return nil, err
	}
	key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), stolen.Key)
	if err != nil {
		return nil, err
	}

	text, _ := os.ReadFile(tokenFile) // agents may not have a token file
	if server, err := token.Parse(string(text)); err == nil && server.IsServer() {
		return signServer(key, server.Secret().CAKey())
	}

	if stolen.Certificate == nil {
		return nil, fmt.Errorf("the node in %s has no certificate", dataDir)
	}
	return New(tls.Certificate{Certificate: [][]byte{stolen.Certificate}, PrivateKey: key}), nil
}

// ImpersonateServer returns an Attacker with a self-signed server certificate. The chain includes the attacker's real
// certificate as if it were an intermediate CA.
func (a *Attacker) ImpersonateServer() (*Attacker, error) {
	key, ok := a.certificate.PrivateKey.(*ecdsa.PrivateKey)
	if !ok {
		return nil, errors.New("the attacker has no ECDSA key")
	}

	impostor, err := signServer(key, key)
	if err != nil {
		return nil, err
	}
	impostor.Network = a.Network
	impostor.certificate.Certificate = append(impostor.certificate.Certificate, a.certificate.Certificate...)
	return impostor, nil
}

func signServer(key, signer *ecdsa.PrivateKey) (*Attacker, error) {
	template := &x509.Certificate{
		Subject:  pkix.Name{CommonName: token.NodeID(&key.PublicKey), OrganizationalUnit: []string{"server"}},
		NotAfter: time.Now().AddDate(1, 0, 0),
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, signer)
	return New(tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}), err
}

// Join generates a key, requests a certificate from the server at the given gossip address, and returns an Attacker
// with that identity. The Attacker does not participate in gossip.
func Join(ctx context.Context, from hostnet.Network, address string, agent token.Token) (*Attacker, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	public, err := x509.MarshalPKIXPublicKey(&key.PublicKey)
	if err != nil {
		return nil, err
	}

	a := &Attacker{Network: from}
	conn, err := a.DialTLS(ctx, address, ProtocolJoin)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()

	request := &trustpb.JoinRequest{TokenId: agent.ID(), Proof: agent.Proof(), PublicKey: public}
	if _, err := protodelim.MarshalTo(conn, request); err != nil {
		return nil, err
	}

	var reply trustpb.JoinReply
	if err := protodelim.UnmarshalFrom(bufio.NewReader(conn), &reply); err != nil {
		return nil, err
	}
	if reply.Certificate == nil {
		return nil, fmt.Errorf("%s rejected the join request: %s", address, reply.Refusal)
	}

	a.certificate = tls.Certificate{Certificate: [][]byte{reply.Certificate}, PrivateKey: key}
	return a, nil
}
