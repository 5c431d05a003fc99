package trust

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	"github.com/pullonce/pullonce/internal/filesum"
	"github.com/pullonce/pullonce/internal/sleep"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// ErrNotMember is returned when this node has no certificate of a farm, or none that is valid now.
var ErrNotMember = errors.New("not a member of the farm")

// credentials holds this node's certificate and the farm's State, in memory and on disk. A change takes effect before it is
// written, so a full disk delays no revocation and no new certificate.
type credentials struct {
	cfg         Config
	log         *slog.Logger
	dir         directory
	connections *connections // closed when a new State forbids them
	id          string       // this node's id
	writes      *writeStatus

	state atomic.Pointer[checkedState] // never nil
	own   atomic.Pointer[identity]     // nil: this node has no certificate

	// changing serializes changes of the fields above and of their files. It is held during writes. Readers use the atomic
	// pointers and so never wait for the disk.
	changing sync.Mutex
	files    filesum.Sum // of the files that were read last, in mode FromFiles

	closing sync.RWMutex // held from a change of state until the connections that it forbids are closed
}

// An identity is a certificate of this node with its key. It never changes; a renewed certificate is another identity.
type identity struct {
	pair      tls.Certificate // with Leaf
	namesFarm bool            // the certificate has our URI, so those of other nodes must have one, too
	ca        []byte          // the CA that has issued it, DER; empty when that is void, and nil in mode FromFiles
}

// openCredentials reads the farm's State and this node's certificate from disk or, in mode FromFiles, from the configured
// files. It sets the permissions of dir to 0700. On a node that is not yet a member both are missing, which is an error only
// in mode FromFiles. It fails when a file is damaged or when the certificate belongs to another node.
func openCredentials(cfg Config, dir directory, connections *connections, log *slog.Logger) (*credentials, error) {
	c := &credentials{
		cfg: cfg, log: log, dir: dir, connections: connections, id: cfg.Node,
		writes: newWriteStatus("the farm's trust state or this node's certificate", log),
	}
	if err := dir.restrict(); err != nil {
		return nil, err
	}
	var s storedState
	raw, err := dir.read(stateFile)
	if err != nil {
		return nil, err
	}
	if raw != nil {
		if err := json.Unmarshal(raw, &s); err != nil {
			return nil, fmt.Errorf("%s is damaged: %w", stateFile, err)
		}
	}
	state, err := s.check()
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", stateFile, err)
	}
	state.signed = s.Signed
	c.state.Store(state)
	if cfg.Mode == FromFiles {
		return c, c.openFiles()
	}
	return c, c.openCertificate()
}

// openCertificate reads this node's certificate and key from disk and uses them. It does nothing when there is no
// certificate, because the node is then not yet a member. It accepts an expired certificate or one of a replaced CA, so that
// the node can renew it. It fails when a file is damaged, when the key is missing or does not fit, and when the certificate
// is for another node or farm.
func (c *credentials) openCertificate() error {
	raw, err := c.dir.read(certFile)
	if err != nil || raw == nil {
		return err
	}
	chain, err := pki.DecodeCertificates(raw)
	if err != nil {
		return fmt.Errorf("%s is damaged: %w", certFile, err)
	}
	key, err := c.readKey()
	if err != nil {
		return err
	}
	if key == nil {
		return fmt.Errorf("there is a %s but no %s; delete the directory %s and let the node join again", certFile, keyFile, c.dir)
	}
	own, err := c.newIdentity(c.state.Load(), chain, key)
	if refused, ok := errors.AsType[*handshake.RefusedError](err); ok && refused.Reason == handshake.WrongCA {
		own, err = c.replacedIdentity(chain, key)
	}
	if err != nil {
		return fmt.Errorf("read %s: %w; delete the directory %s and let the node join again", certFile, err, c.dir)
	}
	c.own.Store(own)
	return nil
}

