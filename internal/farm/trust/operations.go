package trust

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// manyRevoked is the number of revocations at which dropOldRevocations begins to delete expired ones.
const manyRevoked = 256

// operations implements an operator's commands that change the farm's trust, except those for tokens. Each command changes the
// catalog and then sends the new State to all members.
type operations struct {
	cfg        Config
	creds      *credentials
	ca         *caStore
	records    records
	tokens     *tokens
	nodeKeys   *nodeKeys
	replica    *replica
	membership Membership
	log        *slog.Logger

	next atomic.Pointer[signer] // made by NewCA for ReplaceCA
}

// A RevocationReport lists the tokens that Revoke has deleted, and the facts that the operator should check.
type RevocationReport struct {
	// Tokens were deleted: the node had created them, or joined with them.
	Tokens []TokenInfo
	// Invited are the other nodes that have joined with a token of the node, or with the same token. They are still members.
	Invited []InvitedNode
	// WasTrusted says that the node had the right to vote. WasVoter says that it was a voter: whoever has its disk has the key
	// of the farm's CA, until ReplaceCA.
	WasTrusted, WasVoter bool
	// Unlisted says that the list of revocations was full. The node cannot renew, but members accept it until ReplaceCA.
	Unlisted bool
	// Missed is the number of members that could not be reached. They learn of the revocation by gossip.
	Missed int
}

// An InvitedNode is a node that has joined with a token.
type InvitedNode struct {
	ID     string
	Joined time.Time
}

// Revoke excludes a node from the farm: members close their connections with it, its certificate becomes invalid, and
// it can neither renew nor join before Readmit. It loses its trust, its tokens are deleted, and the gossip key is
// replaced, because the node knows it. When Revoke returns, the revocation is in effect on all members that can be
// reached. The node need not be a member. If the report says Unlisted, the node stays a member until ReplaceCA.
//
// Revoke fails for this node itself and for an invalid ID, when this node is not trusted, when the catalog does not
// answer, and when the catalog belongs to another farm. After an error the node may be revoked while its tokens remain.
// Call Revoke again then.
func (o *operations) Revoke(ctx context.Context, node string) (RevocationReport, error) {
	if err := errors.Join(o.mayChange(), o.checkOther(node)); err != nil {
		return RevocationReport{}, fmt.Errorf("revoke node %.64q: %w", node, err)
	}
	report, err := o.revoke(ctx, node)
	if err != nil {
		return report, fmt.Errorf("revoke node %s: %w", node, err)
	}
	o.log.LogAttrs(ctx, slog.LevelWarn, "node revoked", slog.String("peer", node),
		slog.Int("tokens_deleted", len(report.Tokens)), slog.Int("nodes_invited", len(report.Invited)), slog.Int("members_missed", report.Missed))
	if report.Unlisted {
		o.log.LogAttrs(ctx, slog.LevelError, "the list of revocations is full: the node is a member until the CA is replaced", slog.String("peer", node))
	}
	if report.WasVoter {
		o.log.LogAttrs(ctx, slog.LevelError, "the revoked node was a voter: whoever has its disk can issue certificates of this farm", slog.String("peer", node))
	}
	return report, nil
}

// revoke stores a node's revocation in the catalog, removes its trust, and sends the new State to all members. Except in
// mode FromFiles, it also requests a new gossip key and deletes the node's tokens. When the list of revocations is full, it calls
// storeUnlisted and requests no gossip key; in mode FromFiles it fails then. It also fails when the catalog does not answer or
// belongs to another farm; the revocation may then be in effect already.
func (o *operations) revoke(ctx context.Context, node string) (RevocationReport, error) {
	report := RevocationReport{WasVoter: o.cfg.Mode != FromFiles && o.membership.IsVoter(node)}
	var err error
	report.WasTrusted, err = o.storeRevocation(ctx, node)
	if errors.Is(err, errListFull) && o.cfg.Mode != FromFiles {
		report.Unlisted, err = true, o.storeUnlisted(ctx, node)
	}
	if err != nil {
		return report, err
	}
	report.Missed = o.replica.publish(ctx) // first: until then the node can create other tokens
	if o.cfg.Mode != FromFiles {
		err = o.undoInvitations(ctx, node, &report)
	}
	return report, err
}

