package node

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	"github.com/pullonce/pullonce/internal/oci"
)

// trustStatus returns the trust mode, the epoch, the revoked and the trusted nodes, the fingerprint of the CA, and the end
// of this node's certificate. In a farm without trust it returns only the mode.
func (o adminBackend) trustStatus() adminapi.NodeTrust {
	t := o.n.trust
	if t == nil {
		return adminapi.NodeTrust{Mode: adminapi.TrustNone}
	}
	s := t.State()
	status := adminapi.NodeTrust{Mode: string(t.Mode()), Epoch: s.Epoch, Revoked: slices.Sorted(maps.Keys(s.Revoked))}
	status.Trusted = slices.Sorted(slices.Values(t.Trusted()))
	if since := t.changedAt.Load(); since > 0 {
		status.EpochSince = time.Unix(0, since)
	}
	if len(s.CAs) > 0 {
		sum := sha256.Sum256(s.CAs[0])
		status.CA = hex.EncodeToString(sum[:])
	}
	if c := t.Certificate(); c != nil {
		status.CertificateEnd = c.NotAfter
	}
	return status
}

// withCertificates returns the trust state of a farm whose members have certificates. It fails with
// adminapi.ErrTrustMode in other farms.
func (o adminBackend) withCertificates() (*trust.Trust, error) {
	if o.n.trust == nil {
		return nil, fmt.Errorf("%w: trust.mode is none", adminapi.ErrTrustMode)
	}
	return o.n.trust.Trust, nil
}

// withTokens returns the trust state of a farm that creates its certificates and keys itself. It fails with
// adminapi.ErrTrustMode in other farms.
func (o adminBackend) withTokens() (*trust.Trust, error) {
	t, err := o.withCertificates()
	if err == nil && t.Mode() != trust.Auto {
		return nil, fmt.Errorf("%w: the operator supplies certificates and keys as files", adminapi.ErrTrustMode)
	}
	return t, err
}

// FarmCA returns the certificates of the farm's CA as PEM. It fails when the farm has no certificates, and with
// adminapi.ErrNoFarm when this node has not joined or founded a farm yet.
func (o adminBackend) FarmCA() (string, error) {
	t, err := o.withCertificates()
	if err != nil {
		return "", err
	}
	pem := t.CAPEM()
	if len(pem) == 0 {
		return "", adminapi.ErrNoFarm
	}
	return string(pem), nil
}

// RotateGossipKey replaces the key that encrypts gossip on all members. It fails when the operator supplies the keys.
func (o adminBackend) RotateGossipKey(ctx context.Context) error {
	t, err := o.withTokens()
	if err != nil {
		return err
	}
	return trustError(t.RotateGossipKey(ctx))
}

// CreateToken creates a join token that expires after ttl and that the given number of nodes can use. If trusted is true,
// these nodes become trusted. It fails when trust.mode is not auto, when a limit on tokens is exceeded, while the CA is
// being replaced, when this node is not trusted, or without a quorum.
func (o adminBackend) CreateToken(ctx context.Context, ttl time.Duration, uses int, trusted bool) (adminapi.NewToken, error) {
	t, err := o.withTokens()
	if err != nil {
		return adminapi.NewToken{}, err
	}
	token, info, err := t.CreateToken(ctx, ttl, uses, trusted)
	if err != nil {
		return adminapi.NewToken{}, trustError(err)
	}
	return adminapi.NewToken{Token: token.Text(), TokenInfo: tokenInfo(info)}, nil
}

// Tokens returns all valid join tokens, without their secrets. It fails when trust.mode is not auto, when this node is not
// trusted, or without a quorum.
func (o adminBackend) Tokens(ctx context.Context) ([]adminapi.TokenInfo, error) {
	t, err := o.withTokens()
	if err != nil {
		return nil, err
	}
	tokens, err := t.Tokens(ctx)
	if err != nil {
		return nil, trustError(err)
	}
	var out []adminapi.TokenInfo
	for _, info := range tokens {
		out = append(out, tokenInfo(info))
	}
	return out, nil
}

func tokenInfo(i trust.TokenInfo) adminapi.TokenInfo {
	return adminapi.TokenInfo{ID: i.ID, Created: i.Created, Expires: i.Expires, Uses: i.Uses, Used: i.Used, Trusted: i.Trusted}
}

