package trust

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/sleep"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

const (
	voterCheck      = 5 * time.Second
	voterCheckEarly = 250 * time.Millisecond // in the first minutes without the CA: the first node may have the only copy
	earlyFor        = 2 * time.Minute
	keepCAFor       = time.Hour       // after the node was last a voter
	dropCAAgain     = 5 * time.Minute // pause between two tries to delete the CA
	maxCAHolders    = 16              // members that are asked for the CA when no voter has it
)

// A caKeeper makes sure that this node has the farm's CA while it is a trusted voter. It deletes the CA when the node is not
// trusted any more, and an hour after it was last a voter.
type caKeeper struct {
	creds    *credentials
	ca       *caStore
	records  records
	nodeKeys *nodeKeys
	members  *memberClient
	replica  *replica
	log      *slog.Logger
}

// run fetches the CA when this node becomes a voter, and deletes it keepCAFor after the node was last a voter, or when it
// has lost the farm's trust. It also deletes a replaced CA that is no longer valid. It checks this every few seconds,
// retries after failures, and returns when ctx ends.
func (k *caKeeper) run(ctx context.Context) error {
	began := time.Now()
	keepUntil := began.Add(keepCAFor)
	wasTrusted := true
	for {
		has, trusted := k.ca.get() != nil, k.creds.IsTrusted(k.creds.id)
		voter := trusted && k.members.deps.Membership.IsVoter(k.creds.id)
		if voter {
			keepUntil = time.Now().Add(keepCAFor)
		}
		if wasTrusted && !trusted {
			keepUntil = time.Now()
		}
		wasTrusted = trusted
		switch {
		case k.creds.Certificate() == nil:
		case k.ca.isVoid():
			if err := k.ca.remove(); err != nil {
				k.log.LogAttrs(ctx, slog.LevelWarn, "the farm's old CA was not deleted", slog.Any("error", err))
			}
		case voter && !has:
			if err := k.fetch(ctx); err != nil {
				k.log.LogAttrs(ctx, slog.LevelDebug, "the farm's CA was not fetched", slog.Any("error", err))
			}
		case has && !time.Now().Before(keepUntil):
			keepUntil = time.Now().Add(dropCAAgain)
			if err := k.drop(ctx); err != nil {
				k.log.LogAttrs(ctx, slog.LevelDebug, "the farm's CA was not deleted", slog.Any("error", err))
			}
		}
		wait := voterCheck
		if k.ca.get() == nil && time.Since(began) < earlyFor {
			wait = voterCheckEarly
		}
		if err := sleep.For(ctx, wait); err != nil {
			return err
		}
	}
}

// fetch gets the encrypted CA from the catalog and the key that decrypts it from another node, and writes both to disk.
// After that this node can issue certificates. It fails when the catalog does not answer or belongs to another farm,
// and when no node sends the key.
func (k *caKeeper) fetch(ctx context.Context) error {
	f, err := k.records.farm(ctx)
	if err != nil {
		return err
	}
	if !bytes.Equal(f.GetCas().GetRoot(), k.creds.state.Load().Root) {
		return errOtherFarm
	}
	err = errCannotSign
	for _, m := range k.holders() {
		if err = k.fetchFrom(ctx, m, f); err == nil {
			k.log.LogAttrs(ctx, slog.LevelInfo, "this node can issue certificates now", slog.String("peer", m.ID))
			k.replica.syncSoon() // with the CA, this node reads the State from the catalog
			return nil
		}
	}
	return fmt.Errorf("get the seal key: %w", err)
}

// fetchFrom gets the seal key from one member and stores the CA in the farm's record f with it. It fails when the member
// does not give the key, or when the key does not decrypt the CA.
func (k *caKeeper) fetchFrom(ctx context.Context, m member.Member, f *trustpb.FarmRecord) error {
	own := k.creds.own.Load()
	private, err := k.creds.readKey()
	if err != nil || own == nil || private == nil {
		return errors.Join(err, ErrNotMember)
	}
	key, err := k.members.getSealKey(ctx, m, own.pair.Leaf, private)
	if err != nil {
		return err
	}
	return k.ca.put(key, f.GetSealedCa())
}

// holders returns the nodes that may have the CA: the other voters, and then some other members, because all voters may be new.
func (k *caKeeper) holders() []member.Member {
	voters := k.members.others(k.members.deps.Membership.Voters())
	members := slices.DeleteFunc(k.members.others(k.members.deps.Membership.Members()), func(m member.Member) bool {
		return slices.ContainsFunc(voters, func(v member.Member) bool { return v.ID == m.ID })
	})
	return append(voters, members[:min(len(members), maxCAHolders)]...)
}

// drop deletes the CA and the copy of node keys from this node, because it is no voter any more. It first checks that
// at least two other voters have the CA, or the only one if there is just one. If not, it fails and deletes nothing.
// On a trusted node it also fails when the catalog does not answer or belongs to another farm.
func (k *caKeeper) drop(ctx context.Context) error {
	if k.creds.IsTrusted(k.creds.id) { // the catalog refuses ordinary members
		f, err := k.records.farm(ctx)
		if err != nil {
			return err
		}
		if !bytes.Equal(f.GetCas().GetRoot(), k.creds.state.Load().Root) {
			return errOtherFarm // no other node has this CA
		}
	}
	voters := k.members.others(k.members.deps.Membership.Voters())
	have := 0
	for _, v := range voters {
		if _, err := k.members.getState(ctx, v, k.creds.state.Load().Epoch); err == nil { // only nodes with the CA answer
			have++
		}
	}
	if have == 0 || have < min(len(voters), 2) {
		return errors.New("too few voters have it yet")
	}
	if err := errors.Join(k.ca.remove(), k.nodeKeys.removeCopy()); err != nil {
		return err
	}
	k.log.LogAttrs(ctx, slog.LevelInfo, "the farm's CA was deleted from this node: it is no voter any more", slog.Int("voters", have))
	return nil
}
