package trust

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"log/slog"
	"sync/atomic"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// A signer is the farm's CA with the key that encrypts the farm's secrets. Only voters have one.
type signer struct {
	*pki.CA

	key pki.SealKey
}

// A caStore keeps the signer of this node, in memory and on disk. On disk the CA is encrypted.
type caStore struct {
	dir    directory
	creds  *credentials
	signer atomic.Pointer[signer] // may be that of a CA that was replaced
}

// openCAStore returns the store for the farm's CA, with the CA from disk if there is one. When the files are damaged,
// it logs an error and the store is empty: a voter then gets the CA from another voter again.
func openCAStore(dir directory, creds *credentials, log *slog.Logger) *caStore {
	s := &caStore{dir: dir, creds: creds}
	found, err := s.read()
	if err != nil {
		log.Error("the farm's CA on this node cannot be used", slog.Any("error", err))
		return s
	}
	s.signer.Store(found)
	return s
}

// read reads the CA and its key from disk and returns them as a signer. It returns nil when one of the files is
// missing. It fails when a file is damaged, or when the key does not decrypt the CA.
func (s *caStore) read() (*signer, error) {
	text, err := s.dir.read(sealKeyFile)
	if err != nil || text == nil {
		return nil, err
	}
	sealed, err := s.dir.read(caFile)
	if err != nil || sealed == nil {
		return nil, err
	}
	raw, err := decodeKey(string(text))
	if err != nil {
		return nil, fmt.Errorf("%s is damaged: %w", sealKeyFile, err)
	}
	key := pki.SealKey(raw)
	ca, err := pki.UnsealCA(key, sealed)
	if err != nil {
		return nil, fmt.Errorf("%s is damaged: %w", caFile, err)
	}
	return &signer{ca, key}, nil
}

// get returns the signer, or nil when this node cannot issue certificates: it has no CA, or another one issues them now.
func (s *caStore) get() *signer {
	found, cas := s.signer.Load(), s.creds.state.Load().CAs
	if found == nil || len(cas) == 0 || !bytes.Equal(cas[0], found.Certificate()) {
		return nil
	}
	return found
}

// isVoid reports whether this node has a CA whose certificates are not valid any more.
func (s *caStore) isVoid() bool {
	found := s.signer.Load()
	return found != nil && !contains(s.creds.state.Load().CAs, found.Certificate())
}

// prepare writes the key of a CA that is not in the catalog yet to disk. signerOf uses it later, also after a restart.
func (s *caStore) prepare(key pki.SealKey) error { return s.dir.write(nextKeyFile, encodeKey(key)) }

// signerOf returns the signer that can decrypt the secrets in the farm's record f, or nil when this node does not have it. If the
// key from prepare decrypts the CA in f, signerOf writes that CA to disk and makes it this node's signer. Errors give nil.
func (s *caStore) signerOf(f *trustpb.FarmRecord) *signer {
	found := s.signer.Load()
	if found != nil && found.opens(f) {
		return found
	}
	text, err := s.dir.read(nextKeyFile)
	if err != nil || text == nil {
		return nil
	}
	key, err := decodeKey(string(text))
	if err != nil || s.put(pki.SealKey(key), f.GetSealedCa()) != nil { // the key belongs to a CA that the catalog never stored
		return nil
	}
	_ = s.dir.remove(nextKeyFile) // harmless, if it stays
	return s.signer.Load()
}

// encodeKey returns the text of a key file. decodeKey reads it.
func encodeKey(key pki.SealKey) []byte {
	return []byte(base64.StdEncoding.EncodeToString(key[:]) + "\n")
}

// put writes an encrypted CA and its key to disk, and uses them from then on. sealed is the CA, encrypted with key. It
// fails when key does not decrypt sealed, or when a file cannot be written.
func (s *caStore) put(key pki.SealKey, sealed []byte) error {
	ca, err := pki.UnsealCA(key, sealed)
	if err != nil {
		return err
	}
	if err := s.dir.write(caFile, sealed); err != nil {
		return err
	}
	if err := s.dir.write(sealKeyFile, encodeKey(key)); err != nil {
		return err
	}
	s.signer.Store(&signer{ca, key})
	return nil
}

// remove deletes the signer from memory and disk.
func (s *caStore) remove() error {
	s.signer.Store(nil)
	return s.dir.remove(sealKeyFile, caFile, nextKeyFile)
}
