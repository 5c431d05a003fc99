// Package certs secures connections between nodes in tests and benchmarks that need no real farm.
//
// An Authority is a CA that issues certificates with node ids. An Identity does mutual TLS 1.3 handshakes with one of
// them, with the same two methods as trust.Trust. It supports neither revocation nor renewal. Both types may be shared
// by goroutines.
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

// lifetime is how long certificates are valid, before and after their issue: some tests run in another year.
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

// newCA returns a CA with a key and a new certificate.
func newCA(key *ecdsa.PrivateKey) (*Authority, error) {
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "test farm"}, IsCA: true,
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageCertSign, NotBefore: time.Now().Add(-lifetime),
		NotAfter: time.Now().Add(lifetime),
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("make the certificate of a CA: %w", err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, err
	}
	ca := &Authority{cert, key, x509.NewCertPool()}
	ca.roots.AddCert(cert)
	return ca, nil
}

// Certificate issues a certificate with a new key for a node id. It is valid for clients, and for a server at
// 127.0.0.1.
func (ca *Authority) Certificate(id string) (tls.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return tls.Certificate{}, err
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(time.Now().UnixNano()), Subject: pkix.Name{CommonName: id},
		KeyUsage: x509.KeyUsageDigitalSignature, NotBefore: ca.cert.NotBefore, NotAfter: ca.cert.NotAfter,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, ca.cert, key.Public(), ca.key)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("issue a certificate for %s: %w", id, err)
	}
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, nil
}

// Roots returns a pool with the CA's certificate.
func (ca *Authority) Roots() *x509.CertPool { return ca.roots }

// Identity issues a certificate for a node id and returns an Identity that uses it. protocols are the ALPN protocols
// that it speaks as a server.
func (ca *Authority) Identity(id string, protocols ...string) (*Identity, error) {
	cert, err := ca.Certificate(id)
	if err != nil {
		return nil, err
	}
	return &Identity{tls.Config{
		Certificates: []tls.Certificate{cert}, RootCAs: ca.roots, ClientCAs: ca.roots, MinVersion: tls.VersionTLS13,
		ClientAuth: tls.RequireAndVerifyClientCert, NextProtos: protocols,
		SessionTicketsDisabled: true, DynamicRecordSizingDisabled: true,
		InsecureSkipVerify: true, VerifyConnection: ca.verify, //nolint:gosec // certificates have ids and no host names: verify checks them
	}}, nil
}

// verify returns an error unless the CA has issued the certificate of the other side.
func (ca *Authority) verify(s tls.ConnectionState) error {
	_, err := s.PeerCertificates[0].Verify(x509.VerifyOptions{
		Roots: ca.roots, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	})
	return err
}

// An Identity does handshakes with one certificate.
type Identity struct{ config tls.Config }

// Client does the client's side of a handshake for one ALPN protocol. It returns the TLS connection and the id in the
// server's certificate. It fails when the CA has not issued that certificate, and when ctx ends.
func (i *Identity) Client(ctx context.Context, raw net.Conn, _, protocol string) (net.Conn, peerid.Peer, error) {
	cfg := i.config.Clone()
	cfg.NextProtos = []string{protocol}
	c := tls.Client(raw, cfg)
	if err := c.HandshakeContext(ctx); err != nil {
		return nil, peerid.Peer{}, err
	}
	return c, peerOf(c.ConnectionState()), nil
}

// Server does the server's side of a handshake. It returns the TLS connection, the id in the client's certificate and
// the ALPN protocol. It fails as Client does.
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

// peerOf returns the node at the other end of a connection. Nodes whose id begins with "agent" are agents, all others
// are servers.
func peerOf(s tls.ConnectionState) peerid.Peer {
	id := s.PeerCertificates[0].Subject.CommonName
	return peerid.Peer{ID: id, Server: !strings.HasPrefix(id, "agent")}
}

// Config returns a copy of the TLS configuration, for tests of nodes that misbehave.
func (i *Identity) Config() *tls.Config { return i.config.Clone() }

// Key returns the CA's private key, with which FromKey makes the same CA in another process.
func (ca *Authority) Key() ([]byte, error) { return x509.MarshalPKCS8PrivateKey(ca.key) }

// FromKey returns a CA with a key that Key returned. Its certificate is another one, but both accept the certificates
// that either of them issues.
func FromKey(raw []byte) (*Authority, error) {
	parsed, err := x509.ParsePKCS8PrivateKey(raw)
	if err != nil {
		return nil, fmt.Errorf("read the key of a CA: %w", err)
	}
	key, ok := parsed.(*ecdsa.PrivateKey)
	if !ok {
		return nil, fmt.Errorf("read the key of a CA: it is a %T", parsed)
	}
	return newCA(key)
}
