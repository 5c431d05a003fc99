package catalog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// ErrExists means that this node or a live member already belongs to a catalog.
var ErrExists = errors.New("the farm already has a catalog")

// Found founds a new, empty catalog with this node as its only voter, and returns when the node leads it. The leader adds
// the farm's other nodes by itself. Run must be running.
//
// Found fails with ErrExists when this node or a live trusted member already belongs to a catalog. A member that does not answer
// within Config.Ask does not count. Found also fails when the replica cannot be written or started, and when ctx or Run
// ends. After these errors the new catalog may exist.
func (c *Catalog) Found(ctx context.Context) error {
	if id := c.ID(); id != "" {
		return fmt.Errorf("found catalog: %w: this node belongs to %.8s", ErrExists, id)
	}
	if node := c.memberWithCatalog(ctx); node != "" {
		return fmt.Errorf("found catalog: %w: ask %s", ErrExists, node)
	}
	return c.begin(ctx, state.NewView(), func() error {
		if c.ID() != "" {
			return ErrExists
		}
		return nil
	})
}

// memberWithCatalog asks all other live trusted members and returns the ID of one that belongs to a catalog, or "" when none
// does. Members that do not answer within Config.Ask are ignored.
func (c *Catalog) memberWithCatalog(ctx context.Context) string {
	var found string
	var mu sync.Mutex
	c.members.askAll(ctx, c.members.others(), func(reply *catalogpb.HelloReply) {
		mu.Lock()
		defer mu.Unlock()
		if reply.GetCatalog() != "" {
			found = reply.GetNode()
		}
	})
	return found
}

// begin starts a new catalog with the given content on this node alone and returns when the node leads it. A replica that the
// node keeps is written to a backup file and then deleted. begin changes nothing when check returns an error, which it returns,
// or when the backup cannot be written. It also fails when the new replica cannot be written or started; the old one is gone by
// then. After ctx ends, the new catalog may exist.
func (c *Catalog) begin(ctx context.Context, content state.View, check func() error) error {
	catalog := newName()
	err := c.local.change(ctx, func() error {
		if err := cmp.Or(ctx.Err(), check()); err != nil { // after ctx has ended, content may be incomplete
			return err
		}
		if r := c.local.current(); r != nil {
			// In a farm of one this replica is the only copy of the catalog.
			if err := c.local.writeReplacedBackup(ctx, r); err != nil {
				return err
			}
		}
		if err := c.local.retire(c.ID()); err != nil {
			return err
		}
		id := identity{Raft: newName(), Catalog: catalog, Replica: true}
		if err := writeFirstSnapshot(c.cfg, id, content); err != nil {
			return err
		}
		// The identity comes last: after a crash before that the node keeps no replica, and Run deletes the snapshot.
		if err := c.local.setIdentity(id); err != nil {
			return err
		}
		return c.local.attach(id)
	})
	if err != nil {
		return fmt.Errorf("found catalog: %w", err)
	}
	c.log.LogAttrs(ctx, slog.LevelInfo, "catalog founded", slog.String("catalog", catalog))
	for r := c.local.current(); r == nil || r.catalog != catalog || !r.leads(); r = c.local.current() {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-c.local.stopped:
			return errStopped
		case <-time.After(retryPause):
		}
	}
	return nil
}

// writeFirstSnapshot writes the content as a raft snapshot in cfg.Dir. A replica that starts from it is named by id and
// is the only voter. It fails when the files cannot be written.
func writeFirstSnapshot(cfg Config, id identity, content state.View) error {
	store, err := raft.NewFileSnapshotStoreWithLogger(filepath.Join(cfg.Dir, snapshotDir), 2, newRaftLog(slog.New(slog.DiscardHandler)))
	if err != nil {
		return err
	}
	address := replicaAddress(id.Raft, cfg.Node)
	_, transport := raft.NewInmemTransport(address) // only to encode the address
	alone := raft.Configuration{Servers: []raft.Server{{ID: raft.ServerID(id.Raft), Address: address}}}
	sink, err := store.Create(1, content.Index(), 1, alone, content.Index(), transport)
	if err != nil {
		return err
	}
	return content.Persist(sink)
}

