package trust

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"

	trustpb "github.com/pullonce/pullonce/proto/trust"
)

const (
	// DefaultTrusted is the number of nodes that become trusted in a new farm without an operator: its first ones.
	DefaultTrusted = 5
	// MaxTrusted is the largest number of trusted nodes in a farm.
	MaxTrusted = 256
)

var (
	// ErrUnknownNode is returned when the catalog does not know a node's id: the node has never joined, or its record was deleted.
	ErrUnknownNode = errors.New("no node with this id has joined the farm")
	// ErrNotTrusted is returned when this node is not trusted, and so may not change the farm's trust.
	ErrNotTrusted = errors.New("this node is not trusted by the farm: run the command on a trusted one; p2pctl node ls shows them")
)

// trustJoined makes a node that joins trusted in the farm's record f, which the caller stores, and reports whether it has changed f.
// byToken says that the node's token grants trust; otherwise the node uses up one of f.TrustedPlaces. trustJoined changes nothing
// when the node is trusted already or distrusted, and when f has MaxTrusted trusted nodes. Without byToken it also changes nothing
// when TrustedPlaces is 0 or f has any distrusted node.
func trustJoined(f *trustpb.FarmRecord, node string, byToken bool) bool {
	if slices.Contains(f.GetTrusted(), node) || slices.Contains(f.GetDistrusted(), node) || len(f.GetTrusted()) >= MaxTrusted {
		return false
	}
	if !byToken {
		if f.GetTrustedPlaces() == 0 || len(f.GetDistrusted()) > 0 { // v0.1.0 has kept the places when it removed trust
			return false
		}
		f.TrustedPlaces--
	}
	f.Trusted = append(f.Trusted, node)
	return true
}

// distrust removes a node from the trusted nodes in the farm's record f, which the caller stores.
func distrust(f *trustpb.FarmRecord, node string) {
	f.Trusted = slices.DeleteFunc(f.GetTrusted(), func(id string) bool { return id == node })
}

// setDistrusted adds a node to the distrusted ones in the farm's record f, and removes its trust. If distrusted is false, it removes
// the node from that list instead. A record that has or had distrusted nodes loses its free places for trusted nodes. setDistrusted
// records the next epoch for the change. The caller stores f.
func setDistrusted(f *trustpb.FarmRecord, node string, distrusted bool) {
	if distrusted || len(f.GetDistrusted()) > 0 { // v0.1.0 has kept the places when it removed trust
		f.TrustedPlaces = 0 // otherwise any token on the node's host would make another ID trusted
	}
	f.Distrusted = slices.DeleteFunc(f.GetDistrusted(), func(id string) bool { return id == node })
	if distrusted {
		distrust(f, node)
		f.Distrusted = append(f.Distrusted, node)
	}
	epochs := trustChangesFromProto(f.GetTrustChanges())
	epochs[node] = f.GetEpoch() + 1
	f.TrustChanges = &trustpb.TrustChanges{Epochs: epochs}
}

// SetTrusted gives a node the right to vote, or takes it away when trusted is false. It returns when the change is in
// the catalog and in effect on all members that can be reached. A node that has lost its trust does not get it back by
// joining again: the tokens that it knows are deleted, and the free places for trusted nodes end.
//
// It fails with ErrUnknownNode when a node that is to be trusted has never joined, and with ErrRevoked when it is
// revoked. It also fails when this node's own trust is to be taken away, when this node is not trusted itself, when the
// farm has MaxTrusted trusted nodes, in mode FromFiles, and when the catalog does not answer.
func (o *operations) SetTrusted(ctx context.Context, node string, trusted bool) error {
	change := o.distrustNode
	if trusted {
		change = o.trustNode
	}
	err := o.mayChange()
	if o.cfg.Mode == FromFiles {
		err = errors.New("the configuration of each node lists the trusted ones, in trust.trusted")
	}
	if err == nil {
		err = change(ctx, node)
	}
	if err != nil {
		return fmt.Errorf("change the trust in node %.64q: %w", node, err)
	}
	o.log.LogAttrs(ctx, slog.LevelWarn, "trust in a node changed", slog.String("peer", node), slog.Bool("trusted", trusted))
	o.replica.publish(ctx)
	if !trusted { // after the node cannot create other tokens any more
		if _, _, err := o.deleteTokens(ctx, node); err != nil {
			return fmt.Errorf("delete the tokens of node %s: %w", node, err)
		}
	}
	return nil
}

