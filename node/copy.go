package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"time"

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

const (
	// copyPoll is how often a node that works alone checks whether the older node with its identity still answers.
	copyPoll = 30 * time.Second
	// copyGone is after how many checks without an answer the node joins its farm again.
	copyGone = 4
)

// awaitCopy blocks until this node must restart because of another node with the same identity, and returns a
// *CopyError. A member of a farm restarts to work alone when the other node has run for longer. A node that already
// works alone restarts to rejoin its farm when the other node stops answering. awaitCopy returns nil when ctx ends.
func (n *Node) awaitCopy(ctx context.Context) error {
	if n.cfg.OlderCopy == "" {
		select {
		case <-ctx.Done():
			return nil
		case <-n.gossip.Older():
			return &CopyError{n.gossip.Copy()}
		}
	}
	for silent := 0; silent < copyGone; {
		if n.gossip.HasCopyAt(ctx, n.cfg.OlderCopy) {
			silent = 0
		} else {
			silent++
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(copyPoll):
		}
	}
	return &CopyError{}
}

// whileUnique runs task until it returns. It ends the task's context early when another node has this node's identity and has
// run for longer: two voters with one ID would damage the catalog.
func (n *Node) whileUnique(ctx context.Context, task func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	watcher.Go(func() {
		select {
		case <-n.gossip.Older():
			cancel()
		case <-ctx.Done():
		}
	})
	defer watcher.Wait()
	defer cancel()
	return task(ctx)
}

// copyAlarm returns the problem for operators that another node has this node's identity, or "".
func (n *Node) copyAlarm() string {
	const repair = "run `p2pd --new-identity` on that host while its p2pd is stopped"
	older, later := n.cfg.OlderCopy, n.gossip.Self().PeerAddr
	if older == "" {
		older, later = later, n.gossip.Copy()
	}
	if later == "" {
		return ""
	}
	return fmt.Sprintf("the nodes at %s and %s have the same identity, as after cloning a machine. %s started later and works alone: %s",
		older, later, later, repair)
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