// newIdentity combines a certificate chain, in DER form with this node's certificate first, with its private key. It
// fails when the key does not fit, when no CA in state has signed the certificate, and when the certificate is for
// another node or farm. An expired certificate is accepted.
func (c *credentials) newIdentity(state *checkedState, chain [][]byte, key crypto.Signer) (*identity, error) {
	if len(chain) == 0 {
		return nil, errors.New("no certificate")
	}
	certs := make([]*x509.Certificate, 0, len(chain))
	for _, der := range chain {
		cert, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, fmt.Errorf("read a certificate: %w", err)
		}
		certs = append(certs, cert)
	}
	own := certs[0]
	if public, ok := key.Public().(interface{ Equal(crypto.PublicKey) bool }); !ok || !public.Equal(own.PublicKey) {
		return nil, errors.New("the key does not belong to this node's certificate")
	}
	v := verifier{farm: c.cfg.Farm, state: &checkedState{pool: state.pool}, commonName: c.cfg.Mode == FromFiles, grace: anyAge}
	for _, v.usage = range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
		id, err := v.node(certs, own.NotBefore)
		if err != nil {
			return nil, err
		}
		if c.id != "" && id != c.id {
			return nil, fmt.Errorf("certificate of node %q, this is %q", id, c.id)
		}
	}
	_, err := pki.NodeOf(own, c.cfg.Farm, false)
	i := &identity{pair: tls.Certificate{Certificate: cloneAll(chain), PrivateKey: key, Leaf: own}, namesFarm: err == nil}
	if c.cfg.Mode != FromFiles {
		i.ca = state.issuerOf(own)
	}
	return i, nil
}

// replacedIdentity returns the identity of a certificate whose CA was replaced while this node was off. It is not valid any
// more, but the node can still renew it. chain begins with this certificate, in DER form, and key is its private key. It fails
// when the certificate belongs to another node or farm.
func (c *credentials) replacedIdentity(chain [][]byte, key crypto.Signer) (*identity, error) {
	own, err := x509.ParseCertificate(chain[0])
	if err != nil {
		return nil, fmt.Errorf("read a certificate: %w", err)
	}
	id, err := pki.NodeOf(own, c.cfg.Farm, false)
	if err != nil {
		return nil, fmt.Errorf("read a certificate: %w", err)
	}
	if id != c.id {
		return nil, fmt.Errorf("certificate of node %q, this is %q", id, c.id)
	}
	return &identity{pair: tls.Certificate{Certificate: chain, PrivateKey: key, Leaf: own}, namesFarm: true, ca: []byte{}}, nil
}

// valid returns this node's identity, or nil when its certificate is missing, expired, not yet valid, or from a CA that the
// farm no longer accepts. It does not check revocations.
func (c *credentials) valid() *identity {
	own, now := c.own.Load(), time.Now()
	if own == nil || now.Before(own.pair.Leaf.NotBefore) || now.After(own.pair.Leaf.NotAfter) {
		return nil
	}
	if own.ca != nil && !contains(c.state.Load().CAs, own.ca) { // the CA was replaced
		return nil
	}
	return own
}

// NodeID returns this node's id.
func (c *credentials) NodeID() string { return c.id }

// Mode returns where the farm's certificates come from.
func (c *credentials) Mode() Mode { return c.cfg.Mode }

// IsMember reports whether this node has a certificate that is valid now.
func (c *credentials) IsMember() bool { return c.valid() != nil }

// Certificate returns this node's certificate, even when it has expired, or nil when there is none.
func (c *credentials) Certificate() *x509.Certificate {
	if own := c.own.Load(); own != nil {
		return own.pair.Leaf
	}
	return nil
}

// State returns a copy of the farm's State as this node knows it. Without a farm it is zero.
func (c *credentials) State() State { return c.state.Load().clone() }

// GossipKeys returns the keys of 32 bytes that encrypt gossip: the first one encrypts, all of them decrypt.
func (c *credentials) GossipKeys() [][]byte { return cloneAll(c.state.Load().GossipKeys) }

