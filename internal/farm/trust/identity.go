package trust

import (
	"cmp"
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
	"slices"
	"time"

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
	Key    []byte `json:"key"` // P-256
	Server bool   `json:"server"`

	// ServerToken is the token that the node generated when it created its own farm. It is the only copy of the farm's
	// secret, and is removed when a token is configured.
	ServerToken string `json:"server_token,omitempty"`
	// SelfMade is true if the node generated ServerToken itself, and has never been given a token.
	SelfMade bool `json:"self_made,omitempty"`

	membership

	// Previous is the membership that an open token rotation replaces. Switched is when the node received its successor
	// token.
	Previous membership `json:"previous,omitzero"`
	Switched time.Time  `json:"switched,omitzero"`
	// Retired lists the CAs that finished rotations have replaced. The node rejects their tokens.
	Retired []string `json:"retired,omitempty"`
	// FormerIDs lists the IDs that the node had in other farms, so that returning to a farm lifts no revocation.
	FormerIDs []string `json:"former_ids,omitempty"`
	// Origin is the value of Farm before the first rotation.
	Origin string `json:"origin,omitempty"`
}

// A membership is the part of an identity that depends on one CA.
type membership struct {
	Farm string `json:"farm"` // CA fingerprint; "" if the node has never had a token

	// Agents store their issued credentials, so that they can start without a token or a server.
	CA          []byte `json:"ca,omitempty"`
	Certificate []byte `json:"certificate,omitempty"`
	GossipKey   []byte `json:"gossip_key,omitempty"`
}

// A storedIdentity is the on-disk form of an identity. It adds an optional checksum for the gossip keys, because no
// signature or fingerprint would reveal corruption of those keys.
type storedIdentity struct {
	identity

	GossipKeyCRC uint32 `json:"gossip_key_crc,omitempty"`
}

func (i identity) gossipKeyCRC() uint32 {
	return crc32.ChecksumIEEE(slices.Concat(i.GossipKey, i.Previous.GossipKey))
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
	if stored.GossipKeyCRC != 0 && stored.GossipKeyCRC != stored.gossipKeyCRC() {
		return identity{}, corruptFileError(dataDir, identityFile, errors.New("gossip key checksum mismatch"))
	}
	return stored.identity, nil
}

func (i identity) write(cfg Config) error {
	raw, err := json.Marshal(storedIdentity{identity: i, GossipKeyCRC: i.gossipKeyCRC()})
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

	i.Name = name
	i.FormerIDs = nil
	return i.withNewKey(newKey)
}

// withNewKey returns a copy of i with a new key, and without the certificates for the old key.
func (i identity) withNewKey(newKey func() (*ecdsa.PrivateKey, error)) (identity, error) {
	key, err := newKey()
	if err != nil {
		return i, err
	}

	i.Certificate = nil
	i.Previous.Certificate = nil
	i.Key, err = key.Bytes()
	return i, err
}

// withToken returns a copy of i with the farm and role specified by t. The copy contains no token.
func (i identity) withToken(t token.Token) identity {
	next := identity{Name: i.Name, Key: i.Key, Server: t.IsServer(), Retired: i.Retired, FormerIDs: i.FormerIDs}
	if i.continuesWith(t) {
		next.membership = i.membershipOf(t.Farm()) // an agent keeps its certificate until a new one is issued
		next.Previous = i.membershipOf(t.Previous())
		next.Origin = i.Origin
		next.Switched = i.Switched
	}
	if i.Server || next.Server {
		next.membership = membership{}
		next.Previous = membership{Farm: next.Previous.Farm}
	}
	next.Farm = t.Farm()

	// A rotation begins only after the one before it has finished, so the node must have missed the finishing entry.
	if i.Previous.Farm != "" && t.Previous() == i.Farm {
		next.Retired = i.withPreviousRetired().Retired
	}
	if next.Farm != i.Farm && i.continuesWith(t) {
		next.Origin = cmp.Or(i.Origin, i.Farm)
	}
	if next.Farm != i.Farm && t.Previous() != "" {
		next.Switched = time.Now().UTC().Truncate(time.Second)
	}
	return next
}

// withPreviousRetired returns a copy of i whose open rotation has finished.
func (i identity) withPreviousRetired() identity {
	i.Retired = append(slices.Clone(i.Retired), i.Previous.Farm)
	i.Previous = membership{}
	return i
}

// continuesWith reports whether t belongs to the same farm as i. The token may open or abort a rotation.
func (i identity) continuesWith(t token.Token) bool {
	return i.membershipOf(t.Farm()).Farm != "" || i.membershipOf(t.Previous()).Farm != ""
}

// membershipOf returns the node's membership under the given CA, or the zero value if it has none.
func (i identity) membershipOf(farm string) membership {
	for _, m := range []membership{i.membership, i.Previous} {
		if m.Farm == farm {
			return m
		}
	}
	return membership{}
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
