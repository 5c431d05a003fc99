package pki

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math/big"
	"net/url"
	"slices"
	"time"
)

// caYears is the lifetime of a farm's CA in years.
const caYears = 10

// A Fingerprint identifies a CA: the SHA-256 of its certificate in DER form.
type Fingerprint [sha256.Size]byte

// String returns the fingerprint in hex.
func (f Fingerprint) String() string { return hex.EncodeToString(f[:]) }

// FingerprintOf returns the fingerprint of a certificate in DER form.
func FingerprintOf(der []byte) Fingerprint { return sha256.Sum256(der) }

// A CA is a farm's certificate authority with its private key.
type CA struct {
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
}

// Validity sets when an issued certificate begins and ends, counted from the moment of issue.
type Validity struct {
	Lifetime time.Duration // the certificate ends so much later, or with the CA if that is earlier
	Backdate time.Duration // the certificate begins so much earlier, because clocks differ
	// Epoch is the farm's epoch at the moment of issue. EpochOf reads it from the certificate.
	Epoch uint64
	// Ordinary says that the node is not trusted in that epoch. IsOrdinary reads it from a node's certificate.
	Ordinary bool
}

// NewCA creates a CA for the farm of that name, with a new ECDSA P-256 key. Its certificate is valid for ten years. It
// begins a year ago, so that no wrong clock makes it invalid. NewCA fails only when the standard library cannot make the
// key or the certificate.
func NewCA(farm string) (*CA, error) {
	key, err := NewKey()
	if err != nil {
		return nil, fmt.Errorf("make the CA's key: %w", err)
	}
	now := time.Now()
	template := &x509.Certificate{
		Subject:               pkix.Name{CommonName: farmLabel(farm)},
		NotBefore:             now.AddDate(-1, 0, 0),
		NotAfter:              now.AddDate(caYears, 0, 0),
		KeyUsage:              x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
		BasicConstraintsValid: true,
		IsCA:                  true,
		MaxPathLenZero:        true, // no intermediate CAs
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("make the CA's certificate: %w", err)
	}
	return newCA(der, key)
}

// newCA combines a CA's certificate, in DER form, with its private key. It fails when the certificate is invalid or the
// two do not belong together.
func newCA(der []byte, key *ecdsa.PrivateKey) (*CA, error) {
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("read the CA's certificate: %w", err)
	}
	if !key.PublicKey.Equal(cert.PublicKey) {
		return nil, fmt.Errorf("the key does not belong to the CA %s", FingerprintOf(der))
	}
	return &CA{cert: cert, key: key}, nil
}

// farmLabel returns the common name for a farm's CA certificate: "pullonce farm" and the farm's name, cut to the 64
// bytes that X.509 allows.
func farmLabel(farm string) string {
	text := "pullonce farm " + farm
	end := 0
	for i, r := range text {
		if i+len(string(r)) > MaxName {
			break
		}
		end = i + len(string(r))
	}
	return text[:end]
}

// IssueNode issues the certificate that makes the requesting node a member of the farm. The result is in DER form.
func (c *CA) IssueNode(r NodeRequest, farm string, v Validity) ([]byte, error) {
	subject := pkix.Name{CommonName: r.node}
	if v.Ordinary {
		subject.OrganizationalUnit = []string{ordinaryUnit}
	}
	return c.issue(r.key, v, &x509.Certificate{
		Subject:     subject,
		URIs:        []*url.URL{NodeURI(farm, r.node)},
		DNSNames:    []string{noHost},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	})
}

// noHost is the host name in the certificate of every node. No host has it (RFC 6761). Without a host name, clients such as curl
// take the common name for one. A node chooses its ID, so it could then imitate a registry.
const noHost = "node.invalid"

// ordinaryUnit is the organizational unit in the certificate of a node that was not trusted at the moment of issue.
const ordinaryUnit = "pullonce ordinary member"

// IsOrdinary reports whether a node was not trusted in the epoch of its certificate. It returns false for certificates of v0.1.0.
func IsOrdinary(c *x509.Certificate) bool {
	return slices.Contains(c.Subject.OrganizationalUnit, ordinaryUnit)
}

// IssueRegistry issues a certificate for the registry of a node, for the host names and addresses in the request. The result
// is in DER form. It has no URI and no common name, so it never passes for a node's certificate; the organizational unit
// tells people which node has it.
func (c *CA) IssueRegistry(r RegistryRequest, farm, node string, v Validity) ([]byte, error) {
	return c.issue(r.key, v, &x509.Certificate{
		Subject:     pkix.Name{Organization: []string{farmLabel(farm)}, OrganizationalUnit: []string{node}},
		DNSNames:    r.Names.hosts,
		IPAddresses: r.Names.ips(),
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	})
}

