package trust

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	"github.com/pullonce/pullonce/internal/sleep"
)

// Pauses between tries to renew a certificate. Long waits are split, because timers stop while a host is suspended.
const (
	firstRenewPause = 10 * time.Second
	lastRenewPause  = time.Hour
	renewCheck      = time.Hour
	renewSpread     = 10 * time.Millisecond // for each member, after the CA was replaced
)

// enrollment gets certificates for this node: the first one with a token, later ones with the present one.
type enrollment struct {
	cfg     Config
	creds   *credentials
	client  *joinClient
	issuer  *issuer
	replica *replica
	log     *slog.Logger
	changed chan struct{} // has an element when the State has changed
}

// Join makes this node a member of a farm with a token. addresses are gossip addresses of members; one that answers is
// enough. The token's secret is not sent. Join retries until it succeeds or ctx ends. A repeated Join uses the token only
// once.
//
// It fails at once when the farm refuses this node, with ErrBadToken, ErrTokenExpired, ErrTokenUsedUp, ErrRevoked,
// ErrIDTaken or ErrBadRequest. It also fails in mode FromFiles, without addresses, and when this node's key cannot be
// written.
func (e *enrollment) Join(ctx context.Context, token Token, addresses []string) error {
	if e.cfg.Mode == FromFiles {
		return fmt.Errorf("join: %w", errNoTokens)
	}
	if _, err := e.creds.request(); err != nil { // no other address would help
		return fmt.Errorf("join: %w", err)
	}
	err := retryEach(ctx, addresses, func(ctx context.Context, address string) error {
		certificate, signed, err := e.client.join(ctx, address, token)
		if err != nil {
			return err
		}
		state, err := openState(signed, token.anchor)
		if err != nil {
			return err
		}
		return e.creds.enroll(state, certificate)
	})
	if err != nil {
		return fmt.Errorf("join: %w", err)
	}
	e.replica.notify(ctx)
	return nil
}

// Renew gets a new certificate when a node starts, if two thirds of the present one's lifetime are over or its CA was
// replaced; otherwise it returns nil at once. It also works up to Config.RenewGrace after the certificate has expired.
// addresses are gossip addresses of members; a node with the CA does not need them. Renew retries until it succeeds or ctx
// ends.
//
// It fails at once when the farm refuses this node, with ErrRevoked, ErrIDTaken, ErrTooOld or ErrBadRequest, and with
// ErrNotMember when there is no certificate. In mode FromFiles it does nothing.
func (e *enrollment) Renew(ctx context.Context, addresses []string) error {
	own := e.creds.Certificate()
	switch {
	case e.cfg.Mode == FromFiles:
		return nil
	case own == nil:
		return fmt.Errorf("renew the certificate: %w", ErrNotMember)
	case time.Now().Before(e.cfg.renewalTime(own)) && e.creds.state.Load().issues(own):
		return nil
	}
	err := errCannotSign
	if e.issuer.ca.get() != nil {
		err = e.renewByMembers(ctx)
	}
	if err != nil && !isFinal(err) {
		err = retryEach(ctx, addresses, e.renewAt)
	}
	if err != nil {
		return fmt.Errorf("renew the certificate: %w", err)
	}
	return nil
}

// renewalTime returns when a certificate has to be renewed: after two thirds of its lifetime.
func (c Config) renewalTime(cert *x509.Certificate) time.Time {
	return cert.NotAfter.Add(-(cert.NotAfter.Sub(cert.NotBefore) - c.Backdate) / 3)
}

// keepRenewed renews this node's certificate whenever two thirds of its lifetime are over, and soon after its CA or the
// catalog was replaced. After a failure it tries again with growing pauses of at most an hour. It returns when ctx ends.
func (e *enrollment) keepRenewed(ctx context.Context) error {
	spread := time.Duration(rand.Float64() * float64(e.cfg.Lifetime) / 20) // nodes that were set up together renew at different times
	pause := firstRenewPause
	for {
		wait := e.untilRenewal(spread)
		if wait <= 0 {
			err := e.renewOnce(ctx)
			if own := e.creds.Certificate(); err == nil && own != nil && pki.EpochOf(own) < e.creds.state.Load().Replaced {
				err = errors.New("the voter does not know of the new catalog yet")
			}
			if err == nil {
				pause = firstRenewPause
				continue
			}
			if ctx.Err() != nil {
				return ctx.Err()
			}
			e.logFailure(ctx, err)
			if err := sleep.For(ctx, pause/2+rand.N(pause/2)); err != nil {
				return err
			}
			pause = min(2*pause, lastRenewPause)
			continue
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(wait):
		case <-e.changed:
			if e.creds.Certificate() != nil && e.untilRenewal(spread) <= 0 { // the nodes of a large farm do not all ask at once
				if err := sleep.For(ctx, rand.N(renewSpread*time.Duration(1+len(e.replica.deps.Membership.Members())))); err != nil {
					return err
				}
			}
		}
	}
}

