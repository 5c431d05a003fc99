package catalog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/support/sleep"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// Errors returned by Restore.
var (
	// ErrQuorum means that the catalog has a quorum and contains user data. Replacing it requires RestoreOptions.Force.
	ErrQuorum = errors.New("the catalog has a quorum, so it was not replaced")
	// ErrHolderUnreachable means that a server with the catalog is unreachable. The catalog may still be available on
	// the other side of a network partition.
	ErrHolderUnreachable = errors.New(
		"has the catalog, but is unreachable from this server: check the network, or use --force to restore anyway")
	// ErrUnreadableReplica means that a replica, possibly the newest, is inaccessible, for example because of a lock or
	// file permissions.
	ErrUnreadableReplica = errors.New("cannot read its replica, which may be intact: " +
		"run `p2pctl status` for details, or use --force to restore anyway")
	// ErrNothingToRestore means that no reachable server has a catalog, so recovery requires a backup.
	ErrNothingToRestore = errors.New(
		"no reachable server has a catalog to restore from: specify a backup file, or use --empty")
)

// RestoreOptions select what Restore restores from. The default is the newest replica on any reachable server. If no
// user has written to that replica, a catalog that was set aside is preferred.
type RestoreOptions struct {
	Backup   io.Reader // the output of Backup, or nil
	SetAside bool      // use the catalog that SetAside has kept
	Empty    bool      // start without content
	Force    bool      // replace the catalog even if it has a quorum and user data
	Settings []Setting // written to the new catalog before it starts
}

// Restored describes the result of Restore.
type Restored struct {
	Source  string // where the content came from, for the operator
	Content View
	Damage  string // what was wrong with the source, or ""
	Skipped uint64 // unreadable log entries; more may be lost if the end of the log was unreadable
}

// Restore bootstraps a new catalog on this server and blocks until the server is its leader. The new catalog replaces
// every catalog that servers have or nodes remember. All nodes switch to it, including nodes that reconnect later, and
// each server keeps a backup of its old replica.
//
// Nothing has changed if the error is ErrQuorum, ErrHolderUnreachable, ErrUnreadableReplica, ErrNothingToRestore,
// ErrSnapshotInvalid or, on an agent, oci.ErrDenied.
func (c *Catalog) Restore(ctx context.Context, o RestoreOptions) (Restored, error) {
	if !c.cfg.Server {
		return Restored{}, errAgent
	}
	replies := c.members.helloAll(ctx, c.serversToPoll(true))
	replies[c.cfg.Node] = c.hello()
	if name := c.unreachableHolder(); name != "" && !o.Force {
		return Restored{}, fmt.Errorf("server %s %w", name, ErrHolderUnreachable)
	}
	replaced := slices.Collect(maps.Keys(c.missingCatalogs()))
	for node, reply := range replies {
		if reply.GetLeader() == node && reply.GetWritten() && !o.Force && c.hasQuorum(ctx, reply) {
			return Restored{}, ErrQuorum
		}
		replaced = append(replaced, reply.GetCatalog())
		replaced = append(replaced, reply.GetReplaced()...)
	}

	from, err := c.contentFor(ctx, o, replies)
	if err != nil {
		return Restored{}, fmt.Errorf("restore catalog: %w", err)
	}
	if attachment := from.Content.Attachment(); len(attachment) > 0 && c.parts.RestoreAttachment != nil {
		if err := c.parts.RestoreAttachment(attachment); err != nil {
			return Restored{}, fmt.Errorf("restore catalog: %w", err)
		}
	}
	content := from.Content.Replacing(replaced, o.Settings...)
	if err := ctx.Err(); err != nil { // the replies may be incomplete
		return Restored{}, err
	}
	if err := c.local.change(ctx, func() error { return c.bootstrap(ctx, content) }); err != nil {
		return Restored{}, fmt.Errorf("restore catalog: %w", err)
	}
	for c.route().leader == "" {
		if err := sleep.For(ctx, retryDelay); err != nil {
			return Restored{}, err
		}
	}
	c.pollVoters()
	return from, nil
}