// issue signs a certificate for a public key and returns it in DER form. template contains the subject and names. issue sets
// its dates, its key usage, and a serial number that contains v.Epoch. The certificate expires no later than the CA. It
// fails only when the standard library cannot sign.
func (c *CA) issue(key *ecdsa.PublicKey, v Validity, template *x509.Certificate) ([]byte, error) {
	now := time.Now()
	template.NotBefore, template.NotAfter = now.Add(-v.Backdate), now.Add(v.Lifetime)
	if template.NotAfter.After(c.cert.NotAfter) {
		template.NotAfter = c.cert.NotAfter
	}
	template.KeyUsage, template.BasicConstraintsValid = x509.KeyUsageDigitalSignature, true
	template.SerialNumber = serialNumber(v.Epoch)
	der, err := x509.CreateCertificate(rand.Reader, template, c.cert, key, c.key)
	if err != nil {
		return nil, fmt.Errorf("issue a certificate: %w", err)
	}
	return der, nil
}

// serialNumber returns the serial number for a certificate that is issued at an epoch of the farm: the byte 1, the epoch in 8
// bytes, and 8 random bytes. EpochOf reads the epoch from it.
func serialNumber(epoch uint64) *big.Int {
	raw := binary.BigEndian.AppendUint64([]byte{1}, epoch)
	raw = append(raw, make([]byte, 8)...)
	_, _ = rand.Read(raw[9:]) // never fails
	return new(big.Int).SetBytes(raw)
}

// EpochOf returns the farm's epoch at which a certificate was issued, or 0 when no CA of a farm has issued it. It tells
// older certificates from newer ones without a clock.
func EpochOf(c *x509.Certificate) uint64 {
	raw := c.SerialNumber.Bytes()
	if len(raw) != 17 || raw[0] != 1 {
		return 0
	}
	return binary.BigEndian.Uint64(raw[1:])
}

// Certificate returns the CA's own certificate in DER form.
func (c *CA) Certificate() []byte { return c.cert.Raw }

// messageHash returns the hash of a message that a CA signs. The purpose separates messages of different kinds, and all
// of them from certificates, which the same key signs.
func messageHash(purpose string, message []byte) [sha256.Size]byte {
	return sha256.Sum256(append([]byte("pullonce "+purpose+"\x00"), message...))
}

// Sign returns the CA's signature of a message. CAList.Signed checks it with the same purpose.
func (c *CA) Sign(purpose string, message []byte) ([]byte, error) {
	sum := messageHash(purpose, message)
	signature, err := ecdsa.SignASN1(rand.Reader, c.key, sum[:])
	if err != nil {
		return nil, fmt.Errorf("sign a message: %w", err)
	}
	return signature, nil
}

// Signed reports whether one of the CAs has signed a message for that purpose with CA.Sign.
func (l CAList) Signed(purpose string, message, signature []byte) bool {
	sum := messageHash(purpose, message)
	for _, der := range l.CAs {
		cert, err := x509.ParseCertificate(der)
		if err != nil {
			continue
		}
		if key, ok := cert.PublicKey.(*ecdsa.PublicKey); ok && ecdsa.VerifyASN1(key, sum[:], signature) {
			return true
		}
	}
	return false
}

// caPurpose is the purpose with which a CA is encrypted by a SealKey.
const caPurpose = "authority"

// caFile is the plain text of an encrypted CA.
type caFile struct {
	Certificate []byte `json:"certificate"` // DER
	Key         []byte `json:"key"`         // PKCS #8
}

// Seal returns the CA's certificate and private key, encrypted with k. UnsealCA decrypts them.
func (c *CA) Seal(k SealKey) ([]byte, error) {
	key, err := x509.MarshalPKCS8PrivateKey(c.key)
	if err != nil {
		return nil, fmt.Errorf("encode the CA's key: %w", err)
	}
	plain, err := json.Marshal(caFile{Certificate: c.cert.Raw, Key: key})
	if err != nil {
		return nil, fmt.Errorf("encode the CA: %w", err)
	}
	return k.Seal(caPurpose, plain), nil
}

// UnsealCA decrypts the CA, certificate and private key, that Seal has encrypted. It fails with ErrSealed when k is
// another key or the data was changed.
func UnsealCA(k SealKey, sealed []byte) (*CA, error) {
	plain, err := k.Unseal(caPurpose, sealed)
	if err != nil {
		return nil, err
	}
	var file caFile
	if err := json.Unmarshal(plain, &file); err != nil {
		return nil, fmt.Errorf("decode the CA: %w", err)
	}
	key, err := parseKey(file.Key)
	if err != nil {
		return nil, fmt.Errorf("decode the CA's key: %w", err)
	}
	return newCA(file.Certificate, key)
}

// NewKey creates a private key of the kind that all certificates of a farm have: ECDSA P-256.
func NewKey() (*ecdsa.PrivateKey, error) { return ecdsa.GenerateKey(elliptic.P256(), rand.Reader) }

// parseKey parses an ECDSA private key in PKCS #8 form. It fails when der is invalid or contains a key of another type.
func parseKey(der []byte) (*ecdsa.PrivateKey, error) {
	key, err := x509.ParsePKCS8PrivateKey(der)
	if err != nil {
		return nil, err
	}
	ec, ok := key.(*ecdsa.PrivateKey)
	if !ok {
		return nil, fmt.Errorf("is a %T, want ECDSA", key)
	}
	return ec, nil
}
