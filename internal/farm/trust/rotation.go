package trust

import (
	"cmp"
	"crypto/x509"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/token"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// A rotation replaces the farm's CA and gossip key without forming a new farm.
//
// It opens on a node when the node receives a successor token, which identifies the node's CA as its predecessor. The
// node then accepts both CAs and both gossip keys. It keeps using the previous ones, so that other nodes need not know
// about the rotation. The rotation finishes when the node sees a revocation entry that the new CA has signed. Nothing
// that the previous CA signs can open or finish it.
type rotation struct {
	from string // fingerprint of the previous CA; "" if the node's token has no predecessor

	mu       sync.Mutex                  // serializes changes to the credentials and the revocations
	previous atomic.Pointer[credentials] // set while the rotation is open
	finished atomic.Bool

	lockedOut atomic.Bool // the rotation has retired the node's only certificate, so the node must restart
}

// ErrRetiredToken means that a token belongs to a CA that the node has stopped trusting.
var ErrRetiredToken = errors.New("the token was retired by p2pctl token finish: use the farm's current token")

// RotationStatus describes a token rotation that is open on this node.
type RotationStatus struct {
	Opened         time.Time // when this node received its successor token
	HasCertificate bool      // the node has a certificate from the new CA
}

// Rotation returns the state of this node's token rotation, and reports whether the rotation is open.
func (t *Trust) Rotation() (status RotationStatus, isOpen bool) {
	status = RotationStatus{Opened: t.identity.Switched, HasCertificate: t.credentials.Load() != nil}
	return status, t.rotation.previous.Load() != nil
}

// Origin identifies the farm to this host. Unlike Farm, it does not change with a rotation.
func (t *Trust) Origin() string { return cmp.Or(t.identity.Origin, t.identity.Farm) }

// CABundle returns the PEM certificates of the CA that the secret replaces, if any, and of its own CA.
func CABundle(secret token.Secret) (string, error) {
	secrets := []token.Secret{secret}
	if previous, ok := secret.Previous(); ok {
		secrets = []token.Secret{previous, secret}
	}

	var bundle []byte
	for _, s := range secrets {
		i, err := newIssuer(s)
		if err != nil {
			return "", err
		}
		bundle = append(bundle, encodePEM(i.ca.Raw)...)
	}
	return string(bundle), nil
}

// isRetired reports whether this node has finished a rotation away from the given CA.
func (t *Trust) isRetired(farm string) bool {
	return slices.Contains(t.identity.Retired, farm) || (farm == t.rotation.from && t.rotation.finished.Load())
}

// awaitsFinish reports whether this node has a successor token, but has not seen its rotation finish.
func (t *Trust) awaitsFinish() bool { return t.rotation.from != "" && !t.rotation.finished.Load() }

// loadRotation loads the previous CA's credentials if the rotation is open.
func (t *Trust) loadRotation() (err error) {
	stored := t.identity.Previous
	t.rotation.from = cmp.Or(stored.Farm, t.token.Previous())
	t.rotation.finished.Store(t.isRetired(t.rotation.from))

	var previous *credentials
	if stored.Farm != "" && t.issuer != nil {
		previous, err = t.previousServerCredentials()
	} else if stored.Certificate != nil {
		previous, err = newCredentials(stored.Farm, t.key, stored.CA, stored.Certificate, stored.GossipKey)
	}
	t.rotation.previous.Store(previous)
	return err
}

// previousServerCredentials derives a server's credentials under the previous CA from its successor token.
func (t *Trust) previousServerCredentials() (*credentials, error) {
	secret, ok := t.issuer.secret.Previous()
	if !ok {
		return nil, errors.New("the server token has no predecessor")
	}
	return serverCredentials(secret, t.key)
}

// update merges a revocation list, and starts using own and previous unless they are nil. If the list has the finishing
// entry, the node stops trusting the previous CA. The changes take effect even if they cannot be saved.
func (t *Trust) update(own, previous *credentials, list *trustpb.Revocations) error {
	t.rotation.mu.Lock()
	wasFinished := t.rotation.finished.Load()
	grown, err := t.apply(own, previous, list)
	hasFinished := t.rotation.finished.Load() && !wasFinished
	t.rotation.mu.Unlock()

	hasNewCredentials := own != nil || previous != nil || hasFinished
	if err != nil || (!grown && !hasNewCredentials) {
		return err
	}

	t.closeRevoked()
	t.report(diskAlarm, t.save(hasNewCredentials))
	t.deps.Changed()
	t.MembersChanged()
	t.logUpdate(grown, hasFinished)
	return nil
}

// apply makes the in-memory changes for update, and reports whether the revocations have changed. It applies them
// before the credentials, so that a revoked node never has a chance to connect. The caller must hold t.rotation.mu.
func (t *Trust) apply(own, previous *credentials, list *trustpb.Revocations) (grown bool, err error) {
	own = cmp.Or(own, t.credentials.Load())
	previous = cmp.Or(previous, t.rotation.previous.Load())
	finished := t.rotation.finished.Load() || (t.awaitsFinish() && own != nil && t.isFinishedBy(own.ca, list))
	if finished {
		previous = nil
	}

	// Revocations are signed by the CA that all members accept.
	before, now := t.current(), cmp.Or(previous, own)
	switch {
	case now == nil:
		return false, errForeignRevocations
	case before.ca == nil || before.ca.Equal(now.ca):
		grown, err = t.revocations.add(now.ca, list)
	default:
		grown, err = true, t.revocations.changeCA(now, list)
	}
	if err != nil {
		return false, err
	}

	t.credentials.Store(own)
	t.rotation.previous.Store(previous)
	t.rotation.finished.Store(finished)
	return grown, nil
}

// isFinishedBy reports whether list has the entry that finishes this node's rotation, signed by ca.
func (t *Trust) isFinishedBy(ca *x509.Certificate, list *trustpb.Revocations) bool {
	want := finishingEntry(t.identity.Farm)
	return slices.ContainsFunc(list.GetEntries(), func(e *trustpb.Revocation) bool {
		return entry{e.Node, e.Token} == want && want.isSignedBy(ca, e.Signature)
	})
}

// save writes the revocations, and then the identity if withIdentity is set. In this order, the finishing entry
// completes the rotation after a crash between the two writes.
func (t *Trust) save(withIdentity bool) error {
	t.saving.Lock()
	defer t.saving.Unlock()

	t.rotation.mu.Lock()
	list, identity := t.revocations.list(), t.currentIdentity()
	t.rotation.mu.Unlock()

	if err := writeRevocations(t.cfg, list); err != nil || !withIdentity {
		return err
	}
	return identity.write(t.cfg)
}

// saveCredentials stores an agent's credentials from the new CA without using them yet. They must reach the disk before
// a list that this CA has signed, because the agent could not verify the list after a crash.
func (t *Trust) saveCredentials(own *credentials) error {
	t.saving.Lock()
	defer t.saving.Unlock()

	t.rotation.mu.Lock()
	identity := t.currentIdentity()
	t.rotation.mu.Unlock()

	identity.membership = own.stored(identity.Farm)
	return identity.write(t.cfg)
}

// currentIdentity returns the identity with the credentials that the node now uses.
func (t *Trust) currentIdentity() identity {
	i := t.identity
	i.membership = t.credentials.Load().stored(i.Farm)

	i.Previous = membership{}
	if previous := t.rotation.previous.Load(); previous != nil {
		i.Previous = previous.stored(t.rotation.from)
	}
	if t.rotation.finished.Load() && !slices.Contains(i.Retired, t.rotation.from) {
		i.Retired = append(slices.Clone(i.Retired), t.rotation.from)
	}
	return i
}

func (t *Trust) logUpdate(grown, hasFinished bool) {
	if hasFinished {
		t.log.Info("token rotation finished, so the previous tokens are no longer valid")
	} else if grown {
		nodes, tokens := t.Revoked()
		t.log.Info("revocations changed", slog.Int("revocations", len(nodes)+len(tokens)))
	}
}
