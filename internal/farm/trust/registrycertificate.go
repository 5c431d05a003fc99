package trust

import (
	"context"
	"crypto/ecdsa"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	"github.com/pullonce/pullonce/internal/sleep"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// Pauses between tries to get a certificate for the registry. While there is none, clients are refused.
const (
	firstRegistryPause = time.Second
	lastRegistryPause  = time.Minute
)

// errNoRegistryCertificate is returned to clients' handshakes while the registry has no certificate.
var errNoRegistryCertificate = errors.New("the registry has no certificate of the farm's CA yet")

// registryCertificate gets certificates of the farm's CA for this node's registry, and keeps the present one on disk.
type registryCertificate struct {
	cfg     Config
	dir     directory
	creds   *credentials
	issuer  *issuer
	replica *replica
	log     *slog.Logger
	writes  *writeStatus
	wake    chan struct{} // has an element when names or the State has changed

	names atomic.Pointer[pki.HostNames]   // nil: the registry needs no certificate
	pair  atomic.Pointer[tls.Certificate] // with Leaf; nil: there is none
}

func newRegistryCertificate(cfg Config, dir directory, creds *credentials, issuer *issuer, replica *replica, log *slog.Logger) *registryCertificate {
	return &registryCertificate{
		cfg: cfg, dir: dir, creds: creds, issuer: issuer, replica: replica, log: log,
		writes: newWriteStatus("the certificate of the registry", log), wake: make(chan struct{}, 1),
	}
}

// SetRegistryNames sets the host names and IP addresses, 1 to 32, by which clients reach this node's registry. It does
// not block: Run then gets a certificate for them and renews it in time. After a later call with other names, the old
// certificate is used until there is a new one. A certificate on disk from before a restart is used again.
// SetRegistryNames fails when a name is invalid, and in mode FromFiles.
func (r *registryCertificate) SetRegistryNames(list []string) error {
	if r.cfg.Mode == FromFiles {
		return errors.New("certificate for the registry: the farm has no CA of its own")
	}
	n, err := pki.ParseHostNames(list)
	if err != nil {
		return fmt.Errorf("certificate for the registry: %w", err)
	}
	if r.pair.Load() == nil {
		pair, err := r.read()
		if err != nil {
			r.log.Warn("the registry's certificate on disk cannot be used: another one will be issued", slog.Any("error", err))
		}
		r.pair.Store(pair)
	}
	r.names.Store(&n)
	wake(r.wake)
	return nil
}

// RegistryCertificate returns the registry's certificate, for use as tls.Config.GetCertificate. It fails while there is
// no certificate and after it has expired, so clients never get one that they cannot trust.
func (r *registryCertificate) RegistryCertificate(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	pair := r.pair.Load()
	switch {
	case pair == nil:
		return nil, errNoRegistryCertificate
	case time.Now().After(pair.Leaf.NotAfter):
		return nil, fmt.Errorf("the certificate of the registry expired at %s", formatTime(pair.Leaf.NotAfter))
	}
	return pair, nil
}

// run keeps the registry's certificate valid: it gets a new one when there is none, when the names or the farm's CA have
// changed, and after two thirds of its lifetime. It retries with growing pauses after failures, also of writes to disk, and
// returns when ctx ends.
func (r *registryCertificate) run(ctx context.Context) error {
	spread := time.Duration(rand.Float64() * float64(r.cfg.Lifetime) / 20) // nodes that were set up together ask at different times
	pause := firstRegistryPause
	for {
		wait := r.untilNeeded(spread)
		if wait <= 0 {
			err := r.renew(ctx)
			if wait = 0; err != nil && ctx.Err() == nil {
				r.logFailure(ctx, err, pause)
				wait = pause/2 + rand.N(pause/2)
				pause = min(2*pause, lastRegistryPause)
			} else {
				pause = firstRegistryPause
			}
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-r.wake:
		case <-time.After(wait):
		case <-r.writes.retry:
			if err := sleep.For(ctx, retryWritesAfter); err != nil {
				return err
			}
			r.writes.record(r.write())
		}
	}
}

// untilNeeded returns how long run can wait before it gets a new certificate: 0 or less when the registry needs one
// now, and at most renewCheck. spread delays the renewal, so that nodes do not all renew at once.
func (r *registryCertificate) untilNeeded(spread time.Duration) time.Duration {
	names, pair := r.names.Load(), r.pair.Load()
	switch {
	case names == nil:
		return renewCheck
	case pair == nil || r.check(pair.Leaf, *names) != nil || !r.creds.state.Load().issues(pair.Leaf):
		return 0
	}
	return min(renewCheck, time.Until(r.cfg.renewalTime(pair.Leaf).Add(spread)))
}

// check returns an error unless a certificate is valid now for exactly these names and of the farm's CA.
func (r *registryCertificate) check(cert *x509.Certificate, names pki.HostNames) error {
	if has, err := pki.HostNamesOf(cert); err != nil || !has.Equal(names) {
		return errors.New("the certificate has other names than the registry")
	}
	_, err := cert.Verify(x509.VerifyOptions{Roots: r.creds.state.Load().pool, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}})
	return err
}

