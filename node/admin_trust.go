package node

import (
	"context"
	"errors"
	"fmt"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
)

func (o adminBackend) trustStatus() adminapi.NodeTrust {
	t := o.n.trust
	status := adminapi.NodeTrust{Server: o.n.server, CA: t.Farm(), Token: t.TokenID(), CanRotate: true}
	if r, isOpen := t.Rotation(); isOpen {
		status.Rotation = &adminapi.NodeRotation{Opened: r.Opened, HasCertificate: r.HasCertificate}
	}
	status.Revoked, status.RevokedTokens = t.Revoked()
	if err := o.n.trust.Joined(); err != nil {
		status.Waiting = err.Error()
	}
	return status
}

// FarmCA implements adminserver.Trust.
func (o adminBackend) FarmCA() (string, error) {
	pem := o.n.trust.CAPEM()
	if pem == nil {
		return "", adminapi.ErrNoFarm
	}
	return string(pem), nil
}

// Secret implements adminserver.Trust.
func (o adminBackend) Secret() (token.Secret, error) {
	secret, err := o.n.trust.Secret()
	return secret, trustError(err)
}

// RevokeToken implements adminserver.Trust.
func (o adminBackend) RevokeToken(ctx context.Context, id string) (int, error) {
	missed, err := o.n.trust.RevokeToken(ctx, id)
	return missed, trustError(err)
}

// RevokeNode implements adminserver.Trust.
func (o adminBackend) RevokeNode(ctx context.Context, id string) (int, error) {
	missed, err := o.n.trust.RevokeNode(ctx, id)
	return missed, trustError(err)
}

// CABundle implements adminserver.Rotator.
func (o adminBackend) CABundle(secret token.Secret) (string, error) { return trust.CABundle(secret) }

// Unswitched implements adminserver.Rotator.
func (o adminBackend) Unswitched(ctx context.Context, hosts []member.Member) []member.Member {
	return o.n.trust.Unswitched(ctx, hosts)
}

// FinishRotation implements adminserver.Rotator.
func (o adminBackend) FinishRotation(ctx context.Context, switched []member.Member) (int, error) {
	missed, err := o.n.trust.FinishRotation(ctx, switched)
	return missed, trustError(err)
}

func trustError(err error) error {
	if errors.Is(err, trust.ErrNotServer) || errors.Is(err, token.ErrNoRotation) {
		return fmt.Errorf("%w: %w", adminapi.ErrRefused, err)
	}
	return err
}