// hasQuorum reports whether a majority of the voters in the leader's reply responds now. The leader itself needs
// seconds to notice that it has lost its quorum.
func (c *Catalog) hasQuorum(ctx context.Context, leader *catalogpb.HelloReply) bool {
	replies := c.probe(ctx, leader.GetServers())
	voters, responsive := 0, 0
	for _, s := range leader.GetServers() {
		reply := replies[s.GetNode()]
		voters += b2i(s.GetVoter())
		responsive += b2i(s.GetVoter() && hostsReplica(reply, s) && reply.GetApplied() > 0)
	}
	return responsive >= quorumOf(voters)
}

// contentFor returns the content that the options select for a restore. replies holds the Hello replies of all
// reachable servers, by node ID.
func (c *Catalog) contentFor(
	ctx context.Context, o RestoreOptions, replies map[string]*catalogpb.HelloReply,
) (Restored, error) {
	if o.Empty {
		return Restored{Source: "an empty catalog", Content: state.NewView()}, nil
	}
	if o.Backup != nil {
		content, err := state.ReadSnapshot(o.Backup)
		return Restored{Source: "the backup", Content: content}, err
	}
	for node, reply := range replies {
		if reply.GetProblem() != "" && reply.GetLast() == 0 && !o.Force {
			return Restored{}, fmt.Errorf("server %s %w", c.members.nameOf(node), ErrUnreadableReplica)
		}
	}
	newest := newestReplica(bestCatalog(c.visibleCatalogs()), replies)
	if o.SetAside || !newest.GetWritten() {
		from, err := c.newestSetAside(ctx, slices.Sorted(maps.Keys(replies)))
		if o.SetAside || !errors.Is(err, ErrNothingToRestore) {
			return from, err
		}
		// Restoring an empty catalog makes sense only to regain a quorum.
		if newest == nil || c.hasQuorum(ctx, newest) {
			return Restored{}, ErrNothingToRestore
		}
	}
	content, err := c.lastStateOf(ctx, newest.GetNode(), false)
	from := Restored{Source: "the replica of server " + c.members.nameOf(newest.GetNode()), Content: content}
	if isSalvageable(newest) {
		from.Damage, from.Skipped = newest.GetProblem(), newest.GetSkipped()
	}
	return from, err
}

// isSalvageable reports whether a reply describes a damaged replica in which users' content is readable.
func isSalvageable(reply *catalogpb.HelloReply) bool {
	return reply.GetApplied() == 0 && reply.GetWritten()
}

// newestReplica returns the reply from the server with the most up-to-date log for catalog, or nil. A damaged replica
// is chosen only if it has more readable entries. If no replica is running, catalog is "" and damaged replicas of any
// catalog are considered.
func newestReplica(catalog string, replies map[string]*catalogpb.HelloReply) *catalogpb.HelloReply {
	var newest *catalogpb.HelloReply
	for _, reply := range replies {
		if reply.GetCatalog() != catalog || reply.GetApplied() == 0 {
			continue
		}
		// Compare terms first, as Raft elections do: a former leader may have a long log that was never committed.
		order := cmp.Or(cmp.Compare(reply.GetLastTerm(), newest.GetLastTerm()),
			cmp.Compare(reply.GetLast(), newest.GetLast()))
		if newest == nil || order > 0 {
			newest = reply
		}
	}
	for _, reply := range replies {
		isWanted := catalog == "" || reply.GetCatalog() == catalog
		hasMore := reply.GetLast()-reply.GetSkipped() > newest.GetLast()-newest.GetSkipped()
		if isWanted && isSalvageable(reply) && hasMore && reply.GetLastTerm() >= newest.GetLastTerm() {
			newest = reply
		}
	}
	return newest
}

// newestSetAside fetches the catalogs that the servers have set aside, and returns the one that changed last.
func (c *Catalog) newestSetAside(ctx context.Context, servers []string) (Restored, error) {
	var newest Restored
	for _, node := range servers {
		content, err := c.lastStateOf(ctx, node, true)
		if errors.Is(err, ErrNothingToRestore) {
			continue
		}
		if err != nil {
			return Restored{}, fmt.Errorf("call server %s: %w", c.members.nameOf(node), err)
		}
		if newest.Source == "" || content.Time().After(newest.Content.Time()) {
			newest.Source = "the catalog that server " + c.members.nameOf(node) + " has set aside"
			newest.Content = content
		}
	}
	if newest.Source == "" {
		return Restored{}, ErrNothingToRestore
	}
	return newest, nil
}