// IsRevoked reports whether a node is revoked.
func (c *credentials) IsRevoked(node string) bool {
	_, ok := c.state.Load().Revoked[node]
	return ok
}

// Trusted returns the ids of the nodes with the right to vote. In mode FromFiles it is empty when all nodes have it. The
// result must not be modified.
func (c *credentials) Trusted() []string {
	if c.cfg.Mode == FromFiles {
		return c.cfg.Trusted
	}
	return c.state.Load().Trusted
}

// IsTrusted reports whether a node has the right to vote. It answers from memory. Revoked nodes do not have it.
func (c *credentials) IsTrusted(node string) bool {
	trusted := c.Trusted()
	return !c.IsRevoked(node) && (slices.Contains(trusted, node) || c.cfg.Mode == FromFiles && len(trusted) == 0)
}

// CAPEM returns the certificates of the farm's CAs as PEM text, for clients of its registries. Without a farm it is empty.
func (c *credentials) CAPEM() []byte { return pki.EncodeCertificates(c.state.Load().CAs) }

// checkOwner returns an error unless a certificate is valid now, for a client, and belongs to the node with that id.
func (c *credentials) checkOwner(cert *x509.Certificate, node string) error {
	owner, err := c.verifier(c.state.Load(), x509.ExtKeyUsageClientAuth, 0).node([]*x509.Certificate{cert}, time.Now())
	if err == nil && owner != node {
		err = fmt.Errorf("it belongs to %.64q", owner)
	}
	return err
}

// verifier returns a verifier for other nodes' certificates, with the CAs and the revocations of a State. usage says what the
// certificates are used for. Those that expired at most grace ago are accepted.
func (c *credentials) verifier(state *checkedState, usage x509.ExtKeyUsage, grace time.Duration) verifier {
	own := c.own.Load()
	return verifier{
		farm: c.cfg.Farm, state: state, usage: usage, grace: grace,
		commonName: c.cfg.Mode == FromFiles && (own == nil || !own.namesFarm),
	}
}

// newRoot creates the root key of a new farm, writes it to disk, and returns the list of CAs with its signature. It fails
// when the file cannot be written.
func (c *credentials) newRoot(cas pki.CAList) (pki.CAList, error) {
	key, certificate, err := pki.NewRoot(c.cfg.Farm)
	if err != nil {
		return cas, err
	}
	text, err := key.Text()
	if err != nil {
		return cas, err
	}
	if err := c.dir.write(rootFile, text); err != nil {
		return cas, err
	}
	cas.Root = certificate
	return key.Sign(cas)
}

// enroll makes this node a member of a farm: it writes the farm's State s and a certificate in DER form to disk, and then
// uses them. A member that already has a newer State keeps that State. enroll fails, and the node's membership does not
// change, when they cannot be written, when the certificate is not for this node and its key or not from a CA of s, and when
// the node is still a member of another farm.
func (c *credentials) enroll(s State, certificate []byte) error {
	c.changing.Lock()
	defer c.changing.Unlock()
	if old := c.state.Load(); c.own.Load() != nil {
		if old.Farm() != s.Farm() {
			return errors.New("this node is a member of another farm and has to leave it first")
		}
		if old.Epoch > s.Epoch { // this node has received a newer State during the request
			s = old.State
		}
	}
	state, err := s.check()
	if err != nil {
		return err
	}
	own, err := c.identityOf(state, certificate)
	if err != nil {
		return err
	}
	if err := c.write(state, own); err != nil {
		return err
	}
	c.writes.record(nil)
	c.own.Store(own)
	c.use(state)
	return nil
}

// setCertificate replaces this node's certificate by a renewed one in DER form, and writes it to disk. Connections stay
// open. It fails, and the old one stays, when the new certificate is not for this node, its key and its farm. A failed
// write is retried later and is no error.
func (c *credentials) setCertificate(certificate []byte) error {
	c.changing.Lock()
	defer c.changing.Unlock()
	own, err := c.identityOf(c.state.Load(), certificate)
	if err != nil {
		return fmt.Errorf("use a new certificate: %w", err)
	}
	c.own.Store(own)
	c.writes.record(c.write(c.state.Load(), own))
	return nil
}

