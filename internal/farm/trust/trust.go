package trust

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
)

// Errors that callers act on.
var (
	// ErrSetup indicates an invalid setting or file. Restarting the node does not fix it.
	ErrSetup = errors.New("node authentication is not set up correctly")
	// ErrNotServer is returned on an agent by operations that require the farm's secret.
	ErrNotServer = errors.New("this node is an agent: run the command on a server")
)

// A Trust holds this node's identity and certificate, and verifies the certificates of other nodes.
type Trust struct {
	cfg  Config
	deps Deps
	log  *slog.Logger

	before, identity identity // the identity as read from disk, and as updated by Open
	key              *ecdsa.PrivateKey
	token            token.Token // from the configuration; zero if there was none at Open
	issuer           *issuer     // nil except on a server

	credentials atomic.Pointer[credentials] // nil before an agent has joined
	rotation    rotation
	enrolling   atomic.Int32 // certificate requests in flight
	revocations revocations
	connections connections
	registry    registryCertificate
	alarms      alarms
	saving      sync.Mutex // keeps an older state from replacing a newer one on disk

	handshaker *handshake.Handshaker
	// The peer port and the gossip port have separate limiters, so that a flood of join requests cannot lock members
	// out.
	memberSlots, joinSlots *handshake.Limiter
	joinConns              chan net.Conn // from ServeJoin to Run
	membersChanged         chan struct{}
}

// Open determines the node's ID, role and farm from its configuration and data directory. It writes nothing, because
// another process may be using the directory. The caller must then lock the directory, handle any changes reported by
// ChangedFarm and LostCatalog, and call Save.
func Open(cfg Config, deps Deps, log *slog.Logger) (*Trust, error) {
	if cfg.Dir == "" {
		return nil, errors.New("trust: data directory is required")
	}

	limits := handshake.Limits{Running: maxHandshakes, Waiting: maxWaiting, PerIP: maxHandshakesPerIP}
	t := &Trust{
		cfg:            cfg,
		deps:           deps,
		log:            log,
		handshaker:     &handshake.Handshaker{Timeout: handshakeTimeout, Rejections: handshake.NewRejections(log)},
		memberSlots:    handshake.NewLimiter(limits),
		joinSlots:      handshake.NewLimiter(limits),
		joinConns:      make(chan net.Conn, maxWaiting),
		membersChanged: make(chan struct{}, 1),
	}

	var err error
	if t.before, err = readIdentity(cfg.Dir); err != nil {
		return nil, err
	}

	if t.cfg.NewKey == nil {
		t.cfg.NewKey = newKey
	}
	if t.identity, err = t.before.withName(cfg.Name, t.cfg.NewKey); err != nil {
		return nil, err
	}

	if err := t.applyToken(); err != nil {
		return nil, err
	}
	if err := t.loadKey(); err != nil {
		return nil, err
	}
	if err := t.loadCredentials(); err != nil {
		return nil, corruptFileError(cfg.Dir, identityFile, err)
	}

	if t.ChangedFarm() {
		return t, nil
	}
	if err := t.loadRevocations(); err != nil {
		return nil, err
	}
	return t, nil
}

// applyToken applies the configured token. Without a valid token, an existing node stays in its farm: an agent uses its
// stored certificate, and a server waits for its token. A new node with no token and no join list creates its own farm.
func (t *Trust) applyToken() (err error) {
	if t.cfg.Token != "" {
		if t.token, err = token.Parse(t.cfg.Token); err != nil {
			return fmt.Errorf("%w: trust.token: %w", ErrSetup, err)
		}
		if t.isRetired(t.token.Farm()) {
			return fmt.Errorf("%w: trust.token: %w", ErrSetup, ErrRetiredToken)
		}
	} else {
		t.token = t.readTokenFile()
	}

	switch {
	case !t.token.IsZero():
		t.identity = t.identity.withToken(t.token)
	case t.identity.Farm == "" && !t.cfg.HasJoin:
		own := token.NewSecret().ServerToken()
		t.identity = t.identity.withToken(own)
		t.identity.ServerToken = own.Text()
		t.identity.SelfMade = true
	}
	return nil
}

// loadKey sets the node's key and ID. A node that changes farms generates a new key, because the new CA would otherwise
// certify a key that an attacker may have copied.
func (t *Trust) loadKey() (err error) {
	if t.ChangedFarm() && t.before.Name == t.identity.Name { // a renamed node already has a new key
		t.identity.FormerIDs = append(slices.Clone(t.identity.FormerIDs), t.before.ID)
		if t.identity, err = t.identity.withNewKey(t.cfg.NewKey); err != nil {
			return err
		}
	}

	if t.key, err = ecdsa.ParseRawPrivateKey(elliptic.P256(), t.identity.Key); err != nil {
		return corruptFileError(t.cfg.Dir, identityFile, err)
	}
	t.identity.ID = token.NodeID(&t.key.PublicKey)
	return nil
}

// loadCredentials sets up the node's credentials. A server issues its own certificate, and an agent loads its stored
// certificate.
func (t *Trust) loadCredentials() error {
	if t.lacksServerToken() {
		return nil
	}

	i := t.identity
	if i.Server {
		serverToken, err := token.Parse(cmp.Or(i.ServerToken, t.token.Text()))
		if err != nil {
			return err
		}
		own, err := serverCredentials(serverToken.Secret(), t.key)
		if err != nil {
			return err
		}
		t.issuer = own.issuer
		t.credentials.Store(own)
	} else if i.Certificate != nil {
		own, err := newCredentials(i.Farm, t.key, i.CA, i.Certificate, i.GossipKey)
		if err != nil {
			return err
		}
		t.credentials.Store(own)
	}
	return t.loadRotation()
}

