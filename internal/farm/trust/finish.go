package trust

import (
	"context"
	"crypto/x509"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/sleep"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// A node that waits for its rotation to finish asks a server at intervals that grow between these limits.
const minRotationPoll, maxRotationPoll = time.Second, time.Minute

// FinishRotation makes all nodes stop trusting the previous CA and gossip key, which locks out the hosts that
// Unswitched returns. It needs no quorum. It notifies the switched hosts, whatever gossip reports about them, and
// returns how many were unreachable. It may return ErrNotServer, token.ErrNoRotation or token.ErrFinishNotSaved.
func (t *Trust) FinishRotation(ctx context.Context, switched []member.Member) (missed int, err error) {
	if t.issuer == nil {
		return 0, ErrNotServer
	}
	if !t.awaitsFinish() {
		return 0, token.ErrNoRotation
	}

	signed, err := t.issuer.sign(finishingEntry(t.identity.Farm))
	if err != nil {
		return 0, err
	}
	if err := t.merge(signed); err != nil {
		return 0, err
	}

	missed = t.syncAll(ctx, slices.DeleteFunc(slices.Clone(switched), t.isExempt))
	if err := t.alarms.get(diskAlarm); err != nil {
		return missed, fmt.Errorf("%w: %w", token.ErrFinishNotSaved, err)
	}
	return missed, nil
}

// Unswitched returns the hosts that do not present a certificate from this node's CA, apart from this node and revoked
// agents. It connects to each host, because gossip can be forged with the previous key.
func (t *Trust) Unswitched(ctx context.Context, hosts []member.Member) []member.Member {
	isReady := make([]bool, len(hosts))
	var checks errgroup.Group
	checks.SetLimit(parallelSyncs)
	for i, m := range hosts {
		checks.Go(func() error {
			isReady[i] = t.isExempt(m) || t.hasSwitched(ctx, m)
			return nil
		})
	}
	_ = checks.Wait()

	var unswitched []member.Member
	for i, m := range hosts {
		if !isReady[i] {
			unswitched = append(unswitched, m)
		}
	}
	return unswitched
}

// isExempt reports whether a rotation finishes without contacting m.
func (t *Trust) isExempt(m member.Member) bool { return m.ID == t.identity.ID || t.Blocks(m) }

func (t *Trust) hasSwitched(ctx context.Context, m member.Member) bool {
	if m.GossipAddr == "" { // only the catalog remembers this host
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, syncTimeout)
	defer cancel()

	raw, err := t.dial(ctx, m.GossipAddr)
	if err != nil {
		return false
	}
	defer func() { _ = raw.Close() }()

	_, other, err := t.secureJoin(ctx, raw)
	return err == nil && other.ID == m.ID && !other.unswitched
}

// followRotation asks the new CA's servers about the rotation until it has finished, because a node that was offline
// cannot learn this through gossip. The node asks even if it has other members, which may have only the previous
// tokens.
func (t *Trust) followRotation(ctx context.Context) {
	for delay := minRotationPoll; t.awaitsFinish(); delay = min(2*delay, maxRotationPoll) {
		if err := t.queryRotation(ctx); err != nil {
			t.log.LogAttrs(ctx, slog.LevelDebug, "cannot query the token rotation", slog.Any("error", err))
		}
		if sleep.For(ctx, delay) != nil {
			return
		}
	}
}

// queryRotation adopts one server's state of the rotation. A node that started with an empty data directory trusts the
// previous CA only after a server of the new CA has reported that the rotation is open.
func (t *Trust) queryRotation(ctx context.Context) error {
	if t.credentials.Load() == nil { // the agent learns the state when it enrolls
		return nil
	}

	reply, err := t.requestFromAny(ctx, &trustpb.JoinRequest{RotationQuery: true})
	if err != nil {
		return err
	}
	if !reply.RotationOpen || t.rotation.previous.Load() != nil {
		return t.merge(reply.Revocations)
	}
	if t.issuer == nil {
		return t.enroll(ctx)
	}

	previous, err := t.previousServerCredentials()
	if err != nil {
		return err
	}
	return t.update(nil, previous, reply.Revocations)
}

// finishingEntryFor returns the finishing entry for a rejected request, or nil unless the rotation has finished and the
// request has a token of the new CA. Without a certificate, an agent has no other way to get the entry.
func (t *Trust) finishingEntryFor(request *trustpb.JoinRequest) *trustpb.Revocations {
	if !t.rotation.finished.Load() || !t.issuer.secret.Accepts(request.TokenId, request.Proof) {
		return nil
	}
	signed, _ := t.issuer.sign(finishingEntry(t.identity.Farm)) // the agent asks again if this fails
	return signed
}

// finishWithoutCertificate finishes the rotation on an agent that the new CA has rejected, which leaves the agent with
// no credentials. A running node cannot give up its last credentials, so it stores the result and then restarts.
func (t *Trust) finishWithoutCertificate() error {
	t.saving.Lock()
	defer t.saving.Unlock()

	t.rotation.mu.Lock()
	identity := t.currentIdentity()
	t.rotation.mu.Unlock()
	if identity.Certificate != nil || identity.Previous.Farm == "" {
		return nil
	}

	if err := identity.withPreviousRetired().write(t.cfg); err != nil {
		return err
	}
	t.rotation.lockedOut.Store(true)
	return nil
}

// rotationState answers a rotation query from the node that presented chain.
func (t *Trust) rotationState(chain []*x509.Certificate) (*trustpb.JoinReply, error) {
	if _, err := verifyNode(t.issuer.ca, chain); err != nil {
		return nil, err
	}

	isOpen := t.rotation.previous.Load() != nil
	return &trustpb.JoinReply{RotationOpen: isOpen, Revocations: t.revocations.list()}, nil
}
