package trust

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

// A SeedCheck is the result of CheckSeeds.
type SeedCheck struct {
	Accepted    bool   // a seed belongs to the token's farm, and no server rejected the token
	Unswitched  bool   // the token is a successor token, and the servers among the seeds have only its predecessor
	HasSelf     bool   // a seed is this host
	Other       string // a seed that is not this host, or ""
	Rejection   error  // set if a seed rejects the token or is not a gossip port
	PeerPortErr error  // set if a seed accepts the token but its peer port is unreachable
}

// HasOnlyOtherFarm reports whether the seeds that responded belong to another farm than the token.
func (c SeedCheck) HasOnlyOtherFarm() bool {
	return !c.Accepted && errors.Is(c.Rejection, errOtherFarm)
}

// CheckSeeds tests a token against the gossip addresses in seeds before a node uses it. It skips local addresses,
// ignores unresponsive seeds, and stores nothing.
func CheckSeeds(ctx context.Context, network hostnet.Network, tok token.Token, seeds []string) (SeedCheck, error) {
	key, err := newKey()
	if err != nil {
		return SeedCheck{}, err
	}
	own, err := network.Addresses()
	if err != nil {
		return SeedCheck{}, err
	}

	if tok.IsServer() { // never send the server token; test with an agent token
		tok = tok.Secret().NewAgentToken(time.Now().Add(time.Hour))
	}

	t := &Trust{
		deps:     Deps{Network: network},
		token:    tok,
		key:      key,
		identity: identity{Farm: tok.Farm()},
		rotation: rotation{from: tok.Previous()},
		handshaker: &handshake.Handshaker{
			Timeout:    handshakeTimeout,
			Rejections: handshake.NewRejections(slog.New(slog.DiscardHandler)),
		},
	}

	var check SeedCheck
	var agentPortErr error // reported only if no peer port is reachable, since an agent could fake it
	isAnyOpen, isAnySwitched := false, false
	var mu sync.Mutex
	var probes sync.WaitGroup
	for _, address := range t.resolve(ctx, seeds) {
		// Treat loopback addresses as local, because Debian resolves the host's name to 127.0.1.1.
		if a, _ := netip.ParseAddrPort(address); slices.Contains(own, a.Addr()) || a.Addr().IsLoopback() {
			check.HasSelf = true
			continue
		}

		check.Other = address
		probes.Go(func() {
			one, isServer := t.checkSeed(ctx, address)

			mu.Lock()
			defer mu.Unlock()

			check.Accepted = check.Accepted || one.Accepted
			check.Unswitched = check.Unswitched || one.Unswitched
			isAnyOpen = isAnyOpen || (one.Accepted && one.PeerPortErr == nil)
			isAnySwitched = isAnySwitched || (isServer && !one.Unswitched)
			if isServer {
				check.PeerPortErr = cmp.Or(check.PeerPortErr, one.PeerPortErr)
			} else {
				agentPortErr = cmp.Or(agentPortErr, one.PeerPortErr)
			}
			if errorRank(one.Rejection) > errorRank(check.Rejection) {
				check.Rejection = one.Rejection
			}
		})
	}
	probes.Wait()

	check.Unswitched = check.Unswitched && !isAnySwitched
	if !isAnyOpen {
		check.PeerPortErr = cmp.Or(check.PeerPortErr, agentPortErr)
	}
	if errors.Is(check.Rejection, errRejected) { // only servers check the token, so a rejection takes precedence
		check.Accepted = false
	}

	return check, ctx.Err()
}

// checkSeed checks one seed. If a server's peer port is unreachable, it repeats the check for a while, because a server
// that has guessed its address restarts with a new one a few seconds after its first member has joined.
func (t *Trust) checkSeed(ctx context.Context, address string) (_ SeedCheck, isServer bool) {
	const retryPeriod, retryInterval = 10 * time.Second, 2 * time.Second
	deadline := time.Now().Add(retryPeriod)

	check, isServer := t.checkSeedOnce(ctx, address)
	for isServer && check.PeerPortErr != nil && time.Now().Before(deadline) && sleep.For(ctx, retryInterval) == nil {
		if again, _ := t.checkSeedOnce(ctx, address); again.Accepted {
			check = again
		}
	}
	return check, isServer
}

func (t *Trust) checkSeedOnce(ctx context.Context, address string) (_ SeedCheck, isServer bool) {
	requesting, cancel := context.WithTimeout(ctx, connectTimeout+replyWait)
	defer cancel()

	reply, isServer, err := t.requestFrom(requesting, address, t.certificateRequest(), func() {})
	switch {
	case errors.Is(err, errUnswitched):
		return SeedCheck{Accepted: true, Unswitched: true}, isServer
	case errors.Is(err, errRejected), errors.Is(err, errOtherFarm):
		return SeedCheck{Rejection: fmt.Errorf("%s: %w", address, err)}, isServer
	case speaksAnotherProtocol(err):
		return SeedCheck{Rejection: fmt.Errorf("%s is not the gossip address of a Pullonce node: %w",
			address, err)}, isServer
	case err != nil:
		return SeedCheck{}, isServer
	}

	conn, err := t.dial(ctx, reply.PeerAddress)
	if err != nil && reply.NextPeerAddress != "" {
		conn, err = t.dial(ctx, reply.NextPeerAddress)
	}
	if err != nil {
		closed := fmt.Errorf("cannot connect to the peer port of %s: %w; if that host is behind NAT, set its "+
			"peer.advertise and gossip.advertise; otherwise, %s", address, err, member.FirewallAdvice)
		return SeedCheck{Accepted: true, PeerPortErr: closed}, isServer
	}
	_ = conn.Close()
	return SeedCheck{Accepted: true}, isServer
}

// speaksAnotherProtocol reports whether a handshake failed with a non-TLS reply or a TLS alert. It returns false for a
// closed connection, which may come from a node that is still starting.
func speaksAnotherProtocol(err error) bool {
	_, isNotTLS := errors.AsType[tls.RecordHeaderError](err)
	failure, ok := errors.AsType[*net.OpError](err)
	return isNotTLS || (ok && failure.Op == "remote error") // a TLS alert
}

// A Role is a node's place in a farm, according to its data directory.
type Role struct {
	IsMember bool // the node has obtained a certificate from some farm
	IsServer bool
	SameFarm bool // the token keeps the node in its farm, possibly opening or aborting a rotation
}

// StoredRole returns the role recorded in dataDir, in relation to tok. It returns ErrRetiredToken if the node would
// reject tok.
func StoredRole(dataDir string, tok token.Token) (Role, error) {
	i, err := readIdentity(dataDir)
	if err != nil {
		return Role{}, err
	}
	if slices.Contains(i.Retired, tok.Farm()) {
		return Role{}, ErrRetiredToken
	}

	isMember := i.Server || i.Certificate != nil || i.Previous.Certificate != nil
	return Role{IsMember: isMember, IsServer: i.Server, SameFarm: i.continuesWith(tok)}, nil
}
