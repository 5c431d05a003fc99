package trust

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
)

// The files in the data directory.
const (
	directory       = "trust"
	identityFile    = "identity.json"
	revocationsFile = "revocations"
	issuedFile      = "tokens-issued" // exists once a farm that this node created has issued a token
)

// An identity is a node's persistent record of itself and its farm. It is stored in a single file, so that updates are
// atomic. It never includes a configured token, because the data directory may outlive the node's right to use that
// token.
type identity struct {
	Name   string `json:"name"`
	ID     string `json:"id"`
	Key    []byte `json:"key"`  // P-256
	Farm   string `json:"farm"` // CA fingerprint; "" if the node has never had a token
	Server bool   `json:"server"`

	// ServerToken is the token that the node generated when it created its own farm. It is the only copy of the farm's
	// secret, and is removed when a token is configured.
	ServerToken string `json:"server_token,omitempty"`
	// SelfMade is true if the node generated ServerToken itself, and has never been given a token.
	SelfMade bool `json:"self_made,omitempty"`

	// Agents store their issued credentials, so that they can start without a token or a server.
	CA          []byte `json:"ca,omitempty"`
	Certificate []byte `json:"certificate,omitempty"`
	GossipKey   []byte `json:"gossip_key,omitempty"`
}

// A storedIdentity is the on-disk form of an identity. It adds an optional checksum for the gossip key, because no
// signature or fingerprint would reveal corruption of that key.
type storedIdentity struct {
	identity

	GossipKeyCRC uint32 `json:"gossip_key_crc,omitempty"`
}

// readIdentity reads the identity from the data directory. Before the first start it returns the zero identity.
func readIdentity(dataDir string) (identity, error) {
	raw, err := readState(dataDir, identityFile)
	if err != nil || raw == nil {
		return identity{}, err
	}

	var stored storedIdentity
	if err := json.Unmarshal(raw, &stored); err != nil {
		return identity{}, corruptFileError(dataDir, identityFile, err)
	}
	if stored.GossipKeyCRC != 0 && stored.GossipKeyCRC != crc32.ChecksumIEEE(stored.GossipKey) {
		return identity{}, corruptFileError(dataDir, identityFile, errors.New("gossip key checksum mismatch"))
	}
	return stored.identity, nil
}

func (i identity) write(cfg Config) error {
	raw, err := json.Marshal(storedIdentity{identity: i, GossipKeyCRC: crc32.ChecksumIEEE(i.GossipKey)})
	if err != nil {
		return err
	}
	return writeState(cfg, identityFile, raw)
}

// withName returns a copy of i with the given node name. If the name has changed, the data directory was probably
// cloned from another node, so withName generates a new key. It preserves ServerToken, which may not be stored anywhere
// else.
func (i identity) withName(name string, newKey func() (*ecdsa.PrivateKey, error)) (identity, error) {
	if i.Key != nil && i.Name == name {
		return i, nil
	}

	key, err := newKey()
	if err != nil {
		return i, err
	}

	i.Name = name
	i.Certificate = nil
	i.Key, err = key.Bytes()
	return i, err
}

// withToken returns a copy of i with the farm and role specified by t. The copy contains no token.
func (i identity) withToken(t token.Token) identity {
	next := identity{Name: i.Name, Key: i.Key, Farm: t.Farm(), Server: t.IsServer()}
	staysAgent := !i.Server && !next.Server
	if staysAgent && next.Farm == i.Farm { // keep the old certificate until a new one is issued
		next.CA = i.CA
		next.Certificate = i.Certificate
		next.GossipKey = i.GossipKey
	}
	return next
}

func newKey() (*ecdsa.PrivateKey, error) { return ecdsa.GenerateKey(elliptic.P256(), rand.Reader) }

// readState reads one of this package's files in the data directory. It returns nil if the file does not exist.
func readState(dataDir, name string) ([]byte, error) {
	raw, err := os.ReadFile(filepath.Join(dataDir, directory, name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return raw, err
}

// writeState atomically and durably replaces one of this package's files in the data directory.
func writeState(cfg Config, name string, content []byte) error {
	if err := cfg.DirGuard.Check(); err != nil {
		return err
	}
	dir := filepath.Join(cfg.Dir, directory)
	if err := atomicfile.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	return atomicfile.WriteDurable(filepath.Join(dir, name), content, 0o600)
}

func corruptFileError(dataDir, name string, err error) error {
	return fmt.Errorf("%w: %s is damaged; delete it so that the node can rejoin with its token: %w",
		ErrSetup, filepath.Join(dataDir, directory, name), err)
}
