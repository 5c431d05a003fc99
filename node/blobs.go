package node

import (
	"context"
	"fmt"
	"os"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/dirguard"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// openDataDir creates the data directory and its dirguard.Guard. It must run before anything reads the directory.
func (n *Node) openDataDir() (err error) {
	if err := os.MkdirAll(n.cfg.DataDir, 0o750); err != nil {
		return fmt.Errorf("create data directory: %w", err)
	}
	n.dirGuard, err = dirguard.New(n.cfg.DataDir)
	n.cfg.Gossip.DirGuard = n.dirGuard
	return err
}

// openStore locks the data directory and opens the blob store.
func (n *Node) openStore() (err error) {
	cfg := n.cfg.Store
	cfg.Issuer = n.id
	cfg.CacheOnly = !n.trust.HasBeenServer()

	// The store may invoke these callbacks before the transfer manager and the tracker exist.
	cfg.OnCorrupt = func(d oci.Digest, piece int) {
		if n.transfers != nil {
			n.transfers.Corrupted(d, piece)
		}
	}
	cfg.OnEvict = func(d oci.Digest) {
		if n.tracker != nil {
			n.tracker.BlobChanged(d)
		}
	}
	cfg.OnRetain = cfg.OnEvict // the owner has stopped tracking this copy, so announce it again
	cfg.MayEvict = func(ctx context.Context, digests []oci.Digest) []oci.Digest {
		if n.tracker == nil {
			return nil
		}
		return n.tracker.MayDrop(ctx, digests)
	}

	if n.server { // only pushes and repairs call these, after the registry has been created
		cfg.FreeableHosted = func() int64 { return n.hosted.FreeableBytes() }
		cfg.FreeHosted = func(missing func() int64) { n.hosted.MakeRoom(missing) }
	}

	n.store, err = blobstore.Open(cfg, n.log)
	return err
}

func (n *Node) openTransfer(self member.Member) (err error) {
	n.cfg.Mirror.Server = n.server
	n.upstreams, err = mirror.OpenUpstreams(n.cfg.Mirror, n.store, n.log)
	if err != nil {
		return err
	}

	n.tracker, err = tracker.New(tracker.Config{Self: self}, tracker.Deps{
		Peers:       n.network,
		Store:       n.store,
		Members:     n.directory,
		Rings:       n.directory,
		Credentials: n.upstreams.Credentials(),
		IsServer:    n.isServer,
	}, n.log)
	if err != nil {
		return err
	}

	n.cfg.Transfer.Self = self
	n.transfers, err = transfer.New(n.cfg.Transfer, transfer.Deps{
		Store:       n.store,
		Peers:       n.network,
		Tracker:     n.tracker,
		Members:     n.directory,
		Upstream:    n.upstreams,
		SetImpaired: n.directory.setImpaired,
		Connections: n.upstreams.Connections,
		Credentials: n.upstreams.Credentials(),
		Hosted:      func(r oci.Repository) bool { return n.cfg.Mirror.IsHosted(r) || r == oci.UnpackedLayers() },
	}, n.log)
	return err
}

func (n *Node) openMirror() {
	n.mirror = mirror.New(n.cfg.Mirror, mirror.Deps{
		Store:     n.store,
		Upstreams: n.upstreams,
		Owners:    n.tracker,
		Swarms:    n.transfers,
		Joined:    n.directory.joined,
		HasEgress: n.cfg.Egress != EgressNo,
		Metrics:   n.metrics,
	}, n.log)

	if n.server {
		n.copier = n.tracker.NewCopier(n.mirror.KeepCopy)
		n.tasks = append(n.tasks, n.copyRecords)
	}
}

// copyRecords waits for this server to join the farm, and then copies cached upstream metadata from the other servers.
func (n *Node) copyRecords(ctx context.Context) error {
	if err := chans.Wait(ctx, n.gossip.Joined()); err != nil {
		return err
	}
	if err := n.directory.waitJoined(ctx); err != nil {
		return err
	}
	return n.copier.Run(ctx)
}