// storeRevocation revokes a node in the catalog and removes its trust, unless it is revoked already. Except in mode FromFiles,
// it also requests a new gossip key. It fails with errListFull, and when the catalog does not answer or belongs to another farm.
func (o *operations) storeRevocation(ctx context.Context, node string) (wasTrusted bool, err error) {
	if err := o.restoreCatalog(ctx); err != nil {
		return false, err
	}
	now, err := o.records.catalog.Now(ctx)
	if err != nil {
		return false, err
	}
	_, err = o.records.changeFarm(ctx, func(f *trustpb.FarmRecord, exists bool) (edit, error) {
		switch {
		case !exists && o.cfg.Mode != FromFiles:
			return keep, errNotFounded
		case revokes(f, node):
			return keep, nil
		}
		wasTrusted = slices.Contains(f.GetTrusted(), node)
		o.dropOldRevocations(ctx, f, now)
		distrust(f, node)
		if o.cfg.Mode != FromFiles {
			requestRotation(f)
		}
		return put, addRevocation(f, &trustpb.Revocation{Node: node, At: now.UnixNano(), Epoch: f.GetEpoch() + 1}, fullForRevocations)
	})
	return wasTrusted, err
}

// storeUnlisted voids a node's key in the catalog and removes its trust. That needs no room in the list of revocations. The
// node's last certificate stays valid until it expires or the CA is replaced. storeUnlisted fails when the catalog does not answer.
func (o *operations) storeUnlisted(ctx context.Context, node string) error {
	now, err := o.records.catalog.Now(ctx)
	if err != nil {
		return err
	}
	if err := o.records.voidKey(ctx, node, now.Add(o.cfg.Lifetime)); err != nil {
		return err
	}
	_, err = o.records.changeFarm(ctx, func(f *trustpb.FarmRecord, exists bool) (edit, error) {
		if !exists {
			return keep, errNotFounded
		}
		distrust(f, node)
		return put, nil // also without a change: voters copy the keys to disk in each new epoch
	})
	return err
}

// deleteTokens deletes the tokens that a node has created and those that it has joined with, and returns them. joined has
// the ids of the latter, also of deleted ones. It fails when the catalog does not answer.
func (o *operations) deleteTokens(ctx context.Context, node string) (deleted []TokenInfo, joined []string, err error) {
	own, _, err := load(ctx, o.records.catalog, nodeKeysKey+node, checkNodeRecord)
	if err != nil {
		return nil, nil, err
	}
	deleted, err = o.tokens.deleteOf(ctx, node, own.GetTokens())
	return deleted, own.GetTokens(), err
}

// undoInvitations deletes the tokens that a node has created or joined with, and puts them and the nodes that have joined
// with them into the report. Those nodes stay members. It fails when the catalog does not answer.
func (o *operations) undoInvitations(ctx context.Context, node string, report *RevocationReport) error {
	deleted, joined, err := o.deleteTokens(ctx, node)
	report.Tokens = deleted
	if err != nil {
		return err
	}
	for _, token := range deleted { // a node that was removed has no record that names them
		joined = append(joined, token.ID)
	}
	entries, err := o.records.catalog.List(ctx, nodeKeysKey) // after the tokens are deleted, so that none is missing
	if err != nil {
		return fmt.Errorf("read the keys of nodes: %w", err)
	}
	for _, e := range entries {
		id := strings.TrimPrefix(e.Key, nodeKeysKey)
		r, err := parseRecord(e.Value, checkNodeRecord)
		sameToken := slices.ContainsFunc(r.GetTokens(), func(token string) bool { return slices.Contains(joined, token) })
		if err != nil || id == node || !sameToken && !slices.Contains(r.GetInviters(), node) {
			continue
		}
		report.Invited = append(report.Invited, InvitedNode{ID: id, Joined: time.Unix(0, r.GetJoined())})
	}
	slices.SortFunc(report.Invited, func(x, y InvitedNode) int { return cmp.Or(x.Joined.Compare(y.Joined), cmp.Compare(x.ID, y.ID)) })
	return nil
}

