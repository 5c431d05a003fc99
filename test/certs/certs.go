// Package certs provides TLS identities for tests and benchmarks that connect nodes without starting a farm.
//
// Start with New, which creates an Authority that issues certificates for node IDs. An Identity uses such a certificate
// for mutual TLS 1.3, with the same handshake methods as trust.Trust. Revocation and renewal are not supported.
// Authority and Identity are safe for concurrent use.
package certs

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"math/big"
	"net"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/farm/peerid"
)

// lifetime is how far a certificate's validity extends into the past and the future. It is long because some tests set
// the clock to a different year.
const lifetime = 100 * 365 * 24 * time.Hour

// An Authority is a CA that issues certificates for nodes.
type Authority struct {
	cert  *x509.Certificate
	key   *ecdsa.PrivateKey
	roots *x509.CertPool
}

// New returns a CA with a new key.
func New() (*Authority, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	return newCA(key)
}

func newCA(key *ecdsa.PrivateKey) (*Authority, error) {
	template := &x509.Certificate{
		SerialNumber:          big.NewInt(1),
		Subject:               pkix.Name{CommonName: "test farm"},
		IsCA:                  true,
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageCertSign,
		NotBefore:             time.Now().Add(-lifetime),
		NotAfter:              time.Now().Add(lifetime),
	}

	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("create CA certificate: %w", err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, err
	}

	ca := &Authority{cert, key, x509.NewCertPool()}
	ca.roots.AddCert(cert)
	return ca, nil
}

// Certificate generates a key and issues a certificate for the given node ID. The certificate is valid for client
// authentication and for a server at 127.0.0.1.
func (ca *Authority) Certificate(id string) (tls.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return tls.Certificate{}, err
	}

	template := &x509.Certificate{
		SerialNumber: big.NewInt(time.Now().UnixNano()),
		Subject:      pkix.Name{CommonName: id},
		KeyUsage:     x509.KeyUsageDigitalSignature,
		NotBefore:    ca.cert.NotBefore,
		NotAfter:     ca.cert.NotAfter,
		ExtKeyUsage:  []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		IPAddresses:  []net.IP{net.IPv4(127, 0, 0, 1)},
	}

	der, err := x509.CreateCertificate(rand.Reader, template, ca.cert, key.Public(), ca.key)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("issue a certificate for %s: %w", id, err)
	}
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, nil
}

// Roots returns a pool with the CA's certificate.
func (ca *Authority) Roots() *x509.CertPool { return ca.roots }

// Identity issues a certificate for the given node ID and returns an Identity that uses it. As a server, the Identity
// accepts the given ALPN protocols.
func (ca *Authority) Identity(id string, protocols ...string) (*Identity, error) {
	cert, err := ca.Certificate(id)
	if err != nil {
		return nil, err
	}

	return &Identity{tls.Config{
		Certificates:                []tls.Certificate{cert},
		RootCAs:                     ca.roots,
		ClientCAs:                   ca.roots,
		MinVersion:                  tls.VersionTLS13,
		ClientAuth:                  tls.RequireAndVerifyClientCert,
		NextProtos:                  protocols,
		SessionTicketsDisabled:      true,
		DynamicRecordSizingDisabled: true,
		InsecureSkipVerify:          true,
		VerifyConnection:            ca.verify, //nolint:gosec // verify checks the chain; nodes have no host names
	}}, nil
}

// verify checks that ca issued the peer's certificate.
func (ca *Authority) verify(s tls.ConnectionState) error {
	_, err := s.PeerCertificates[0].Verify(x509.VerifyOptions{
		Roots:     ca.roots,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	})
	return err
}

// An Identity performs TLS handshakes with a single certificate.
type Identity struct{ config tls.Config }

// Client performs a client handshake for the given ALPN protocol and returns the connection and the server's identity.
// It fails if the CA did not issue the server's certificate or if ctx is done.
func (i *Identity) Client(ctx context.Context, raw net.Conn, _, protocol string) (net.Conn, peerid.Peer, error) {
	cfg := i.config.Clone()
	cfg.NextProtos = []string{protocol}
	c := tls.Client(raw, cfg)
	if err := c.HandshakeContext(ctx); err != nil {
		return nil, peerid.Peer{}, err
	}
	return c, peerOf(c.ConnectionState()), nil
}

// Server performs a server handshake and returns the connection, the client's identity and the negotiated ALPN
// protocol. It fails under the same conditions as Client.
func (i *Identity) Server(
	ctx context.Context, raw net.Conn,
) (c net.Conn, peer peerid.Peer, protocol string, err error) {
	conn := tls.Server(raw, i.config.Clone())
	if err := conn.HandshakeContext(ctx); err != nil {
		return nil, peerid.Peer{}, "", err
	}

	state := conn.ConnectionState()
	return conn, peerOf(state), state.NegotiatedProtocol, nil
}

// peerOf returns the identity of the remote node. A node is treated as a server unless its ID begins with "agent".
func peerOf(s tls.ConnectionState) peerid.Peer {
	id := s.PeerCertificates[0].Subject.CommonName
	return peerid.Peer{ID: id, Server: !strings.HasPrefix(id, "agent")}
}

// Config returns a copy of the TLS configuration. Tests use it to simulate misbehaving nodes.
func (i *Identity) Config() *tls.Config { return i.config.Clone() }

// Key returns the CA's private key. Pass it to FromKey to recreate the CA in another process.
func (ca *Authority) Key() ([]byte, error) { return x509.MarshalPKCS8PrivateKey(ca.key) }

// FromKey recreates a CA from the output of Key. The new CA and the original accept each other's node certificates.
func FromKey(raw []byte) (*Authority, error) {
	parsed, err := x509.ParsePKCS8PrivateKey(raw)
	if err != nil {
		return nil, fmt.Errorf("parse CA key: %w", err)
	}

	key, ok := parsed.(*ecdsa.PrivateKey)
	if !ok {
		return nil, fmt.Errorf("parse CA key: unexpected key type %T", parsed)
	}
	return newCA(key)
}
