package trust

import (
	"context"
	"crypto/x509"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// A service answers calls of other members. The transport has already checked their certificates.
type service struct {
	trustpb.UnimplementedTrustServer

	creds      *credentials
	ca         *caStore
	issuer     *issuer
	replica    *replica
	membership Membership
}

// Certify answers a certificate request that a member sends for itself or forwards for another node. The reply contains
// the farm's decision, or a status that says why there is none. The error is always nil.
func (s *service) Certify(ctx context.Context, req *trustpb.Request) (*trustpb.Reply, error) {
	signer := s.ca.get()
	if signer == nil {
		return &trustpb.Reply{Status: trustpb.Status_STATUS_CANNOT_SIGN}, nil
	}
	if checkRequest(req) != nil {
		return &trustpb.Reply{Status: trustpb.Status_STATUS_BUSY}, nil
	}
	caller, _ := peerid.From(ctx)
	reply, err := s.issuer.answer(ctx, signer, req, caller)
	if err != nil {
		s.issuer.logUndecided(ctx, err)
	}
	return reply, nil
}

// GetState sends a member the farm's State. It first reads the catalog, unless this node's State has the requested epoch. In
// mode FromFiles it always tries that.
//
// GetState fails with FailedPrecondition when this node is not trusted or, in mode Auto, lacks the CA. It fails with Unavailable
// when the catalog does not answer.
func (s *service) GetState(ctx context.Context, q *trustpb.GetStateRequest) (*trustpb.GetStateReply, error) {
	if !s.replica.readsRecord() {
		return nil, status.Error(codes.FailedPrecondition, errCannotSign.Error())
	}
	if s.replica.creds.Mode() == FromFiles && q.GetAtLeast() > 0 {
		// A new catalog can have revocations with lower epochs. A State without them would end them on the caller.
		reading, cancel := context.WithTimeout(ctx, callTimeout/2)
		_ = s.replica.refresh(reading, 0) // without a quorum, the caller still needs this node's revocations
		cancel()
	}
	if err := s.replica.refresh(ctx, q.GetAtLeast()); err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	state, err := s.replica.signed()
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return &trustpb.GetStateReply{State: state}, nil
}

// GetSealKey sends a trusted voter the key that decrypts the farm's CA, encrypted for the caller's own key. It fails with
// PermissionDenied when the caller is not trusted, is not a voter of the catalog, or has no certificate of the CA that
// issues certificates now: after a CA was stolen, its certificates must not lead to the next one. It fails with
// FailedPrecondition when this node does not have the key, and with Unavailable until the catalog has confirmed this node's State.
//
// Before it sends the key, it asks all known nodes for a newer State, for Config.CatchUpTimeout at most.
func (s *service) GetSealKey(ctx context.Context, q *trustpb.GetSealKeyRequest) (*trustpb.GetSealKeyReply, error) {
	signer := s.ca.get()
	if signer == nil {
		return nil, status.Error(codes.FailedPrecondition, errCannotSign.Error())
	}
	if !s.replica.synced.Load() {
		return nil, status.Error(codes.Unavailable, errStarting.Error())
	}
	id, ok := peerid.From(ctx)
	isVoter := func() bool { return ok && s.creds.IsTrusted(id) && s.membership.IsVoter(id) }
	if isVoter() {
		// The catalog's confirmation is not enough: a caller that has lost its trust can pose as the leader.
		asking, cancel := context.WithTimeout(context.WithoutCancel(ctx), s.creds.cfg.CatchUpTimeout) // the caller must not shorten it
		s.replica.fetchFromAll(asking)
		cancel()
	}
	if !isVoter() {
		return nil, status.Errorf(codes.PermissionDenied, "node %.64q is no trusted voter", id)
	}
	shown, err := x509.ParseCertificate(q.GetCertificate())
	if err == nil && !s.creds.state.Load().issues(shown) {
		err = errors.New("it is not from the present CA")
	}
	if err == nil {
		err = s.creds.checkOwner(shown, id)
	}
	if err != nil {
		return nil, status.Errorf(codes.PermissionDenied, "certificate of %.64q: %v", id, err)
	}
	sealed, err := pki.SealFor(shown.PublicKey, sealKeyPurpose, signer.key[:])
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	return &trustpb.GetSealKeyReply{Key: sealed}, nil
}

// PutState puts a newer State of the farm into effect on this node. It fails with PermissionDenied when the farm has not
// signed the State, or when it is invalid.
func (s *service) PutState(ctx context.Context, q *trustpb.PutStateRequest) (*trustpb.PutStateReply, error) {
	sender, _ := peerid.From(ctx)
	if err := s.replica.applySigned(ctx, q.GetState(), sender); err != nil {
		return nil, status.Error(codes.PermissionDenied, err.Error())
	}
	return &trustpb.PutStateReply{}, nil
}
