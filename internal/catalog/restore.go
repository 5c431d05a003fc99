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
	// ErrHolderUnreachable means that a server that stores the catalog is unreachable. The catalog may still be
	// available on the other side of a network partition.
	ErrHolderUnreachable = errors.New(
		"has the catalog, but is unreachable from this server: check the network, or use --force to restore anyway")
	// ErrUnreadableReplica means that a server cannot read its replica, for example because of a lock or file
	// permissions. That replica may be the newest.
	ErrUnreadableReplica = errors.New("cannot read its replica, which may be intact: " +
		"run `p2pctl status` for details, or use --force to restore anyway")
	// ErrNotEmpty means that RestoreOptions.IfEmpty is set, and that a server has a replica with user data.
	ErrNotEmpty = errors.New("a server has a catalog with user data")
	// ErrNothingToRestore means that no reachable server has a catalog, so recovery requires a backup.
	ErrNothingToRestore = errors.New(
		"no reachable server has a catalog to restore from: specify a backup file, or use --empty")
)

// RestoreOptions configures Restore. By default, Restore uses the newest replica on any reachable server. If that
// replica has no user data, Restore first looks for an old catalog saved by the SetAside function.
type RestoreOptions struct {
	Backup   io.Reader // the output of Backup, or nil
	SetAside bool      // restore the old catalog saved by the SetAside function
	Empty    bool      // start without content
	Force    bool      // replace the catalog even if it has a quorum and user data
	Settings []Setting // written to the new catalog before it starts
	// IfEmpty restores only if the servers have formed a catalog, and none of their replicas may have user data. It
	// protects a catalog that has merely lost its quorum, or that this server has not found yet.
	IfEmpty bool
	// DropUnused omits the blobs of Backup that no manifest references. They would count as lost unless they are
	// restored too.
	DropUnused bool
	// CheckUndo, if set, is called for each later version of the backup's catalog that a server has, unless Force is
	// true. If it returns an error, Restore makes no changes and returns that error.
	CheckUndo func(backup, later View) error
}

// Restored describes the result of Restore.
type Restored struct {
	Source  string // human-readable origin of Content
	Content View
	Damage  string // description of any damage to the source
	Skipped uint64 // number of unreadable log entries; a lower bound if the end of the log is unreadable
}

