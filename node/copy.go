package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"

	"github.com/pullonce/pullonce/internal/farm/trust"
)

// A CopyError is returned by Run when another node has this node's identity and has run for longer, for example after a
// virtual machine was cloned. Config.After returns the configuration for the next start.
type CopyError struct {
	Address string // peer address of the other node; "" when it no longer answers and this node may join its farm again
}

func (e *CopyError) Error() string {
	if e.Address == "" {
		return "no other node has this node's identity any more"
	}
	return fmt.Sprintf("the node at %s has this node's identity, and has run for longer", e.Address)
}

// After returns the configuration with which the caller opens the node again after Run has returned err. again is false when
// the node is not to start again.
func (c Config) After(err error) (next Config, again bool) {
	if other, ok := errors.AsType[*CopyError](err); ok {
		c.OlderCopy = other.Address
		return c, true
	}
	return c, errors.Is(err, ErrRestart)
}

// NewIdentity gives a node that is not running a new ID, and deletes its private key, its certificate and all else that belongs to its farm.
// Cached content stays. The node then joins a farm like a new one. It returns the new ID. It fails when the node runs, when a
// file cannot be written, and with ErrTrustSetup when the operator supplies the certificate.
func NewIdentity(ctx context.Context, cfg Config, log *slog.Logger) (id string, err error) {
	if cfg.Trust.Mode == trust.FromFiles {
		return "", fmt.Errorf("%w: the certificate in trust.cert_file has the node's identity: replace it", ErrTrustSetup)
	}
	cfg = offline(cfg)
	cfg.OlderCopy = "unknown" // so that Open does not change the node's farm
	n, err := Open(ctx, cfg, log)
	if err != nil {
		return "", err
	}
	err = n.membership.forget()
	if err == nil && n.trust != nil {
		err = n.trust.DeleteKey()
	}
	if err == nil { // the ID stays as long as a certificate may name it
		err = os.Remove(filepath.Join(cfg.DataDir, idFile))
	}
	if err == nil {
		id, err = nodeID(cfg.DataDir)
	}
	return id, errors.Join(err, n.Close())
}
