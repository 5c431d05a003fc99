package catalog

import (
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"time"

	"github.com/pullonce/pullonce/internal/support/atomicfile"
)

// An identity records which catalog a data directory belongs to, and the Raft name of its replica.
type identity struct {
	// Raft is the replica's name. Raft counts votes by name, so the name must never be reused after the replica loses
	// its log or is discarded.
	Raft string `json:"raft"`
	// Catalog is the ID of the catalog that the node belongs to, or "". A server has a replica of that catalog.
	Catalog string `json:"catalog,omitempty"`
	// Written is true once users have written to the catalog. After that, the node leaves the catalog only if an
	// operator replaces it.
	Written bool `json:"written,omitempty"`
	// Checksum covers Raft, Catalog and Written. It must not be extended to cover new fields, because all releases must
	// compute the same value.
	Checksum string `json:"checksum,omitempty"`

	// damage is set if a replica exists but its identity file is missing or corrupt. In that case the Raft field is
	// empty, and the identity must not be saved.
	damage error
}

// hasCatalog reports whether the node belongs to a catalog, even if a damaged identity file leaves the catalog ID
// unknown.
func (id identity) hasCatalog() bool { return id.Catalog != "" || id.damage != nil }

func (id identity) checksum() string {
	return fmt.Sprintf("%08x", crc32.ChecksumIEEE(fmt.Appendln(nil, id.Raft, id.Catalog, id.Written)))
}

const identityFile = "catalog.json"

// newName returns a random name for a replica.
func newName() string {
	var b [12]byte
	_, _ = rand.Read(b[:]) // never fails
	return hex.EncodeToString(b[:])
}

// newCatalogID returns a random ID with a timestamp prefix, so that older catalogs sort first in bestCatalog.
func newCatalogID() string { return fmt.Sprintf("%08x%.16s", time.Now().Unix(), newName()) }

func isCatalogID(text string) bool {
	raw, err := hex.DecodeString(text)
	return err == nil && len(raw) == 12
}

// loadIdentity reads the node's identity from dir. A missing or corrupt file yields an identity marked as damaged if
// dir contains a replica, and a new identity otherwise. It returns an error only if the file exists but cannot be read.
func loadIdentity(dir string) (identity, error) {
	path := filepath.Join(dir, identityFile)
	id, err := readIdentity(path)
	if err = classify(path, err); !errors.Is(err, errDamaged) {
		return id, err
	}
	if len(stateFiles(dir)) > 0 {
		return identity{damage: err}, nil
	}
	return identity{Raft: newName()}, nil
}

func readIdentity(path string) (id identity, err error) {
	raw, err := os.ReadFile(path)
	if err != nil {
		return id, err
	}
	if err := json.Unmarshal(raw, &id); err != nil {
		return id, err
	}

	if id.Checksum == "" {
		return id, errors.New("checksum missing")
	}
	if id.Checksum != id.checksum() {
		return id, errors.New("checksum mismatch")
	}
	return id, nil
}

// save atomically replaces the identity file in dir. Tests set sync to false for a plain write without fsync.
func (id identity) save(dir string, sync bool) error {
	id.Checksum = id.checksum()
	raw, err := json.MarshalIndent(id, "", "  ")
	if err != nil {
		return err
	}

	path := filepath.Join(dir, identityFile)
	if !sync {
		return os.WriteFile(path, raw, 0o600)
	}
	if err := atomicfile.WriteDurable(path, raw, 0o600); err != nil {
		return fmt.Errorf("write the replica's identity: %w", err)
	}
	return nil
}