// identityOf combines a certificate in DER form with this node's private key on disk. It fails when there is no key,
// when the two do not belong together, and when the certificate is not from a CA in state or not for this node.
func (c *credentials) identityOf(state *checkedState, certificate []byte) (*identity, error) {
	key, err := c.readKey()
	if err != nil {
		return nil, err
	}
	if key == nil {
		return nil, errors.New("this node has no private key")
	}
	return c.newIdentity(state, [][]byte{certificate}, key)
}

// update puts s, a newer State of the same farm, into effect and writes it to disk. signed is s as another node has sent
// it, or nil. changed is false when the present State has the same epoch or a higher one. Before update returns, it closes
// connections with nodes that s revokes. If the present State has the same epoch and no signature, update stores signed
// with it. In mode FromFiles, State.mergeRevocations decides what changes, also for an older s.
//
// It fails when s is invalid, with pki.ErrNotSigned when the farm's root key has not signed the CAs of s, and with
// ErrNotMember when this node is not in a farm. A failed write is retried later and is no error.
func (c *credentials) update(s State, signed *trustpb.Signed) (changed bool, err error) {
	c.changing.Lock()
	defer c.changing.Unlock()
	old := c.state.Load()
	if c.own.Load() == nil {
		return false, ErrNotMember
	}
	if s.Epoch == old.Epoch && old.signed == nil && signed != nil { // after a join, an upgrade, or a time as a voter
		state := &checkedState{State: old.State, pool: old.pool, signed: signed}
		c.state.Store(state)
		c.writes.record(c.write(state, c.own.Load()))
	}
	if changed = s.Epoch > old.Epoch; c.cfg.Mode == FromFiles {
		s, changed = old.mergeRevocations(s)
	}
	if !changed {
		return false, nil
	}
	if c.cfg.Mode != FromFiles {
		if len(s.CAs) == 0 || len(s.GossipKeys) == 0 {
			return false, fmt.Errorf("state of epoch %d has no CA or no gossip key", s.Epoch)
		}
		if err := s.Verify(old.Farm()); err != nil {
			return false, fmt.Errorf("state of epoch %d: %w", s.Epoch, err)
		}
	}
	state, err := s.check()
	if err != nil {
		return false, fmt.Errorf("state of epoch %d: %w", s.Epoch, err)
	}
	state.signed = signed
	c.use(state)
	c.writes.record(c.write(state, c.own.Load()))
	return true, nil
}

// use puts a State into effect and closes the connections that it does not allow.
func (c *credentials) use(state *checkedState) {
	c.closing.Lock()
	defer c.closing.Unlock()
	c.state.Store(state)
	c.connections.closeWhere(func(conn *connection) bool { return c.recheck(state, conn) != nil })
}

// enforcedState returns the present State. It blocks until the connections that this State forbids are closed, so no revoked
// node can receive the result.
func (c *credentials) enforcedState() *checkedState {
	c.closing.RLock()
	defer c.closing.RUnlock()
	return c.state.Load()
}

// recheck checks the certificate of an open connection against a State from after its handshake. It fails with a
// handshake.RefusedError when the node is revoked or its CA is void. It accepts expired certificates: closeExpired closes
// their connections, unless the node has renewed its certificate.
func (c *credentials) recheck(state *checkedState, conn *connection) error {
	_, err := c.verifier(state, conn.usage, anyAge).node(conn.chain, time.Now())
	return err
}

// forget deletes the certificate and the State from memory and disk, and closes all connections. The private key stays.
func (c *credentials) forget() error {
	c.changing.Lock()
	defer c.changing.Unlock()
	c.own.Store(nil)
	c.use(&checkedState{pool: x509.NewCertPool()})
	c.writes.record(nil)
	return c.dir.remove(certFile, stateFile, caCertFile)
}