// untilRenewal returns how long keepRenewed can wait before it renews the certificate: 0 or less when it is time now, and
// at most renewCheck. spread delays a renewal at the end of the lifetime.
func (e *enrollment) untilRenewal(spread time.Duration) time.Duration {
	own, state := e.creds.Certificate(), e.creds.state.Load()
	switch {
	case own == nil:
		return renewCheck
	case !state.issues(own), pki.EpochOf(own) < state.Replaced:
		return 0
	}
	return min(renewCheck, time.Until(e.cfg.renewalTime(own).Add(spread)))
}

// logFailure logs why the certificate was not renewed: as an error when it has expired or the farm has decided against this node.
func (e *enrollment) logFailure(ctx context.Context, err error) {
	level := slog.LevelWarn
	if !e.creds.IsMember() || isFinal(err) {
		level = slog.LevelError
	}
	e.log.LogAttrs(ctx, level, "certificate not renewed", slog.Any("error", err))
}

// renewOnce tries to renew this node's certificate: with the CA if this node has it, then at the voters, then at join
// servers. Only join servers accept a node whose certificate has expired. It stops at a refusal of the farm, such as
// ErrRevoked, and returns it. When no way works, it returns the errors of all.
func (e *enrollment) renewOnce(ctx context.Context) error {
	err := ErrNotMember
	if e.creds.IsMember() || e.issuer.ca.get() != nil {
		err = e.renewByMembers(ctx)
		if err == nil || isFinal(err) {
			return err
		}
	}
	addresses := e.replica.joinServers()
	if len(addresses) == 0 {
		return err
	}
	joinErr := tryEach(ctx, addresses, e.renewAt)
	if joinErr == nil || isFinal(joinErr) {
		return joinErr
	}
	return errors.Join(err, joinErr)
}

// renewByMembers renews this node's certificate with the CA if this node has it, and otherwise at a voter. It fails
// when no voter answers, and with the farm's refusal, such as ErrRevoked.
func (e *enrollment) renewByMembers(ctx context.Context) error {
	req, err := e.creds.renewRequest()
	if err != nil {
		return err
	}
	certificate, err := e.issuer.request(ctx, req)
	if err != nil {
		return err
	}
	return e.setCertificate(ctx, certificate)
}

// renewAt renews this node's certificate at the join server with that address, and puts the farm's latest State into
// effect. It fails when the server does not answer, and with the farm's refusal, such as ErrRevoked.
func (e *enrollment) renewAt(ctx context.Context, address string) error {
	certificate, state, err := e.client.renew(ctx, address)
	if err != nil {
		return err
	}
	if err := e.replica.applySigned(ctx, state, ""); err != nil {
		return err
	}
	return e.setCertificate(ctx, certificate)
}

// setCertificate uses a renewed certificate in DER form, and logs that. It fails when the certificate is not for this node.
func (e *enrollment) setCertificate(ctx context.Context, certificate []byte) error {
	if err := e.creds.setCertificate(certificate); err != nil {
		return err
	}
	e.log.LogAttrs(ctx, slog.LevelInfo, "this node's certificate was renewed")
	return nil
}

// OtherFarmAt connects to a gossip address and reports whether the node there belongs to another farm: it shows the
// certificate of another root key. It returns false when no node answers within joinTimeout. The answer is not verified:
// any host can pretend to belong to a farm.
func (e *enrollment) OtherFarmAt(ctx context.Context, address string) bool {
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	raw, err := e.client.dial(ctx, address)
	if err != nil {
		return false
	}
	defer func() { _ = raw.Close() }()
	conn := tls.Client(raw, &tls.Config{
		InsecureSkipVerify: true, //nolint:gosec // nothing is sent, and the answer decides nothing that needs trust
		MinVersion:         tls.VersionTLS13, NextProtos: []string{ProtocolJoin},
	})
	if conn.HandshakeContext(ctx) != nil {
		return false
	}
	shown := conn.ConnectionState().PeerCertificates[1:] // behind the node's own certificate
	own := e.creds.state.Load().Root
	return len(shown) > 0 && !slices.ContainsFunc(shown, func(c *x509.Certificate) bool { return bytes.Equal(c.Raw, own) })
}
