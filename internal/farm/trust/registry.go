package trust

import (
	"bytes"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"time"
)

// Registry certificates have a limited lifetime, because some clients reject certificates that are valid for years.
const (
	registryLifetime = 365 * 24 * time.Hour
	registryRenewal  = 30 * 24 * time.Hour // renew this long before expiry
	registryBackdate = 24 * time.Hour      // for clients whose clock is behind
)

// Agents cannot obtain registry certificates, because a server cannot verify an agent's host names.
var errRegistryOnAgent = errors.New(
	"only servers can set registry.tls.mode to `farm`: set it to `files` on this node")

// registryCertificate is the certificate that a server's registry presents to clients. It is kept only in memory,
// because the server can always sign another.
type registryCertificate struct {
	mu    sync.Mutex
	names []string
	pair  *tls.Certificate
}

// SetRegistryNames issues the registry's certificate for the host names and IP addresses that clients use. On an agent
// it raises an alarm instead of failing, because the node can still serve its own host.
func (t *Trust) SetRegistryNames(names []string) error {
	if t.issuer == nil {
		t.report(registryAlarm, errRegistryOnAgent)
		return nil
	}

	pair, err := t.current().issuer.issueRegistry(names)
	if err != nil {
		return err
	}

	t.registry.mu.Lock()
	defer t.registry.mu.Unlock()
	t.registry.names = names
	t.registry.pair = pair
	return nil
}

// RegistryCertificate implements tls.Config.GetCertificate. It renews the certificate when it is about to expire.
func (t *Trust) RegistryCertificate(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	r := &t.registry
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.pair == nil {
		return nil, errRegistryOnAgent
	}

	issuer := t.current().issuer
	if time.Until(r.pair.Leaf.NotAfter) < registryRenewal || !bytes.Equal(r.pair.Leaf.RawIssuer, issuer.ca.RawSubject) {
		pair, err := issuer.issueRegistry(r.names)
		if err != nil {
			return nil, err
		}
		r.pair = pair
	}
	return r.pair, nil
}

// issueRegistry issues a TLS server certificate for names. The certificate has a new key and no role, so it cannot be
// used to authenticate as a node.
func (i *issuer) issueRegistry(names []string) (*tls.Certificate, error) {
	key, err := newKey()
	if err != nil {
		return nil, err
	}

	template := &x509.Certificate{
		Subject:               pkix.Name{CommonName: "Pullonce registry"},
		NotBefore:             time.Now().Add(-registryBackdate),
		NotAfter:              time.Now().Add(registryLifetime),
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
		BasicConstraintsValid: true,
	}
	for _, name := range names {
		if ip := net.ParseIP(name); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, strings.ToLower(name))
		}
	}

	der, err := x509.CreateCertificate(rand.Reader, template, i.ca, &key.PublicKey, i.key)
	if err != nil {
		return nil, fmt.Errorf("sign the registry's certificate: %w", err)
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("sign the registry's certificate: %w", err)
	}

	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf}, nil
}