// write writes the State and the certificate to disk, and returns the first error. The certificate comes last, because
// it cannot be verified without its CA. In mode FromFiles only the revocations are written.
func (c *credentials) write(state *checkedState, own *identity) error {
	s := storedState{State: state.State, Signed: state.signed}
	if c.cfg.Mode == FromFiles {
		s.CAList, s.GossipKeys = pki.CAList{}, nil
	}
	raw, err := json.MarshalIndent(s, "", "  ")
	if err != nil {
		return fmt.Errorf("encode the farm's state: %w", err)
	}
	if err := c.dir.write(stateFile, append(raw, '\n')); err != nil || c.cfg.Mode == FromFiles {
		return err
	}
	if err := c.dir.write(caCertFile, pki.EncodeCertificates(s.CAs)); err != nil {
		return err
	}
	return c.dir.write(certFile, pki.EncodeCertificates(own.pair.Certificate))
}

// retryWrites repeats failed writes of the State and the certificate, each after a pause of retryWritesAfter. It
// returns when ctx ends.
func (c *credentials) retryWrites(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-c.writes.retry:
		}
		if err := sleep.For(ctx, retryWritesAfter); err != nil {
			return err
		}
		c.writeAgain()
	}
}

// writeAgain writes the present State and certificate to disk, after a write has failed.
func (c *credentials) writeAgain() {
	c.changing.Lock()
	defer c.changing.Unlock()
	if own := c.own.Load(); own != nil { // else the node has left the farm meanwhile
		c.writes.record(c.write(c.state.Load(), own))
	}
}

// request returns a certificate request, in DER form, for this node's ID and private key. The first call creates the
// key and writes it to disk. All later requests are for the same key, so a request can be repeated when its answer is
// lost. It fails when the key cannot be read or written.
func (c *credentials) request() (csr []byte, err error) {
	c.changing.Lock()
	defer c.changing.Unlock()
	key, err := c.readKey()
	if err != nil {
		return nil, err
	}
	if key == nil {
		if key, err = pki.NewKey(); err != nil {
			return nil, fmt.Errorf("make this node's key: %w", err)
		}
		text, err := pki.EncodeKey(key)
		if err != nil {
			return nil, err
		}
		if err := c.dir.write(keyFile, text); err != nil {
			return nil, err
		}
	}
	return pki.NewNodeRequest(c.id, key)
}

// renewRequest returns a request for a new certificate. It fails with ErrNotMember when this node has none, and when its
// key cannot be read.
func (c *credentials) renewRequest() (*trustpb.Request, error) {
	own := c.Certificate()
	if own == nil {
		return nil, ErrNotMember
	}
	csr, err := c.request()
	if err != nil {
		return nil, err
	}
	return &trustpb.Request{Kind: &trustpb.Request_Renew_{Renew: &trustpb.Request_Renew{Csr: csr, Certificate: own.Raw}}}, nil
}

// readKey returns this node's private key from disk, or nil when there is none. It fails when the file cannot be read
// or is damaged.
func (c *credentials) readKey() (*ecdsa.PrivateKey, error) {
	raw, err := c.dir.read(keyFile)
	if err != nil || raw == nil {
		return nil, err
	}
	key, _, err := pki.DecodeKey(raw)
	if err != nil {
		return nil, fmt.Errorf("%s is damaged: %w", keyFile, err)
	}
	return key, nil
}

// closeExpiredEvery is how often connections are checked for expired certificates.
const closeExpiredEvery = 30 * time.Second

// closeExpired closes connections whose certificates have expired, unless the other node has renewed its certificate.
// It checks them once in closeExpiredEvery, and returns when ctx ends.
func (c *credentials) closeExpired(ctx context.Context) error {
	tick := time.NewTicker(closeExpiredEvery)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case now := <-tick.C:
			if n := c.connections.closeExpired(now); n > 0 {
				c.log.LogAttrs(ctx, slog.LevelInfo, "connections closed because certificates have expired", slog.Int("connections", n))
			}
		}
	}
}
