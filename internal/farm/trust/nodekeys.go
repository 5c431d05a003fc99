package trust

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// maxDeletedAtOnce bounds how many records of old nodes are deleted in one go.
const maxDeletedAtOnce = 256

// nodeKeys knows which private key belongs to which node id, so that no node can get a certificate for the id of another one. The
// catalog has the records; voters keep a copy on disk, because certificates must be renewed even without a quorum.
type nodeKeys struct {
	cfg        Config
	records    records
	membership Membership
	dir        directory
	log        *slog.Logger
}

// confirm checks that the catalog has the same key for the node's ID, and stores there that the node gets a new certificate
// now. known is this node's State. confirm skips the write when the record is recent and has the same list of CAs as known.
// It fails with ErrIDTaken when the ID belongs to another key, and when the catalog does not answer.
//
// proven is true when a certificate proves that the ID belongs to the key. confirm then creates a missing record, or fails with
// ErrRevoked if the node was revoked or removed after known. Without proven, it fails with ErrTooOld in three cases: the record is
// missing, its last certificate expired more than RenewGrace ago, or the node was readmitted under the present list of CAs.
func (k *nodeKeys) confirm(ctx context.Context, node string, keyHash [32]byte, known *checkedState, proven bool) error {
	now, err := k.records.catalog.Now(ctx)
	if err != nil {
		return err
	}
	expires := now.Add(k.cfg.Lifetime)
	// The new holder of such an ID has a certificate of the present CA. A restored catalog may have the key of the former one.
	readmitted := known.Readmitted[node].Epoch >= firstEpoch(known.Number)
	for {
		r, index, err := load(ctx, k.records.catalog, nodeKeysKey+node, checkNodeRecord)
		last := time.Unix(0, r.GetExpires())
		switch {
		case err != nil:
			return err
		case index != 0 && !bytes.Equal(r.GetKeySha256(), keyHash[:]):
			return ErrIDTaken
		case !proven && (index == 0 || readmitted || now.Sub(last) > k.cfg.RenewGrace):
			return ErrTooOld
		case index != 0 && r.GetCaNumber() == known.Number && expires.Sub(last) < k.cfg.Lifetime/10: // frequent renewals write nothing
			return nil
		case index == 0:
			if err := k.checkNotRevokedSince(ctx, node, known.Epoch); err != nil {
				return err
			}
			r.KeySha256, r.Joined = keyHash[:], now.UnixNano()
		}
		r.Expires, r.CaNumber = expires.UnixNano(), known.Number
		if err := k.records.putNode(ctx, node, r, index); !errors.Is(err, ErrChanged) {
			return err
		}
	}
}

// checkNotRevokedSince fails with ErrRevoked when the node was revoked or removed after an epoch, also if it was readmitted
// since. It also fails when the catalog does not answer.
func (k *nodeKeys) checkNotRevokedSince(ctx context.Context, node string, epoch uint64) error {
	f, err := k.records.farm(ctx)
	if revokedSince(f, node, epoch) {
		return ErrRevoked
	}
	return err
}

// confirmFromCopy checks a node's key against the copy of the node keys on disk, for use while the catalog does not
// answer. proven says that a certificate proves that the ID belongs to the key. It fails with ErrIDTaken when the copy has
// another key for the ID, with errBusy when it has none and proven is false, and when the file cannot be read.
func (k *nodeKeys) confirmFromCopy(node string, keyHash [32]byte, proven bool) error {
	nodes, err := k.readCopy()
	if err != nil {
		return err
	}
	i := slices.IndexFunc(nodes, func(n *trustpb.NodeKeys_Node) bool { return n.GetId() == node })
	switch {
	case i < 0 && !proven:
		return errBusy
	case i >= 0 && !bytes.Equal(nodes[i].GetKeySha256(), keyHash[:]):
		return ErrIDTaken
	}
	return nil
}

// updateCopy copies the key records of all nodes from the catalog to a file on this node. It first deletes the records
// of nodes that are gone for good. It fails when the catalog does not answer or the file cannot be written.
func (k *nodeKeys) updateCopy(ctx context.Context) error {
	entries, err := k.records.catalog.List(ctx, nodeKeysKey)
	if err != nil {
		return fmt.Errorf("read the keys of nodes: %w", err)
	}
	if entries, err = k.deleteOld(ctx, entries); err != nil {
		return err
	}
	var c trustpb.NodeKeys
	for _, e := range entries {
		if r, err := parseRecord(e.Value, checkNodeRecord); err == nil {
			c.Nodes = append(c.Nodes, &trustpb.NodeKeys_Node{
				Id: strings.TrimPrefix(e.Key, nodeKeysKey), KeySha256: r.GetKeySha256(),
				Joined: r.GetJoined(), Tokens: r.GetTokens(), Inviters: r.GetInviters(),
			})
		}
	}
	slices.SortFunc(c.GetNodes(), func(x, y *trustpb.NodeKeys_Node) int { return cmp.Compare(x.GetId(), y.GetId()) })
	raw, err := proto.MarshalOptions{Deterministic: true}.Marshal(&c)
	if err != nil {
		return fmt.Errorf("encode the keys of nodes: %w", err)
	}
	old, err := k.dir.read(nodeKeysFile)
	if err == nil && bytes.Equal(old, raw) {
		return nil
	}
	return k.dir.write(nodeKeysFile, raw)
}

