package trust

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

// An alarm identifies a kind of problem. It stays raised until the failed operation succeeds.
type alarm string

const (
	tokenFileAlarm   alarm = "trust.token_file cannot be used"
	enrollmentAlarm  alarm = "cannot obtain a certificate with this node's token"
	diskAlarm        alarm = "cannot save the certificate or revocation list, so changes will be lost on restart"
	registryAlarm    alarm = "the registry has no certificate"
	revokedAlarm     alarm = "this node is locked out of the farm"
	foreignSeedAlarm alarm = "this node is isolated"
)

// alarms holds the last error of each kind.
type alarms struct {
	mu     sync.Mutex
	errors map[alarm]error
}

// set records err as the alarm's latest error, or clears the alarm if err is nil. It reports whether the alarm changed
// between raised and cleared.
func (a *alarms) set(kind alarm, err error) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.errors == nil {
		a.errors = map[alarm]error{}
	}
	wasOn := a.errors[kind] != nil
	a.errors[kind] = err
	return wasOn != (err != nil)
}

func (a *alarms) get(kind alarm) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.errors[kind]
}

// report raises an alarm, or clears it if err is nil.
func (t *Trust) report(kind alarm, err error) {
	if t.alarms.set(kind, err) && err != nil {
		t.log.Warn("problem with this node's token or certificates",
			slog.String("problem", string(kind)), slog.Any("error", err))
	}
}

// Joined returns nil if the node has a certificate for its farm, or an error describing why it has not joined.
func (t *Trust) Joined() error {
	if err := t.alarms.get(revokedAlarm); err != nil {
		return fmt.Errorf("%s: %w", revokedAlarm, err)
	}

	// A node that first ran without a join list has created its own farm. If it now has a join list but is still the
	// only member, it has not joined yet.
	aloneInOwnFarm := t.identity.SelfMade && t.cfg.HasJoin && t.isAlone()
	if t.current().ca != nil && !aloneInOwnFarm {
		return nil
	}

	reason := cmp.Or(t.alarms.get(enrollmentAlarm), errors.New(
		"it is requesting a certificate from the hosts in its join list"))
	if t.token.IsZero() {
		reason = t.tokenAdvice()
	}
	if err := t.alarms.get(tokenFileAlarm); err != nil {
		reason = fmt.Errorf("its token file is unusable: %w; %w", err, reason)
	}
	return fmt.Errorf("this node has not joined its farm: %w", reason)
}

// tokenAdvice returns an error that tells the operator how to give this node its missing token.
func (t *Trust) tokenAdvice() error {
	if t.lacksServerToken() { // don't suggest new tokens, which would create a different farm
		place := cmp.Or(t.cfg.TokenFile, "trust.token_file")
		return fmt.Errorf("it was previously a server, but its server token is missing from %s: "+
			"copy the token from another server", place)
	}

	const howToMake = "to create a token, run `p2pctl token create` on a server, or `p2pctl init` for a new farm"
	if t.cfg.TokenFile == "" {
		return errors.New("it has no token: set --token-file or trust.token_file; " + howToMake)
	}
	return fmt.Errorf("it is waiting for a token in %s; %s", t.cfg.TokenFile, howToMake)
}

// Alarms returns the problems that an operator has to solve.
func (t *Trust) Alarms() []string {
	var texts []string
	kinds := []alarm{diskAlarm, registryAlarm}
	if err := t.Joined(); err != nil {
		texts = append(texts, err.Error())
	} else {
		kinds = append(kinds, enrollmentAlarm, tokenFileAlarm)
	}
	if t.alarms.get(foreignSeedAlarm) != nil && t.isAlone() {
		kinds = append(kinds, foreignSeedAlarm)
	}

	for _, kind := range kinds {
		if err := t.alarms.get(kind); err != nil {
			texts = append(texts, fmt.Sprintf("%s: %v", kind, err))
		}
	}
	return texts
}

func (t *Trust) isAlone() bool {
	return len(t.deps.Others(func(*member.Member) bool { return true })) == 0
}

// firstFarmCheck delays the first check for another farm, to give the node time to join through gossip.
// farmCheckInterval is the time between later checks.
const firstFarmCheck, farmCheckInterval = 2 * time.Second, 30 * time.Second

// watchForOtherFarm raises an alarm if this node is isolated because a host in its join list belongs to another farm.
// Gossip cannot detect this, because each farm uses a different encryption key. watchForOtherFarm also checks
// periodically whether this node has been revoked. It runs until ctx is done.
func (t *Trust) watchForOtherFarm(ctx context.Context) {
	if !t.cfg.HasJoin {
		return
	}

	for delay := firstFarmCheck; sleep.For(ctx, delay) == nil; delay = farmCheckInterval {
		var problem error
		if t.Joined() == nil && t.isAlone() {
			problem = t.findOtherFarm(ctx)
		}
		t.report(foreignSeedAlarm, problem)

		if delay == farmCheckInterval { // skip at startup, when the request would delay pulls
			t.report(revokedAlarm, t.findRevocation(ctx))
		}
	}
}

// findRevocation returns an error if this agent or its token has been revoked. Revoked agents are not notified, so
// findRevocation requests a certificate to see whether the server rejects the request. The request is unnecessary if
// the agent already has the same revocation list as a live server.
func (t *Trust) findRevocation(ctx context.Context) error {
	own := t.RevocationsHash()
	isInSync := len(t.deps.Others(func(m *member.Member) bool { return m.Server && m.Revocations == own })) > 0
	if isInSync || t.token.ID() == "" || t.needsCertificate() {
		return nil
	}
	if _, err := t.requestFromAny(ctx, t.certificateRequest()); errors.Is(err, errRevoked) {
		return err
	}
	return nil
}

// findOtherFarm returns an error if any host in the join list belongs to another farm.
func (t *Trust) findOtherFarm(ctx context.Context) error {
	for _, address := range t.deps.JoinAddresses() {
		raw, err := t.dial(ctx, address)
		if err != nil {
			continue
		}

		conn, _, err := t.secureJoin(ctx, raw)
		if err == nil {
			_ = conn.Close()
		}
		if errors.Is(err, errOtherFarm) {
			return fmt.Errorf(
				"join host %s belongs to another farm: that host and this node must use tokens from the same farm",
				address)
		}
	}

	return nil
}