// trustNode adds a node to the trusted ones in the catalog. It fails with ErrUnknownNode when the node has never joined, with
// ErrRevoked when it is revoked, when the farm has MaxTrusted trusted nodes, and when the catalog does not answer.
func (o *operations) trustNode(ctx context.Context, node string) error {
	// Otherwise the next node that takes this id would be trusted.
	if _, index, err := load(ctx, o.records.catalog, nodeKeysKey+node, checkNodeRecord); err != nil || index == 0 {
		return cmp.Or(err, ErrUnknownNode)
	}
	_, err := o.records.changeFarm(ctx, func(f *trustpb.FarmRecord, _ bool) (edit, error) {
		switch {
		case revokes(f, node):
			return keep, ErrRevoked
		case slices.Contains(f.GetTrusted(), node):
			return keep, nil
		case len(f.GetTrusted()) >= MaxTrusted:
			return keep, fmt.Errorf("there are %d trusted nodes, which is the limit", MaxTrusted)
		}
		if slices.Contains(f.GetDistrusted(), node) {
			setDistrusted(f, node, false)
		}
		f.Trusted = append(f.Trusted, node)
		return put, nil
	})
	return err
}

// distrustNode removes a node from the trusted ones in the catalog, and records that joining again must not make it trusted.
// It fails for this node itself, for an invalid ID, with errNotFounded when the catalog does not have the farm's record, and
// when the catalog does not answer.
func (o *operations) distrustNode(ctx context.Context, node string) error {
	if err := o.checkOther(node); err != nil {
		return err
	}
	_, err := o.records.changeFarm(ctx, func(f *trustpb.FarmRecord, exists bool) (edit, error) {
		switch {
		case !exists: // a record without CAs would look like that of another farm
			return keep, errNotFounded
		case slices.Contains(f.GetDistrusted(), node) && f.GetTrustedPlaces() == 0:
			return keep, nil
		}
		setDistrusted(f, node, true)
		return put, nil
	})
	return err
}

// SetTrustedPlaces sets how many of the next nodes that join become trusted. A new farm has DefaultTrusted - 1 places.
// Before it adds places, it deletes all join tokens: an ordinary member that knows one could take the places.
// In a farm that was founded a moment ago, it waits up to 5 s for the catalog. It fails when places is out of range,
// when this node is not trusted, in mode FromFiles, and when the catalog does not answer. While the farm has distrusted nodes, it
// fails unless places is 0.
func (o *operations) SetTrustedPlaces(ctx context.Context, places int) error {
	if places < 0 || places >= MaxTrusted || o.cfg.Mode == FromFiles {
		return fmt.Errorf("set %d places for trusted nodes: want 0 to %d, and a farm with its own CA", places, MaxTrusted-1)
	}
	err := o.mayChange()
	if err == nil && places > 0 && len(o.creds.State().Distrusted) > 0 {
		err = errors.New("p2pctl node trust --remove has ended them in this farm: use p2pctl token create --trusted")
	}
	if err == nil {
		err = o.replica.whenFounded(ctx, func() error {
			if places > o.creds.State().TrustedPlaces {
				if err := o.tokens.deleteAll(ctx); err != nil {
					return err
				}
			}
			_, err := o.records.changeFarm(ctx, func(f *trustpb.FarmRecord, exists bool) (edit, error) {
				if !exists {
					return keep, errNotFounded
				}
				f.TrustedPlaces = uint32(places)
				return put, nil
			})
			return err
		})
	}
	if err != nil {
		return fmt.Errorf("set the places for trusted nodes: %w", err)
	}
	o.replica.publish(ctx)
	return nil
}

// mayChange returns ErrNotTrusted unless this node is trusted: only trusted nodes may change the farm's trust.
func (o *operations) mayChange() error {
	if !o.creds.IsTrusted(o.creds.id) {
		return ErrNotTrusted
	}
	return nil
}