// deleteOld deletes the catalog's key records of nodes that are gone for good, so that their IDs are free again. One call
// deletes at most maxDeletedAtOnce. entries are all records; left are those that remain. A node is gone for good when it is
// no member now, and its last certificate expired more than RenewGrace and Lifetime ago. Lifetime is added because a voter
// may have renewed the certificate without the catalog. deleteOld fails when the catalog does not answer.
func (k *nodeKeys) deleteOld(ctx context.Context, entries []Entry) (left []Entry, err error) {
	now, err := k.records.catalog.Now(ctx) // a wrong clock on this host must not delete keys
	if err != nil {
		return nil, err
	}
	before := now.Add(-k.cfg.Lifetime - k.cfg.RenewGrace)
	members := k.membership.Members()
	deleted := 0
	for _, e := range entries {
		id := strings.TrimPrefix(e.Key, nodeKeysKey)
		r, parseErr := parseRecord(e.Value, checkNodeRecord)
		old := parseErr == nil && time.Unix(0, r.GetExpires()).Before(before)
		if !old || deleted >= maxDeletedAtOnce || slices.ContainsFunc(members, func(m member.Member) bool { return m.ID == id }) {
			left = append(left, e)
			continue
		}
		switch _, err := k.records.catalog.Swap(ctx, e.Key, nil, e.Index); {
		case errors.Is(err, ErrChanged): // the node is back, or another voter was faster
			left = append(left, e)
		case err != nil:
			return nil, fmt.Errorf("delete the key of %s: %w", id, err)
		default:
			deleted++
		}
	}
	if deleted > 0 {
		k.log.LogAttrs(ctx, slog.LevelInfo, "keys of nodes that are gone for good were deleted", slog.Int("nodes", deleted))
	}
	return left, nil
}

// readCopy returns the node IDs and key hashes in the copy on disk. It returns none when the file is missing or
// damaged, because certificates are proof enough. It fails when the file cannot be read.
func (k *nodeKeys) readCopy() ([]*trustpb.NodeKeys_Node, error) {
	raw, err := k.dir.read(nodeKeysFile)
	if err != nil {
		return nil, err
	}
	c, err := parseRecord(raw, checkNodeKeys)
	if err != nil {
		return nil, nil
	}
	return c.GetNodes(), nil
}

// checkNodeKeys returns errBadRecord unless all IDs and key hashes in a copy are valid.
func checkNodeKeys(c *trustpb.NodeKeys) error {
	for _, n := range c.GetNodes() {
		if pki.CheckName(n.GetId()) != nil || len(n.GetKeySha256()) != 32 {
			return errBadRecord
		}
	}
	return nil
}

// restoreFromCopy writes the node keys from the copy on disk to a catalog that has lost them. It does not change
// records that the catalog has. It skips the keys that the readmitted nodes of known had before their revocation. It fails when
// the file cannot be read or the catalog does not answer.
func (k *nodeKeys) restoreFromCopy(ctx context.Context, known State) error {
	nodes, err := k.readCopy()
	if err != nil {
		return err
	}
	now, err := k.records.catalog.Now(ctx)
	if err != nil {
		return err
	}
	stored, err := k.records.catalog.List(ctx, nodeKeysKey)
	if err != nil {
		return fmt.Errorf("read the keys of nodes: %w", err)
	}
	for _, n := range nodes {
		if slices.ContainsFunc(stored, func(e Entry) bool { return e.Key == nodeKeysKey+n.GetId() }) {
			continue // a refused write takes as long as any other
		}
		if revocation, ok := known.Readmitted[n.GetId()]; ok && n.GetJoined() <= revocation.At.UnixNano() {
			continue // a voter can get a State without the catalog, so its copy may be older
		}
		r := &trustpb.NodeRecord{
			KeySha256: n.GetKeySha256(), Expires: now.Add(k.cfg.Lifetime).UnixNano(),
			Joined: cmp.Or(n.GetJoined(), now.UnixNano()), Tokens: n.GetTokens(), Inviters: n.GetInviters(), // a copy of v0.1.0 has none of these
		}
		err := k.records.putNode(ctx, n.GetId(), r, 0)
		if err != nil && !errors.Is(err, ErrChanged) {
			return err
		}
	}
	return nil
}

// removeCopy deletes the copy on disk.
func (k *nodeKeys) removeCopy() error { return k.dir.remove(nodeKeysFile) }
