package trust

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// RemoveNode invalidates the certificates of a node. Use it when the node's host is gone for good. The node loses its trust; with a new token it
// can join again. Unlike Revoke, it keeps the tokens and the gossip key that the node knows: nobody else has its disk. A revoked
// node stays revoked.
//
// It fails with ErrUnknownNode when the farm does not know the ID, for this node itself, for an invalid ID, when this node is not
// trusted, in mode FromFiles, when the list of revocations is full, and when the catalog does not answer. After an error the node
// may be unable to renew, and RemoveNode can be called again.
func (o *operations) RemoveNode(ctx context.Context, node string) error {
	err := errors.Join(o.mayChange(), o.checkOther(node))
	if o.cfg.Mode == FromFiles {
		err = errors.New("its certificate comes from a file")
	}
	revoked := false
	if err == nil { // first: otherwise the node could get a certificate that is newer than the removal
		err = o.records.voidKey(ctx, node, time.Time{})
	}
	if err == nil {
		revoked, err = o.voidCertificates(ctx, node)
	}
	if err == nil && !revoked {
		err = o.freeID(ctx, node, false)
	}
	if err != nil {
		return fmt.Errorf("remove node %.64q: %w", node, err)
	}
	o.log.LogAttrs(ctx, slog.LevelWarn, "node removed", slog.String("peer", node))
	o.replica.publish(ctx)
	return nil
}

// JoinedNodes returns the IDs of all nodes whose keys are in the catalog. It fails when the catalog refuses or does not answer.
func (o *operations) JoinedNodes(ctx context.Context) ([]string, error) {
	entries, err := o.records.catalog.List(ctx, nodeKeysKey)
	if err != nil {
		return nil, fmt.Errorf("list the nodes: %w", err)
	}
	ids := make([]string, len(entries))
	for i, e := range entries {
		ids[i] = strings.TrimPrefix(e.Key, nodeKeysKey)
	}
	return ids, nil
}

// voidCertificates writes to the catalog that the certificates of a node that were issued until now are void. It changes nothing
// for a node without a valid certificate, and reports whether the node is revoked. It fails with errListFull, when the farm has no record,
// and when the catalog does not answer.
func (o *operations) voidCertificates(ctx context.Context, node string) (revoked bool, err error) {
	_, joined, err := load(ctx, o.records.catalog, nodeKeysKey+node, checkNodeRecord)
	if err != nil {
		return false, err
	}
	now, err := o.records.catalog.Now(ctx)
	if err != nil {
		return false, err
	}
	_, err = o.records.changeFarm(ctx, func(f *trustpb.FarmRecord, exists bool) (edit, error) {
		revoked = revokes(f, node)
		switch {
		case !exists:
			return keep, errNotFounded
		case revoked, joined == 0 && !slices.Contains(f.GetTrusted(), node): // it has no valid certificate
			return keep, nil
		}
		o.dropOldRevocations(ctx, f, now)
		return put, addRevocation(f, &trustpb.Revocation{Node: node, At: now.UnixNano(), Epoch: f.GetEpoch() + 1, Readmitted: true}, fullForRemovals)
	})
	return revoked, err
}
