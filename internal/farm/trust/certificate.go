package trust

import (
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
)

// Node roles. A node certificate's subject stores the role in OrganizationalUnit, the node ID in CommonName, and an
// agent's token ID in SerialNumber.
const (
	roleServer = "server"
	roleAgent  = "agent"
)

const gossipKeyBytes = 32

// A principal is the node identity in a verified certificate.
type principal struct {
	peerid.Peer
	token string // id of the agent token; "" for a server
}

// credentials holds the certificates and keys that a member uses to communicate with its farm. It is immutable.
type credentials struct {
	cert      tls.Certificate
	token     string // ID of the agent token used to obtain cert
	gossipKey []byte
	caPEM     []byte
	ca        *x509.Certificate
	issuer    *issuer // nil on an agent
}

// withCA returns the certificate chain for the gossip port, or nil if c is nil.
func (c *credentials) withCA() *tls.Certificate {
	if c == nil {
		return nil
	}
	chain := c.cert
	chain.Certificate = [][]byte{c.cert.Leaf.Raw, c.ca.Raw}
	return &chain
}

// stored returns what a node saves of its credentials under the given CA. c may be nil. A server saves no credentials,
// because it derives them from its token.
func (c *credentials) stored(farm string) membership {
	if c == nil || c.issuer != nil {
		return membership{Farm: farm}
	}
	return membership{Farm: farm, CA: c.ca.Raw, Certificate: c.cert.Leaf.Raw, GossipKey: c.gossipKey}
}

func encodePEM(der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

// newCredentials builds a node's credentials from DER certificates. It verifies that the CA has the farm's fingerprint,
// and that the node certificate is signed by the CA and matches key.
func newCredentials(farm string, key *ecdsa.PrivateKey, caDER, certificate, gossipKey []byte) (*credentials, error) {
	chain, err := x509.ParseCertificates(slices.Concat(certificate, caDER))
	if err != nil {
		return nil, err
	}

	own, err := verifyByFingerprint(farm, chain)
	if err != nil {
		return nil, err
	}
	if own.ID != token.NodeID(&key.PublicKey) {
		return nil, errors.New("the certificate does not match this node's key")
	}
	if len(gossipKey) != gossipKeyBytes {
		return nil, fmt.Errorf("the gossip key has an invalid length of %d bytes", len(gossipKey))
	}

	return &credentials{
		cert:      tls.Certificate{Certificate: [][]byte{certificate}, PrivateKey: key, Leaf: chain[0]},
		token:     own.token,
		gossipKey: gossipKey,
		caPEM:     encodePEM(caDER),
		ca:        chain[1],
	}, nil
}

// verifyByFingerprint is like verifyNode, but identifies the CA by its fingerprint. The chain must consist of the node
// certificate followed by the CA certificate.
func verifyByFingerprint(farm string, chain []*x509.Certificate) (principal, error) {
	if len(chain) != 2 || token.Fingerprint(chain[1].PublicKey) != farm {
		return principal{}, handshake.Reject(handshake.WrongCA, errOtherFarm)
	}
	return verifyNode(chain[1], chain)
}

var (
	errOtherFarm     = errors.New("belongs to another farm")
	errNoCertificate = handshake.Reject(handshake.NoCertificate, errors.New("peer presented no certificate"))
)

// verifyNode verifies that chain[0] is a node certificate signed directly by ca, and returns the node's identity. It
// ignores validity dates.
func verifyNode(ca *x509.Certificate, chain []*x509.Certificate) (principal, error) {
	if len(chain) == 0 {
		return principal{}, errNoCertificate
	}

	leaf := chain[0]
	if err := leaf.CheckSignatureFrom(ca); err != nil {
		return principal{}, handshake.Reject(handshake.WrongCA, errOtherFarm)
	}

	id := token.NodeID(leaf.PublicKey)
	roles := leaf.Subject.OrganizationalUnit
	if len(roles) != 1 || id != leaf.Subject.CommonName { // e.g. a CA or registry certificate
		return principal{}, handshake.Reject(handshake.BadCertificate, errors.New("peer has no node certificate"))
	}
	return principal{ID: id, Server: roles[0] == roleServer, token: leaf.Subject.SerialNumber}, nil
}

// An issuer is the farm's CA, with its private key. Every server has one.
type issuer struct {
	secret token.Secret
	key    *ecdsa.PrivateKey
	ca     *x509.Certificate
}

// newIssuer derives the CA from the secret. All servers get the same certificate, byte for byte.
func newIssuer(secret token.Secret) (*issuer, error) {
	key := secret.CAKey()
	template := nonExpiringTemplate(pkix.Name{CommonName: "Pullonce farm " + token.Fingerprint(&key.PublicKey)})
	template.SerialNumber = big.NewInt(1)
	template.IsCA = true
	template.MaxPathLenZero = true
	template.KeyUsage = x509.KeyUsageCertSign

	// A nil random source makes the signature deterministic (RFC 6979).
	der, err := x509.CreateCertificate(nil, template, template, &key.PublicKey, key)
	if err != nil {
		return nil, fmt.Errorf("create the farm's CA: %w", err)
	}
	ca, err := x509.ParseCertificate(der)
	return &issuer{secret: secret, key: key, ca: ca}, err
}

// serverCredentials returns the credentials of the server that has the given key.
func serverCredentials(secret token.Secret, key *ecdsa.PrivateKey) (*credentials, error) {
	i, err := newIssuer(secret)
	if err != nil {
		return nil, err
	}
	certificate, err := i.issueNode(&key.PublicKey, roleServer, "")
	if err != nil {
		return nil, err
	}
	c, err := newCredentials(token.Fingerprint(i.ca.PublicKey), key, i.ca.Raw, certificate, secret.GossipKey())
	if err != nil {
		return nil, err
	}
	c.issuer = i
	return c, nil
}

// nonExpiringTemplate returns the template of a certificate that does not expire (RFC 5280, 4.1.2.5).
func nonExpiringTemplate(subject pkix.Name) *x509.Certificate {
	return &x509.Certificate{
		Subject:               subject,
		NotBefore:             time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC),
		NotAfter:              time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC),
		KeyUsage:              x509.KeyUsageDigitalSignature,
		BasicConstraintsValid: true,
	}
}

// issueNode issues a DER-encoded node certificate for key. The public key is the only field that the requesting node
// controls.
func (i *issuer) issueNode(key any, role, tokenID string) ([]byte, error) {
	template := nonExpiringTemplate(pkix.Name{
		CommonName:         token.NodeID(key),
		OrganizationalUnit: []string{role},
		SerialNumber:       tokenID,
	})

	// Restrict the certificate to client authentication, so that registry clients cannot mistake it for a registry
	// certificate. Nodes do not check the extended key usage, so they still accept the certificate from either end of a
	// connection.
	template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	return x509.CreateCertificate(rand.Reader, template, i.ca, key, i.key)
}
