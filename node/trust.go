package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/rollout"
)

var (
	// ErrRestart is returned by Run when the node's token or address changes. The caller should reopen the node.
	ErrRestart = errors.New("the node must restart because its token or address has changed")
	// ErrTrustSetup indicates an invalid trust setting or file. Restarting the node will not fix it.
	ErrTrustSetup = trust.ErrSetup
)

// openTrust determines the node's id and role. It writes nothing, because the data directory is not locked yet.
func (n *Node) openTrust() (err error) {
	cfg := n.cfg.Trust
	cfg.Dir = n.cfg.DataDir
	cfg.Name = n.cfg.Name
	cfg.DirGuard = n.dirGuard
	cfg.HasJoin = len(n.cfg.Gossip.Seeds) > 0

	n.trust, err = trust.Open(cfg, trust.Deps{
		Network:         n.cfg.Network,
		Others:          func(keep func(*member.Member) bool) []member.Member { return n.directory.findOthers(keep) },
		JoinAddresses:   n.joinAddresses,
		PeerAddress:     func() string { return n.gossip.Self().PeerAddr },
		NextPeerAddress: n.nextPeerAddress,
		Conn:            n.conn,
		Changed:         n.announceTrust,
	}, n.log)
	if err != nil {
		return err
	}

	n.id = n.trust.ID()
	n.server = n.trust.IsServer()
	return nil
}

// adoptDataDir removes state left over from a previous farm, identity or role. It saves the new identity last, so that
// an interrupted cleanup is repeated on the next start.
func (n *Node) adoptDataDir() error {
	if err := n.dirGuard.Check(); err != nil {
		return err
	}

	if n.trust.LostCatalog() {
		if err := catalog.SetAside(filepath.Join(n.cfg.DataDir, catalogDir)); err != nil {
			return err
		}
	}
	if n.trust.ChangedFarm() {
		if err := n.forgetFarm(); err != nil {
			return fmt.Errorf("remove the previous farm's state: %w", err)
		}
	}

	return n.trust.Save()
}

// forgetFarm discards the state received from the previous farm's servers. It keeps blobs, because they are verified by
// digest. It also keeps enforcing pins and blocks until the new farm's catalog is restored.
func (n *Node) forgetFarm() error {
	mirror.ForgetFarm(n.store, n.server, rollout.RemovalRecord)
	errs := []error{rollout.ForgetFarm(filepath.Join(n.cfg.DataDir, planFile))}
	for _, name := range []string{addressesFile, savingsFile} {
		errs = append(errs, os.RemoveAll(filepath.Join(n.cfg.DataDir, name)))
	}
	return errors.Join(errs...)
}

// announceTrust updates gossip with the current encryption key and revocation list.
func (n *Node) announceTrust() {
	n.announcing.Lock() // a concurrent call must not reinstall a gossip key that a rotation has just retired
	defer n.announcing.Unlock()

	err := n.gossip.UpdateSelf(func(m *member.Member) {
		m.Token = n.trust.TokenID()
		m.Revocations = n.trust.RevocationsHash()
	})
	if keys := n.trust.GossipKeys(); len(keys) > 0 {
		err = errors.Join(err, n.gossip.SetKey(keys[0], keys[1:]...))
	}
	if err != nil {
		n.log.Error("cannot apply this node's new credentials or revocation list to the membership protocol",
			slog.Any("error", err))
	}

	n.gossip.ApplyBlocklist()
}

// awaitNewToken returns ErrRestart when the token in the token file changes or a rotation retires the node's only
// certificate, or nil when ctx is done.
func (n *Node) awaitNewToken(ctx context.Context) error {
	if n.trust.WatchToken(ctx) {
		return ErrRestart
	}
	return nil
}

// joinAddresses returns the gossip addresses at which an agent can enroll: the configured seeds and previously seen
// members.
func (n *Node) joinAddresses() []string {
	known := gossip.ReadAddresses(n.cfg.Gossip.AddressFile)
	addresses := slices.Concat(n.cfg.Gossip.Seeds, known)
	slices.Sort(addresses)
	return slices.Compact(addresses)
}