// checkOther returns an error unless node is a valid id of another node.
func (o *operations) checkOther(node string) error {
	if err := pki.CheckName(node); err != nil {
		return fmt.Errorf("the id %w", err)
	}
	if node == o.creds.id {
		return errors.New("it is this one: do it from another node")
	}
	return nil
}

// restoreCatalog writes this node's State to the catalog if the catalog was lost or has an older one. Call it before a
// change, which would give the catalog a newer epoch. It does nothing on a node without the farm's CA, except in mode
// FromFiles. It fails when the catalog belongs to another farm or does not answer.
func (o *operations) restoreCatalog(ctx context.Context) error {
	if alarm := o.replica.otherFarm(); alarm != "" {
		return errors.New(alarm)
	}
	signer, known := o.ca.get(), o.creds.State()
	if known.Epoch == 0 || signer == nil && o.cfg.Mode != FromFiles {
		return nil
	}
	_, err := o.records.restore(ctx, o.nodeKeys, signer, known)
	return err
}

// dropOldRevocations deletes old entries from the revocations in f. An entry is old when no certificate from before it can be
// renewed. now is the catalog's time.
//
// It deletes all old entries of readmitted nodes. It keeps a revoked node while the catalog has its key, because the key alone can
// get a certificate. It keeps all revoked nodes when f has fewer than manyRevoked entries, and when it cannot read the keys. It also
// keeps them in mode FromFiles, where certificates can have any lifetime.
func (o *operations) dropOldRevocations(ctx context.Context, f *trustpb.FarmRecord, now time.Time) {
	var joined []string
	many := len(f.GetRevoked()) >= manyRevoked && o.cfg.Mode != FromFiles
	if many {
		var err error
		joined, err = o.JoinedNodes(ctx)
		many = err == nil
	}
	before := o.cfg.oldestRevocation(now).UnixNano()
	f.Revoked = slices.DeleteFunc(f.GetRevoked(), func(r *trustpb.Revocation) bool {
		return r.GetAt() < before && (r.GetReadmitted() || many && !slices.Contains(joined, r.GetNode()))
	})
}

// Readmit lets a node join again, with a new token and with any key. The node loses its trust. Its old certificates become
// invalid, even if it was not revoked, because another host may take the ID. In mode FromFiles Readmit only ends the revocation:
// the node keeps its certificate.
//
// Readmit fails with ErrUnknownNode when the farm does not know the ID. It also fails for this node itself, for an invalid ID, when
// this node is not trusted, when the list of revocations is full, and when the catalog does not answer. After an error the node
// may be revoked; call Readmit again then.
func (o *operations) Readmit(ctx context.Context, node string) error {
	err := errors.Join(o.mayChange(), o.checkOther(node))
	if err == nil && o.cfg.Mode != FromFiles {
		err = o.revokeIfJoined(ctx, node)
	}
	if err == nil {
		err = o.freeID(ctx, node, true)
	}
	if err != nil {
		return fmt.Errorf("readmit node %.64q: %w", node, err)
	}
	o.log.LogAttrs(ctx, slog.LevelWarn, "node readmitted", slog.String("peer", node))
	o.replica.publish(ctx)
	return nil
}

// revokeIfJoined revokes a node in the catalog if it has a key there or is trusted. The node's tokens stay. A revoked node
// gets no certificate while freeID runs. revokeIfJoined fails when the catalog does not answer.
func (o *operations) revokeIfJoined(ctx context.Context, node string) error {
	_, index, err := load(ctx, o.records.catalog, nodeKeysKey+node, anyRecord[*trustpb.NodeRecord])
	if err == nil && (index != 0 || o.creds.IsTrusted(node)) {
		_, err = o.storeRevocation(ctx, node)
	}
	return err
}