// RevokeToken makes a join token invalid. It fails with adminapi.ErrUnknownID when there is no such token.
func (o adminBackend) RevokeToken(ctx context.Context, id string) error {
	t, err := o.withTokens()
	if err != nil {
		return err
	}
	return trustError(t.DeleteToken(ctx, id))
}

// RevokeNode excludes a node from the farm: all members refuse its certificate. It reports the join tokens that it has
// deleted, the nodes that joined with the node's tokens, and how many members it could not reach. It fails for this node
// itself, when trust.mode is none, when this node is not trusted, and without a quorum. It first calls awaitSpareVoter, but
// also revokes a voter that the quorum needs.
func (o adminBackend) RevokeNode(ctx context.Context, id string) (adminapi.NodeRevocation, error) {
	t, err := o.withCertificates()
	if err != nil {
		return adminapi.NodeRevocation{}, err
	}
	spare := o.n.awaitSpareVoter(ctx, id) // no refusal: a stolen voter must not be able to prevent its revocation
	report, err := t.Revoke(ctx, id)
	if err != nil && !spare && t.IsRevoked(id) {
		err = fmt.Errorf("%w: node %s is revoked, and too few voters are left: start the other voters or run p2pctl catalog bootstrap, "+
			"then repeat this command", catalog.ErrNoQuorum, id)
	}
	r := adminapi.NodeRevocation{WasTrusted: report.WasTrusted, WasVoter: report.WasVoter, Unlisted: report.Unlisted, Missed: report.Missed}
	for _, token := range report.Tokens {
		r.Tokens = append(r.Tokens, token.ID)
	}
	for _, n := range report.Invited {
		r.Invited = append(r.Invited, adminapi.InvitedNode{ID: n.ID, Joined: n.Joined})
	}
	return r, trustError(err)
}

// NewCA makes a CA that is to replace the present one, and returns the lists that the farm's root key has to sign. It
// fails when this node is no trusted voter, and without a quorum.
func (o adminBackend) NewCA(ctx context.Context) ([]pki.CAList, error) {
	t, err := o.withTokens()
	if err != nil {
		return nil, err
	}
	lists, err := t.NewCA(ctx)
	return lists, trustError(err)
}

// ReplaceCA replaces the farm's CA by the one that NewCA has made. It fails when a signature in lists is wrong, when this
// node is no trusted voter, and without a quorum.
func (o adminBackend) ReplaceCA(ctx context.Context, lists []pki.CAList) error {
	t, err := o.withTokens()
	if err != nil {
		return err
	}
	return trustError(t.ReplaceCA(ctx, lists))
}

// ReadmitNode lets a revoked node join the farm again, with a new token.
func (o adminBackend) ReadmitNode(ctx context.Context, id string) error {
	t, err := o.withCertificates()
	if err != nil {
		return err
	}
	return trustError(t.Readmit(ctx, id))
}

// SetTrusted gives a node the right to vote, or takes it away. It fails with adminapi.ErrUnknownID when the node has never
// joined, when this node is not trusted, and without a quorum. It fails with adminapi.ErrRefused when the quorum
// needs a node that is to lose the right; see awaitSpareVoter.
func (o adminBackend) SetTrusted(ctx context.Context, id string, trusted bool) error {
	t, err := o.withTokens()
	if err != nil {
		return err
	}
	if !trusted && !o.n.awaitSpareVoter(ctx, id) {
		return fmt.Errorf("%w: the catalog would lose its quorum without node %s: start all voters, trust another node, "+
			"or first run p2pctl node drain for this one", adminapi.ErrRefused, id)
	}
	return trustError(t.SetTrusted(ctx, id, trusted))
}

// trustError converts an error of package trust to the matching error of the admin API. That is adminapi.ErrRefused when no
// other one fits, so that the operator can read the reason. Errors of a context stay as they are.
func trustError(err error) error {
	switch {
	case err == nil, errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
		return err
	case errors.Is(err, trust.ErrNoToken), errors.Is(err, trust.ErrUnknownNode):
		return fmt.Errorf("%w: %w", adminapi.ErrUnknownID, err)
	case errors.Is(err, trust.ErrNotTrusted):
		return fmt.Errorf("%w: %w", adminapi.ErrNotTrusted, err)
	case errors.Is(err, catalog.ErrNoQuorum), errors.Is(err, oci.ErrDenied):
		return adminError(err)
	}
	return fmt.Errorf("%w: %w", adminapi.ErrRefused, err)
}