// logFailure logs why there is no certificate: as a warning once, when it has lasted for a while. A farm that starts has none
// at first.
func (r *registryCertificate) logFailure(ctx context.Context, err error, pause time.Duration) {
	level := slog.LevelDebug
	if pause < lastRegistryPause && 2*pause >= lastRegistryPause {
		level = slog.LevelWarn
	}
	r.log.LogAttrs(ctx, level, "no certificate for the registry", slog.Any("names", r.names.Load().List()), slog.Any("error", err))
}

// renew creates a new key, gets a certificate for it from a voter, uses both and writes them to disk. It fails with
// ErrNotMember when this node has no valid node certificate, and when no voter issues a certificate; the old one then stays
// in use. A failed write is retried later and is no error.
func (r *registryCertificate) renew(ctx context.Context) error {
	if !r.creds.IsMember() {
		return ErrNotMember
	}
	names := *r.names.Load()
	key, err := pki.NewKey()
	if err != nil {
		return fmt.Errorf("make the registry's key: %w", err)
	}
	csr, err := pki.NewRegistryRequest(names, key)
	if err != nil {
		return err
	}
	der, err := r.issuer.request(ctx, &trustpb.Request{Kind: &trustpb.Request_Registry_{Registry: &trustpb.Request_Registry{Csr: csr}}})
	if err != nil {
		return err
	}
	pair, err := newPair(der, key)
	if err != nil {
		return err
	}
	if err := r.check(pair.Leaf, names); err != nil {
		return err
	}
	r.pair.Store(pair)
	r.writes.record(r.write())
	r.log.LogAttrs(ctx, slog.LevelInfo, "new certificate for the registry", slog.Any("names", names.List()), slog.Time("expires", pair.Leaf.NotAfter))
	return nil
}

// newPair combines a certificate in DER form with its private key. It fails when the certificate is invalid or the two
// do not belong together.
func newPair(der []byte, key *ecdsa.PrivateKey) (*tls.Certificate, error) {
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("read the certificate of the registry: %w", err)
	}
	if !key.PublicKey.Equal(cert.PublicKey) {
		return nil, errors.New("the key does not belong to the registry's certificate")
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: cert}, nil
}

// write writes the registry's key and certificate to one file, so that they always belong together. It does nothing
// when there is no certificate. It fails when the file cannot be written.
func (r *registryCertificate) write() error {
	pair := r.pair.Load()
	if pair == nil { // the node has left the farm meanwhile
		return nil
	}
	key, ok := pair.PrivateKey.(*ecdsa.PrivateKey)
	if !ok {
		return fmt.Errorf("write the registry's key: it is a %T", pair.PrivateKey)
	}
	text, err := pki.EncodeKey(key)
	if err != nil {
		return err
	}
	return r.dir.write(registryFile, append(text, pki.EncodeCertificates(pair.Certificate)...))
}

// read returns the registry's certificate and key from disk, or nil when there is no file. It fails when the file
// cannot be read or is damaged.
func (r *registryCertificate) read() (*tls.Certificate, error) {
	raw, err := r.dir.read(registryFile)
	if err != nil || raw == nil {
		return nil, err
	}
	key, rest, err := pki.DecodeKey(raw)
	if err != nil {
		return nil, fmt.Errorf("%s is damaged: %w", registryFile, err)
	}
	ders, err := pki.DecodeCertificates(rest)
	if err != nil {
		return nil, fmt.Errorf("%s is damaged: %w", registryFile, err)
	}
	return newPair(ders[0], key)
}

// forget deletes the certificate from memory and disk.
func (r *registryCertificate) forget() error {
	r.pair.Store(nil)
	r.writes.record(nil)
	wake(r.wake)
	return r.dir.remove(registryFile)
}
