package trust

import (
	"context"
	"crypto"
	"crypto/tls"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	"github.com/pullonce/pullonce/internal/filesum"
)

// watchFilesEvery is how often the files of a company's PKI are checked for changes.
const watchFilesEvery = 30 * time.Second

// sum returns a checksum of the files.
func (f Files) sum() filesum.Sum { return filesum.Of(f.CA, f.Cert, f.Key, f.GossipKey) }

// openFiles reads the certificates and keys of a company's PKI from the configured files, and sets this node's ID to
// the one in its certificate. It logs a warning when other users can read the secrets. It fails when a file is missing
// or damaged, or when the files do not belong together.
func (c *credentials) openFiles() error {
	if _, err := c.readFiles(); err != nil {
		return err
	}
	own := c.own.Load()
	id, err := pki.NodeOf(own.pair.Leaf, c.cfg.Farm, !own.namesFarm)
	if err != nil {
		return err
	}
	c.id = id
	for _, path := range []string{c.cfg.Files.Key, c.cfg.Files.GossipKey} {
		if info, err := os.Stat(path); err == nil && info.Mode().Perm()&0o077 != 0 {
			c.log.Warn("other users can read a secret file", slog.String("file", path), slog.String("mode", info.Mode().Perm().String()))
		}
	}
	return nil
}

// Reload reads the files again in mode FromFiles, and reports whether the CAs or the gossip keys have changed. When the files are
// damaged or do not belong together, it fails and the old certificates and keys stay in effect. In other modes it does nothing.
func (c *credentials) Reload() (changed bool, err error) {
	if c.cfg.Mode != FromFiles {
		return false, nil
	}
	c.changing.Lock()
	defer c.changing.Unlock()
	return c.readFiles()
}

// readFiles reads the CAs, the certificate, its key and the gossip keys from the configured files, and uses them. It closes
// connections whose CA is no longer listed. changed is true when the CAs or the gossip keys differ from those before. When a
// file is invalid or the files do not belong together, it fails and changes nothing. The caller holds c.changing.
func (c *credentials) readFiles() (changed bool, err error) {
	f := c.cfg.Files
	sum := f.sum() // before reading, so that a change in between is noticed the next time
	cas, chain, key, err := readCertificateFiles(f)
	if err != nil {
		return false, err
	}
	gossipKeys, err := readGossipKeys(f.GossipKey)
	if err != nil {
		return false, err
	}
	old := c.state.Load()
	s := old.State
	s.CAList, s.GossipKeys = pki.CAList{CAs: cas}, gossipKeys
	state, err := s.check()
	if err != nil {
		return false, fmt.Errorf("read %s and %s: %w", f.CA, f.GossipKey, err)
	}
	own, err := c.newIdentity(state, chain, key)
	if err != nil {
		return false, fmt.Errorf("read %s: %w", f.Cert, err)
	}
	c.own.Store(own)
	c.use(state)
	c.files = sum
	return !state.pool.Equal(old.pool) || !slices.EqualFunc(gossipKeys, old.GossipKeys, slices.Equal), nil
}

// readCertificateFiles reads the CAs, this node's certificate chain (both in DER form) and its private key, which can
// be of any type that TLS supports. It fails when a file is missing or damaged, and when the key does not belong to the
// certificate.
func readCertificateFiles(f Files) (cas, chain [][]byte, key crypto.Signer, err error) {
	raw, err := readFile(f.CA)
	if err != nil {
		return nil, nil, nil, fmt.Errorf("read the CAs: %w", err)
	}
	if cas, err = pki.DecodeCertificates(raw); err != nil {
		return nil, nil, nil, fmt.Errorf("read the CAs in %s: %w", f.CA, err)
	}
	pair, err := tls.LoadX509KeyPair(f.Cert, f.Key)
	if err != nil {
		return nil, nil, nil, fmt.Errorf("read %s and %s: %w", f.Cert, f.Key, err)
	}
	key, ok := pair.PrivateKey.(crypto.Signer)
	if !ok {
		return nil, nil, nil, fmt.Errorf("read %s: a %T cannot sign", f.Key, pair.PrivateKey)
	}
	return cas, pair.Certificate, key, nil
}

// readGossipKeys reads a file with one gossip key of 32 bytes, in hex or base64, on each line. Empty lines are skipped.
// It fails when there is no key or a line is invalid. Errors do not contain the content, because it is secret.
func readGossipKeys(path string) ([][]byte, error) {
	raw, err := readFile(path)
	if err != nil {
		return nil, fmt.Errorf("read the gossip key: %w", err)
	}
	var keys [][]byte
	for line := range strings.Lines(string(raw)) {
		if strings.TrimSpace(line) == "" {
			continue
		}
		key, err := decodeKey(line)
		if err != nil {
			return nil, fmt.Errorf("read the gossip key in %s: %w", path, err)
		}
		keys = append(keys, key)
	}
	if len(keys) == 0 {
		return nil, fmt.Errorf("read the gossip key in %s: no key in it", path)
	}
	return keys, nil
}

// decodeKey decodes a key of 32 bytes from hex or base64. It fails for other text. The error does not contain the text,
// because it is secret.
func decodeKey(text string) ([]byte, error) {
	text = strings.TrimSpace(text)
	for _, decode := range []func(string) ([]byte, error){
		hex.DecodeString, base64.StdEncoding.DecodeString, base64.RawStdEncoding.DecodeString, base64.RawURLEncoding.DecodeString,
	} {
		if key, err := decode(text); err == nil && len(key) == gossipKeyLen {
			return key, nil
		}
	}
	return nil, errors.New("want 32 bytes in hex or base64")
}

// watchFiles checks the certificate files regularly and uses them again after they have changed. It calls changed when
// they contain other CAs or gossip keys than before. While the files are invalid or do not belong together, the old
// content stays in use: an administrator seldom replaces all files at once. watchFiles returns when ctx ends.
func (c *credentials) watchFiles(ctx context.Context, changed func()) error {
	tick := time.NewTicker(watchFilesEvery)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
		switch others, err := c.reloadChanged(); {
		case err != nil:
			c.log.LogAttrs(ctx, slog.LevelWarn, "changed certificate files are not used", slog.Any("error", err))
		case others:
			changed()
		}
	}
}

// reloadChanged reads the files again if they have changed since the last time, and reports whether the CAs or the gossip
// keys have changed. When the files are damaged or do not belong together, it fails, and the old ones stay in effect.
func (c *credentials) reloadChanged() (changed bool, err error) {
	c.changing.Lock()
	defer c.changing.Unlock()
	if c.cfg.Files.sum() == c.files {
		return false, nil
	}
	return c.readFiles()
}
