package trust

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/google/renameio/v2"
)

// The files in the directory. A node that has certFile is a member, so it is written last and deleted first.
const (
	stateFile    = "state.json"    // State
	certFile     = "node.crt"      // this node's certificate, PEM
	keyFile      = "node.key"      // its private key, PEM; replaced only together with the ID
	sealKeyFile  = "seal.key"      // the key that encrypts the farm's secrets, base64; voters only
	caFile       = "ca.sealed"     // the CA with its private key, encrypted; voters only
	nextKeyFile  = "seal.key.next" // the key of a CA that is to replace the present one; only on the voter that has made it
	rootFile     = "root.key"      // the farm's root key, PEM; only on its first node, until the operator moves it away
	caCertFile   = "ca.crt"        // the CA certificates, PEM, for people; never read
	nodeKeysFile = "nodes.copy"    // which key belongs to which node; voters only
	registryFile = "registry.pem"  // the registry's private key and certificate, PEM
)

// newCatalogFile is an empty file that keeps replica.newCatalog across a restart.
const newCatalogFile = "new-catalog"

// maxFile is the largest file that is read, in bytes.
const maxFile = 16 << 20

// A directory has the files of this package. Only the user that runs the node can read them.
type directory string

// restrict sets the directory's permissions to 0700, so that other users cannot read the secrets in it. It does nothing
// when the directory does not exist. It fails when the path is not a directory or the permissions cannot be changed.
func (d directory) restrict() error {
	info, err := os.Stat(string(d))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil && !info.IsDir() {
		err = errors.New("not a directory")
	}
	if err == nil && info.Mode().Perm() != 0o700 {
		err = os.Chmod(string(d), 0o700)
	}
	if err != nil {
		return fmt.Errorf("restrict access to %s: %w", d, err)
	}
	return nil
}

// read returns the content of a file, or nil when there is no such file.
func (d directory) read(name string) ([]byte, error) {
	raw, err := readFile(filepath.Join(string(d), name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return raw, err
}

// find returns the path of a file, or "" when there is no such file.
func (d directory) find(name string) string {
	path := filepath.Join(string(d), name)
	if _, err := os.Stat(path); err != nil {
		return ""
	}
	return path
}

// readFile returns the content of a file. It fails when the file cannot be read or is larger than maxFile bytes.
func readFile(path string) ([]byte, error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if info.Size() > maxFile {
		return nil, fmt.Errorf("read %s: %d bytes: want at most %d", path, info.Size(), maxFile)
	}
	return os.ReadFile(path)
}

// write replaces a file. After a crash it has either the old or the new content. write creates the directory if necessary.
func (d directory) write(name string, data []byte) error {
	if err := os.MkdirAll(string(d), 0o700); err != nil {
		return fmt.Errorf("make the directory of trust: %w", err)
	}
	if err := renameio.WriteFile(filepath.Join(string(d), name), data, 0o600); err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	return d.sync()
}

// remove deletes files in the given order and skips those that do not exist. Each deletion is on disk before the next
// one starts. It stops at the first error and returns it.
func (d directory) remove(names ...string) error {
	for _, name := range names {
		err := os.Remove(filepath.Join(string(d), name))
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err == nil {
			err = d.sync()
		}
		if err != nil {
			return fmt.Errorf("delete %s: %w", name, err)
		}
	}
	return nil
}

// sync makes changes of the directory's entries durable.
func (d directory) sync() error {
	f, err := os.Open(string(d))
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}

// retryWritesAfter is the pause before a failed write is tried again.
const retryWritesAfter = 5 * time.Second

// A writeStatus remembers whether state that is already in effect could be written to disk. A full disk must neither let a
// revoked node back in nor stop the renewal of a certificate, so such state takes effect before it is written.
type writeStatus struct {
	what  string // names the state in alarms
	log   *slog.Logger
	retry chan struct{} // has an element after a failure

	mu    sync.Mutex
	cause string // why the last write failed, or ""
}

// newWriteStatus returns a writeStatus without a failure. The argument what is the name of the written data in alarms and logs.
func newWriteStatus(what string, log *slog.Logger) *writeStatus {
	return &writeStatus{what: what, log: log, retry: make(chan struct{}, 1)}
}

// record stores the result of a write for Alarms; nil means success. After a failure it requests a retry. It logs a
// failure only when its cause is new, and logs the first success after a failure.
func (s *writeStatus) record(err error) {
	s.mu.Lock()
	before := s.cause
	s.cause = ""
	if err != nil {
		s.cause = err.Error()
	}
	now := s.cause
	s.mu.Unlock()
	switch {
	case now != "" && now != before:
		s.log.Error("cannot write to disk: in effect until a restart, will retry", slog.String("state", s.what), slog.Any("error", err))
	case now == "" && before != "":
		s.log.Info("written to disk after a failure", slog.String("state", s.what))
	}
	if err != nil {
		wake(s.retry)
	}
}

// alarm returns a sentence for operators while the last write has failed, else "".
func (s *writeStatus) alarm() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cause == "" {
		return ""
	}
	return s.what + " cannot be written to disk and will be lost at a restart: " + s.cause
}

// wake signals the channel c, which has a buffer of one element. It does not block.
func wake(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