// lacksServerToken reports whether this node is a server that started without its token. Such a node runs as if it had
// not joined. It keeps its identity and catalog, so that it can resume as the same server once the token is restored.
func (t *Trust) lacksServerToken() bool {
	return t.identity.Server && t.token.IsZero() && t.identity.ServerToken == ""
}

// needsTokenToJoin reports whether the node has a join list but no credentials for joining. If the node created its own
// farm and never issued a token, its credentials do not count, because no other host can belong to that farm.
func (t *Trust) needsTokenToJoin() bool {
	if !t.cfg.HasJoin || !t.token.IsZero() {
		return false
	}
	return t.credentials.Load() == nil || !t.HasTokens()
}

// ChangedFarm reports whether the node's token belongs to a different farm than the one recorded in the data directory.
func (t *Trust) ChangedFarm() bool {
	return t.before.Farm != "" && t.before.Farm != t.identity.Farm && !t.before.continuesWith(t.token)
}

// LostCatalog reports whether the node must stop using any catalog in its data directory. This happens when the node's
// farm or ID has changed, or when it is no longer a server.
func (t *Trust) LostCatalog() bool {
	demoted := t.before.Server && !t.identity.Server
	return t.ChangedFarm() || t.before.ID != t.identity.ID || demoted
}

// Save persists the identity determined by Open. If the node crashes before Save, the next Open detects the same
// changes.
func (t *Trust) Save() error {
	if reflect.DeepEqual(t.before, t.identity) {
		return nil // skip the write so that the node can start on a full disk
	}

	if t.ChangedFarm() {
		t.log.Warn("node left its previous farm because its token belongs to a different farm",
			slog.String("old_id", t.before.ID), slog.String("id", t.identity.ID))
		if err := writeState(t.cfg, revocationsFile, nil); err != nil {
			return fmt.Errorf("cannot clear the previous farm's revocation list: %w", err)
		}
	}

	if t.before.Key != nil && t.before.Name != t.identity.Name {
		t.log.Warn("node has a new identity because its data directory belonged to another node",
			slog.String("old_name", t.before.Name), slog.String("name", t.identity.Name))
	}

	if err := t.identity.write(t.cfg); err != nil {
		return fmt.Errorf("store the node's identity: %w", err)
	}
	return nil
}

// Run enrolls an agent, serves join requests and propagates revocations, until ctx ends.
func (t *Trust) Run(ctx context.Context) error {
	if t.lacksServerToken() {
		t.log.Warn("server token is missing; running standalone until it is restored",
			slog.String("file", t.cfg.TokenFile))
	} else if t.needsTokenToJoin() {
		t.log.Warn("node needs a token to join the farm; running standalone for now",
			slog.Any("error", t.tokenAdvice()))
	}

	var work sync.WaitGroup
	work.Go(func() { t.enrollUntilDone(ctx) })
	work.Go(func() { t.serveJoinConns(ctx) })
	work.Go(func() { t.syncRevocations(ctx) })
	work.Go(func() { t.watchForOtherFarm(ctx) })
	work.Go(func() { t.followRotation(ctx) })
	work.Wait()
	return nil
}

// ID returns the node's id.
func (t *Trust) ID() string { return t.identity.ID }

// IsServer reports whether this node is a server. It returns false while a server is waiting for its token.
func (t *Trust) IsServer() bool { return t.identity.Server && !t.lacksServerToken() }

// HasBeenServer reports whether this node is a server, even without its token, or was one when it last ran.
func (t *Trust) HasBeenServer() bool { return t.identity.Server || t.before.Server }

// Farm returns the fingerprint of the farm's CA, or "" if the node has never had a token.
func (t *Trust) Farm() string { return t.identity.Farm }

// TokenID returns the id of the agent token that this node's certificate came from, or "".
func (t *Trust) TokenID() string { return cmp.Or(t.credentials.Load(), t.current()).token }

// GossipKey returns the gossip encryption key, or nil if the node has not joined.
func (t *Trust) GossipKey() []byte { return t.current().gossipKey }

// GossipKeys returns the keys with which the node decrypts gossip, beginning with GossipKey. There are two during a
// rotation.
func (t *Trust) GossipKeys() (keys [][]byte) {
	for _, c := range []*credentials{t.rotation.previous.Load(), t.credentials.Load()} {
		if c != nil {
			keys = append(keys, c.gossipKey)
		}
	}
	return keys
}

// CAPEM returns the certificate of the farm's CA, or nil. During a rotation, it returns both CAs.
func (t *Trust) CAPEM() []byte {
	if previous, own := t.rotation.previous.Load(), t.credentials.Load(); previous != nil && own != nil {
		return slices.Concat(previous.caPEM, own.caPEM)
	}
	return t.current().caPEM
}

// current returns the credentials that all members accept, or empty credentials if the node has none. During a
// rotation, they are those of the previous CA.
func (t *Trust) current() *credentials {
	return cmp.Or(t.rotation.previous.Load(), t.credentials.Load(), &credentials{})
}

// Secret returns the farm's secret so that the caller can create tokens. As a side effect, HasTokens reports true from
// then on. On an agent, Secret returns ErrNotServer.
func (t *Trust) Secret() (token.Secret, error) {
	if t.issuer == nil {
		return token.Secret{}, ErrNotServer
	}
	if !t.HasTokens() {
		if err := writeState(t.cfg, issuedFile, nil); err != nil {
			return token.Secret{}, err
		}
	}
	return t.issuer.secret, nil
}

// HasTokens reports whether this node was given a token or has used its secret to issue one.
func (t *Trust) HasTokens() bool {
	if !t.identity.SelfMade {
		return true
	}
	_, err := os.Stat(filepath.Join(t.cfg.Dir, directory, issuedFile))
	return !errors.Is(err, fs.ErrNotExist)
}