// freeID lets another key join with a node's ID. It calls tokens.forgetNode, deletes the node's key in the catalog, and removes the
// node's trust. The trust comes last, because nobody can take a trusted ID. With readmit, freeID also ends the node's revocation.
// It fails with ErrUnknownNode when the catalog has no key, revocation or trust for the node. It also fails when the catalog does
// not answer; the caller may then retry.
func (o *operations) freeID(ctx context.Context, node string, readmit bool) error {
	if o.cfg.Mode != FromFiles {
		own, _, err := load(ctx, o.records.catalog, nodeKeysKey+node, anyRecord[*trustpb.NodeRecord])
		if err != nil {
			return err
		}
		if err := o.tokens.forgetNode(ctx, node, own.GetTokens()); err != nil {
			return err
		}
	}
	known := false
	_, err := change(ctx, o.records.catalog, nodeKeysKey+node, anyRecord, func(_ *trustpb.NodeRecord, exists bool) (edit, error) {
		if !exists {
			return keep, nil
		}
		known = true
		return remove, nil
	})
	if err != nil {
		return err
	}
	_, err = o.records.changeFarm(ctx, func(f *trustpb.FarmRecord, _ bool) (edit, error) {
		trusted := slices.Contains(f.GetTrusted(), node)
		if !known && !trusted && !slices.ContainsFunc(f.GetRevoked(), func(r *trustpb.Revocation) bool { return r.GetNode() == node }) {
			return keep, ErrUnknownNode
		}
		if revoked := revokes(f, node); revoked && !readmit || !revoked && !trusted { // a revoked node has no trust
			return keep, nil
		}
		distrust(f, node)
		for _, r := range f.GetRevoked() {
			r.Readmitted = r.GetReadmitted() || r.GetNode() == node
		}
		if o.cfg.Mode == FromFiles {
			f.Revoked = slices.DeleteFunc(f.GetRevoked(), func(r *trustpb.Revocation) bool { return r.GetNode() == node })
		}
		return put, nil
	})
	return err
}

// RotateGossipKey requests a new gossip key for the farm. It returns when the request is in the catalog. The voters
// then replace the key in three steps, which takes seconds, or up to half a minute for each step when members do not
// answer. It fails in mode FromFiles, before the farm is founded, when this node is not trusted, and when the catalog
// does not answer.
func (o *operations) RotateGossipKey(ctx context.Context) error {
	if o.cfg.Mode == FromFiles {
		return errors.New("replace the gossip key: it comes from a file")
	}
	if err := o.mayChange(); err != nil {
		return fmt.Errorf("replace the gossip key: %w", err)
	}
	_, err := o.records.changeFarm(ctx, func(f *trustpb.FarmRecord, exists bool) (edit, error) {
		if !exists {
			return keep, errNotFounded
		}
		requestRotation(f)
		return put, nil
	})
	if err != nil {
		return fmt.Errorf("replace the gossip key: %w", err)
	}
	o.replica.publish(ctx)
	return nil
}

// OutdateBackups raises the epoch of the State, and sends the State to all members. Call it after a backup of the catalog. Voters
// recognize a restored backup only by its older epoch, and a join does not raise the epoch. It fails when the catalog lacks this
// node's State or does not answer.
func (o *operations) OutdateBackups(ctx context.Context) error {
	err := o.replica.whenFounded(ctx, func() error {
		known := o.creds.state.Load().Epoch // read first: the catalog must be at least as new
		_, err := o.records.changeFarm(ctx, func(f *trustpb.FarmRecord, exists bool) (edit, error) {
			if !exists || f.GetEpoch() < known {
				return keep, errNotFounded
			}
			return put, nil
		})
		return err
	})
	if err != nil {
		return fmt.Errorf("raise the epoch after a backup: %w", err)
	}
	o.replica.publish(ctx)
	return nil
}
