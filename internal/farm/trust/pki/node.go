package pki

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"errors"
	"fmt"
	"net/url"
	"strings"
	"unicode"
	"unicode/utf8"
)

// MaxName is the longest farm name and node id in bytes: a certificate's common name holds no more.
const MaxName = 64

// MaxNodeRequest is the largest certificate request of a node in bytes. A usual one has about 250.
const MaxNodeRequest = 4096

// A node's certificate has the URI nodeScheme://FARM + nodePath + ID.
const (
	nodeScheme = "pullonce"
	nodePath   = "/node/"
)

// ErrOtherFarm is returned for a certificate that names another farm.
var ErrOtherFarm = errors.New("certificate of another farm")

// CheckName returns an error unless name is a valid farm name or node id: 1 to MaxName bytes of printable UTF-8.
func CheckName(name string) error {
	switch {
	case name == "":
		return errors.New("is empty")
	case len(name) > MaxName:
		return fmt.Errorf("%.20q… is %d bytes long: want at most %d", name, len(name), MaxName)
	case !utf8.ValidString(name):
		return fmt.Errorf("%q is not UTF-8", name)
	}
	for _, r := range name {
		if !unicode.IsPrint(r) {
			return fmt.Errorf("%q is not printable", name)
		}
	}
	return nil
}

// NodeURI returns the URI that names a node of a farm in its certificate.
func NodeURI(farm, node string) *url.URL {
	return &url.URL{Scheme: nodeScheme, Host: farmHost(farm), Path: nodePath + node}
}

// farmHost encodes a farm's name as the host of a URI. Bytes that a host name must not have, and dots that would make an
// empty label, become _ and two hex digits, so two farms never get the same host.
func farmHost(farm string) string {
	var b strings.Builder
	for i := range len(farm) {
		c := farm[i]
		inner := i > 0 && i < len(farm)-1 && farm[i-1] != '.'
		if 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9' || c == '-' || c == '.' && inner {
			b.WriteByte(c)
			continue
		}
		b.WriteByte('_')
		b.WriteString(hex.EncodeToString([]byte{c}))
	}
	return b.String()
}

// NodeOf returns the ID of the node that a certificate belongs to. It does not check the signature or the dates. If
// commonName is true, the subject's common name is the ID when the certificate has no Pullonce URI, as in certificates
// of a company's CA.
//
// NodeOf fails with ErrOtherFarm when the URI names another farm, and with another error when the certificate names no
// node, several nodes, or an invalid ID.
func NodeOf(c *x509.Certificate, farm string, commonName bool) (id string, err error) {
	count := 0
	for _, u := range c.URIs {
		if u.Scheme != nodeScheme {
			continue
		}
		count++
		id = strings.TrimPrefix(u.Path, nodePath)
		if u.String() != NodeURI(farm, id).String() {
			return "", fmt.Errorf("%w: %.200q, want farm %q", ErrOtherFarm, u, farm)
		}
	}
	switch {
	case count > 1:
		return "", errors.New("certificate of several nodes")
	case count == 0 && !commonName:
		return "", errors.New("certificate of no node")
	case count == 0:
		id = c.Subject.CommonName
	}
	if err := CheckName(id); err != nil {
		return "", fmt.Errorf("node id in the certificate: %w", err)
	}
	return id, nil
}

// A NodeRequest asks for a node's certificate. Only ParseNodeRequest makes one, so the requester has proved that it has the
// private key.
type NodeRequest struct {
	node string
	key  *ecdsa.PublicKey
	hash [sha256.Size]byte
}

// NewNodeRequest returns a certificate request (PKCS #10, DER) for a node's id and key.
func NewNodeRequest(node string, key *ecdsa.PrivateKey) ([]byte, error) {
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{Subject: pkix.Name{CommonName: node}}, key)
	if err != nil {
		return nil, fmt.Errorf("make a certificate request for %s: %w", node, err)
	}
	return der, nil
}

// ParseNodeRequest parses a node's certificate request, in DER form, and checks its signature. It fails when the
// request is too long or invalid, has a key other than ECDSA P-256 or an invalid node ID, or asks for anything beside
// the ID, such as host names.
func ParseNodeRequest(der []byte) (NodeRequest, error) {
	r, key, err := parseRequest(der, MaxNodeRequest)
	if err != nil {
		return NodeRequest{}, err
	}
	if err := CheckName(r.Subject.CommonName); err != nil {
		return NodeRequest{}, fmt.Errorf("certificate request: node id: %w", err)
	}
	if len(r.Subject.Names) != 1 || len(r.Extensions) != 0 {
		return NodeRequest{}, errors.New("certificate request: asks for more than a node id")
	}
	return NodeRequest{node: r.Subject.CommonName, key: key, hash: sha256.Sum256(r.RawSubjectPublicKeyInfo)}, nil
}

// parseRequest parses a certificate request in DER form and checks its signature. It returns the request and its public
// key. It fails when the request has more than maxBytes or is invalid, when the key is not ECDSA P-256, and when the
// signature is wrong.
func parseRequest(der []byte, maxBytes int) (*x509.CertificateRequest, *ecdsa.PublicKey, error) {
	if len(der) > maxBytes {
		return nil, nil, fmt.Errorf("certificate request of %d bytes: want at most %d", len(der), maxBytes)
	}
	r, err := x509.ParseCertificateRequest(der)
	if err != nil {
		return nil, nil, fmt.Errorf("read a certificate request: %w", err)
	}
	key, ok := r.PublicKey.(*ecdsa.PublicKey)
	if !ok || key.Curve != elliptic.P256() {
		return nil, nil, errors.New("certificate request: the key is not ECDSA P-256")
	}
	if err := r.CheckSignature(); err != nil {
		return nil, nil, fmt.Errorf("certificate request: signature: %w", err)
	}
	return r, key, nil
}

// Node returns the id of the requesting node.
func (r NodeRequest) Node() string { return r.node }

// PublicKey returns the public key of the requesting node, for SealFor.
func (r NodeRequest) PublicKey() *ecdsa.PublicKey { return r.key }

// KeyHash returns the hash of the requester's public key. KeyHash of the certificate that is issued for it is the same.
func (r NodeRequest) KeyHash() [sha256.Size]byte { return r.hash }

// KeyHash returns the SHA-256 of a certificate's public key in DER form.
func KeyHash(c *x509.Certificate) [sha256.Size]byte { return sha256.Sum256(c.RawSubjectPublicKeyInfo) }