// errUntrustedReplacement means that an ordinary member has tried to replace the catalog.
var errUntrustedReplacement = fmt.Errorf("replace the catalog: %w: only trusted nodes may", oci.ErrDenied)

// replace founds a new catalog with the given content and settings on this node and returns when the node leads it. Its old replica is
// written to a backup file and deleted. Nodes of the old catalog change to the new one when they learn of it. replace changes
// nothing and returns ErrQuorum when the old catalog has a leader and force is not set. The error is oci.ErrDenied when this node
// is not trusted, because no other node would use its catalog.
func (c *Catalog) replace(ctx context.Context, content state.View, force bool, settings ...Setting) error {
	if !c.parts.Trusted(c.cfg.Node) {
		return errUntrustedReplacement
	}
	return c.begin(ctx, content.Replacing(c.replacedBy(ctx, content), settings...), func() error {
		if !force && c.route().leader != "" {
			return ErrQuorum
		}
		return nil
	})
}

// replacedBy returns the sorted IDs of the catalogs that a new catalog with the given content replaces. These are content.Replaced,
// this node's catalog, and the catalogs of trusted members that know no leader. A catalog with a leader is another farm's.
// replacedBy asks all live trusted members, and also uses their answers to the last polls. A member whose catalog is left out would
// stay in a farm of its own.
func (c *Catalog) replacedBy(ctx context.Context, content state.View) []string {
	old := append(content.Replaced(), c.ID())
	add := func(replies map[string]*catalogpb.HelloReply) {
		for _, reply := range replies {
			if reply.GetLeader() == "" {
				old = append(old, reply.GetCatalog())
			}
		}
	}
	add(c.members.recentReplies())
	c.members.askAll(ctx, c.members.others(), nil)
	add(c.members.recentReplies())
	slices.Sort(old)
	return slices.DeleteFunc(slices.Compact(old), func(id string) bool { return id == "" })
}

// Restore founds a new catalog on this node from a backup, for a farm that has lost its catalog. A replica that this
// node keeps is written to a backup file first. It changes nothing and returns ErrSnapshotInvalid for a damaged backup,
// ErrQuorum when the farm's catalog has a leader and force is not set, and oci.ErrDenied when this node is not trusted.
// The new catalog has the given settings from its first moment.
func (c *Catalog) Restore(ctx context.Context, backup io.Reader, force bool, settings ...Setting) error {
	content, err := state.ReadSnapshot(backup)
	if err != nil {
		return fmt.Errorf("restore catalog: %w", err)
	}
	return c.replace(ctx, content, force, settings...)
}

// Recover founds a new catalog on this node with the content that state.Rebuild has made of recovery notes, for a farm
// that has lost its catalog and has no backup. Pins and settings are not in notes and stay lost. The new catalog has the given
// settings from its first moment. A replica that this node keeps is written to a backup file first. Recover changes nothing and
// returns ErrQuorum when the old catalog has a leader and force is not set, and oci.ErrDenied when this node is not trusted.
func (c *Catalog) Recover(ctx context.Context, rebuilt state.View, force bool, settings ...Setting) error {
	return c.replace(ctx, rebuilt, force, settings...)
}

// Bootstrap founds a new catalog on this node with the content of its replica. It is the operator's way out when no majority
// of the voters comes back. It changes nothing and returns ErrQuorum when the farm's catalog has a leader, and oci.ErrDenied
// when this node is not trusted. It fails with ErrNoReplica when the node has no replica, or one that has applied no change.
// The new catalog has the given settings from its first moment.
func (c *Catalog) Bootstrap(ctx context.Context, settings ...Setting) error {
	if !c.parts.Trusted(c.cfg.Node) {
		return errUntrustedReplacement
	}
	// An empty replacement would have no users, and nodes would collect their hosted blobs as garbage.
	r := c.local.current()
	if r == nil || r.machine.View().Index() <= state.NewView().Index() {
		return ErrNoReplica
	}
	return c.replace(ctx, r.machine.View(), false, settings...)
}

// removeState deletes the log and the snapshots of a replica that was given up.
func removeState(dir string) error {
	return errors.Join(os.RemoveAll(filepath.Join(dir, logFile)), os.RemoveAll(filepath.Join(dir, snapshotDir)))
}