// Restore bootstraps a new catalog on this server and blocks until the server becomes its leader. The new catalog
// replaces all existing catalogs. Every node switches to it, including nodes that reconnect later, and each server
// keeps a backup of its old replica.
//
// Restore has made no changes if it returns ErrQuorum, ErrHolderUnreachable, ErrUnreadableReplica, ErrNothingToRestore,
// ErrNotEmpty or ErrSnapshotInvalid. On an agent, it does nothing and returns oci.ErrDenied.
func (c *Catalog) Restore(ctx context.Context, o RestoreOptions) (Restored, error) {
	if !c.cfg.Server {
		return Restored{}, errAgent
	}

	replies := c.members.helloAll(ctx, c.serversToPoll(true))
	replies[c.cfg.Node] = c.hello()
	if o.IfEmpty {
		if err := c.checkEmpty(replies); err != nil {
			return Restored{}, err
		}
	}

	inUse := c.checkUnused(ctx, o, replies)
	if inUse != nil && o.Backup == nil {
		return Restored{}, inUse
	}

	from, err := c.contentFor(ctx, o, replies)
	if err != nil {
		return Restored{}, cmp.Or(inUse, fmt.Errorf("restore catalog: %w", err))
	}

	replaced := slices.Collect(maps.Keys(c.missingCatalogs()))
	for _, reply := range replies {
		replaced = append(replaced, reply.GetCatalog())
		replaced = append(replaced, reply.GetReplaced()...)
	}

	for _, later := range c.laterVersions(ctx, o, from.Content, replies) {
		if !o.Force && o.CheckUndo != nil {
			if err := o.CheckUndo(from.Content, later); err != nil {
				return Restored{}, errors.Join(inUse, err) // list the changes before the operator resorts to Force
			}
		}
		replaced = append(replaced, later.Replaced()...) // it may have been set aside, and so be missing from replies
	}
	if inUse != nil {
		return Restored{}, inUse
	}

	if attachment := from.Content.Attachment(); len(attachment) > 0 && c.deps.RestoreAttachment != nil {
		if err := c.deps.RestoreAttachment(attachment); err != nil {
			return Restored{}, fmt.Errorf("restore catalog: %w", err)
		}
	}

	content := from.Content.Replacing(replaced, o.Settings...)
	if err := ctx.Err(); err != nil { // the poll above may have been interrupted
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

	c.pollServers()
	return from, nil
}

// checkEmpty implements RestoreOptions.IfEmpty. It returns ErrNotEmpty, or ErrNoQuorum while there is no catalog yet.
func (c *Catalog) checkEmpty(replies map[string]*catalogpb.HelloReply) error {
	for _, reply := range replies {
		if reply.GetWritten() || isUnreadable(reply) {
			return ErrNotEmpty
		}
	}
	if s := c.Status(); s.State == WaitingForCatalog {
		return fmt.Errorf("%w: %s", ErrNoQuorum, s.Problem)
	}
	return nil
}

// isUnreadable reports whether reply describes a replica of which nothing could be read.
func isUnreadable(reply *catalogpb.HelloReply) bool {
	return reply.GetProblem() != "" && reply.GetLast() == 0
}

// checkUnused returns ErrHolderUnreachable or ErrQuorum if the current catalog may still be in use, unless o.Force is
// set.
func (c *Catalog) checkUnused(ctx context.Context, o RestoreOptions, replies map[string]*catalogpb.HelloReply) error {
	if o.Force {
		return nil
	}
	if name := c.unreachableHolder(); name != "" {
		return fmt.Errorf("server %s %w", name, ErrHolderUnreachable)
	}

	for node, reply := range replies {
		if reply.GetLeader() == node && reply.GetWritten() && c.hasQuorum(ctx, reply) {
			return ErrQuorum
		}
	}
	return nil
}

// laterVersions returns the servers' current catalog and the catalog that they have set aside, provided that each is
// related to o.Backup and not older. It ignores errors, because a broken server must not prevent the use of a backup.
func (c *Catalog) laterVersions(
	ctx context.Context, o RestoreOptions, backup View, replies map[string]*catalogpb.HelloReply,
) (later []View) {
	if o.Backup == nil {
		return nil
	}

	for _, setAside := range []bool{false, true} {
		own, err := c.contentFor(ctx, RestoreOptions{SetAside: setAside, Force: true}, replies)
		if err != nil || own.Content.Time().Before(backup.Time()) {
			continue
		}
		if slices.ContainsFunc(own.Content.Replaced(), backup.HasReplaced) {
			later = append(later, own.Content)
		}
	}
	return later
}

// hasQuorum probes the voters listed in the leader's reply and reports whether a majority respond. The reply alone is
// not enough, because a leader takes several seconds to detect that it has lost quorum.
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

// contentFor loads the content to restore from the source that o selects. replies holds each reachable server's Hello
// reply, keyed by node ID.
func (c *Catalog) contentFor(
	ctx context.Context, o RestoreOptions, replies map[string]*catalogpb.HelloReply,
) (Restored, error) {
	if o.Empty {
		return Restored{Source: "an empty catalog", Content: state.NewView()}, nil
	}
	if o.Backup != nil {
		content, err := state.ReadSnapshot(o.Backup)
		if err == nil && o.DropUnused {
			content = content.WithoutUnusedLinks()
		}
		return Restored{Source: "the backup", Content: content}, err
	}

	for node, reply := range replies {
		if isUnreadable(reply) && !o.Force {
			return Restored{}, fmt.Errorf("server %s %w", c.members.nameOf(node), ErrUnreadableReplica)
		}
	}

	newest := newestReplica(bestCatalog(c.visibleCatalogs()), replies)
	if o.SetAside || !newest.GetWritten() {
		from, err := c.newestSetAside(ctx, slices.Sorted(maps.Keys(replies)))
		if o.SetAside || !errors.Is(err, ErrNothingToRestore) {
			return from, err
		}

		// There is no user data to recover, so a restore is useful only to regain a lost quorum.
		if newest == nil || c.hasQuorum(ctx, newest) {
			return Restored{}, ErrNothingToRestore
		}
	}

	content, err := c.lastStateOf(ctx, newest.GetNode(), false)
	from := Restored{Source: "the replica of server " + c.members.nameOf(newest.GetNode()), Content: content}
	if isSalvageable(newest) {
		from.Damage = newest.GetProblem()
		from.Skipped = newest.GetSkipped()
	}
	return from, err
}

// isSalvageable reports whether reply describes a damaged replica that still contains readable user data.
func isSalvageable(reply *catalogpb.HelloReply) bool {
	return reply.GetApplied() == 0 && reply.GetWritten()
}

// newestReplica returns the reply that describes the given catalog's most up-to-date replica, or nil if there is none.
// A damaged replica is chosen over a running replica only if it has more readable entries. If catalog is "", damaged
// replicas of any catalog are considered.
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

// newestSetAside returns the most recently modified catalog that SetAside has saved on any of the servers.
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
