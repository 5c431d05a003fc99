package trust

import (
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

// maxChain is the largest number of certificates that a node may show: its own and intermediate ones.
const maxChain = 6

// anyAge is a value for verifier.grace that accepts all expired certificates.
const anyAge = time.Duration(1 << 62)

// A verifier decides whether certificates are those of a member.
type verifier struct {
	farm       string
	state      *checkedState
	commonName bool             // accept certificates that name the node in the common name only
	usage      x509.ExtKeyUsage // what the certificate is used for
	grace      time.Duration    // accept certificates that have expired at most so long ago
}

// node verifies a certificate chain, with the node's own certificate first, as of the time now, and returns the node's ID.
// It fails with a handshake.RefusedError when the certificate is not signed by a CA of the farm, does not name exactly one
// node of the farm, is not yet valid, expired longer than v.grace ago, or belongs to a revoked node. A certificate from
// before a revocation stays invalid after the node is readmitted. node also fails while the State wrongly trusts the node; see
// State.missesDistrust.
func (v verifier) node(chain []*x509.Certificate, now time.Time) (id string, err error) {
	if len(chain) == 0 {
		return "", handshake.Refuse(handshake.NoCertificate, errors.New("no certificate"))
	}
	if len(chain) > maxChain {
		return "", handshake.Refuse(handshake.BadCertificate, fmt.Errorf("%d certificates: want at most %d", len(chain), maxChain))
	}
	own := chain[0]
	if err := v.signature(own, chain[1:], now); err != nil {
		return "", err
	}
	id, err = pki.NodeOf(own, v.farm, v.commonName)
	if errors.Is(err, pki.ErrOtherFarm) {
		return "", handshake.Refuse(handshake.WrongFarm, err)
	}
	if err != nil {
		return "", handshake.Refuse(handshake.BadCertificate, err)
	}
	if _, ok := v.state.Revoked[id]; ok {
		return "", handshake.Refuse(handshake.Revoked, fmt.Errorf("node %.64q is revoked", id))
	}
	if v.state.voids(id, own) {
		return "", handshake.Refuse(handshake.Revoked, fmt.Errorf("certificate of %.64q is older than its revocation", id))
	}
	if v.state.missesDistrust(id, own) {
		return "", handshake.Refuse(handshake.BadCertificate, fmt.Errorf("node %.64q has lost its trust in an epoch that this node lacks", id))
	}
	if now.Before(own.NotBefore) {
		return "", handshake.Refuse(handshake.NotYetValid, fmt.Errorf("certificate of %.64q begins at %s: check the clocks", id, formatTime(own.NotBefore)))
	}
	if now.After(own.NotAfter) && now.Sub(own.NotAfter) > v.grace {
		return "", handshake.Refuse(handshake.Expired, fmt.Errorf("certificate of %.64q expired at %s", id, formatTime(own.NotAfter)))
	}
	return id, nil
}

// signature checks that the certificate own was signed by a CA of the farm, directly or through intermediates, and permits
// v.usage. It fails with a handshake.RefusedError. It ignores the dates of own: node checks them, and can say which one is
// wrong.
func (v verifier) signature(own *x509.Certificate, intermediates []*x509.Certificate, now time.Time) error {
	between := x509.NewCertPool()
	for _, cert := range intermediates {
		between.AddCert(cert)
	}
	at := now
	if at.Before(own.NotBefore) {
		at = own.NotBefore
	} else if at.After(own.NotAfter) {
		at = own.NotAfter
	}
	_, err := own.Verify(x509.VerifyOptions{
		Roots: v.state.pool, Intermediates: between, CurrentTime: at, KeyUsages: []x509.ExtKeyUsage{v.usage},
	})
	if err == nil {
		return nil
	}
	reason := handshake.WrongCA
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok {
		reason = handshake.BadCertificate
		if invalid.Reason == x509.Expired {
			reason = handshake.Expired
		}
	}
	return handshake.Refuse(reason, fmt.Errorf("certificate is not signed by this farm's CA: %w", err))
}

// formatTime formats a time for messages to people.
func formatTime(t time.Time) string { return t.UTC().Format(time.RFC3339) }
