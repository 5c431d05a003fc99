package trust

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// The CA of a running farm is replaced in two steps, for which the operator signs two lists of CAs with the root key. With
// the first list both CAs are valid, and all members get certificates of the new one. Then the second list makes the old CA
// void. A node that was off meanwhile renews its certificate later: the catalog knows its key.
const (
	replacementCheck   = 2 * time.Second  // how often a voter checks whether all members have new certificates
	replacementTimeout = 10 * time.Minute // after which the second step does not wait for the remaining members
)

// NewCA creates a CA that is to replace the farm's present one, and returns the two lists of CAs that the root key has to
// sign for ReplaceCA. It changes nothing in the farm. A second call replaces the CA of the first one. It fails when this
// node is not a trusted voter, in mode FromFiles, and when the catalog does not answer.
func (o *operations) NewCA(ctx context.Context) ([]pki.CAList, error) {
	lists, err := o.newCA(ctx)
	if err != nil {
		return nil, fmt.Errorf("make a new CA: %w", err)
	}
	return lists, nil
}

// newCA creates a CA and keeps it in memory for replaceCA. It discards the pending CA of an earlier call. It returns two
// unsigned lists: the new CA with the old ones, and the new CA alone. It fails in mode FromFiles, when this node is not a
// trusted voter, and when the catalog does not answer.
func (o *operations) newCA(ctx context.Context) ([]pki.CAList, error) {
	if err := o.mayReplaceCA(); err != nil {
		return nil, err
	}
	f, err := o.records.farm(ctx)
	if err != nil {
		return nil, err
	}
	ca, err := pki.NewCA(o.cfg.Farm)
	if err != nil {
		return nil, err
	}
	o.next.Store(&signer{ca, pki.NewSealKey()})
	old := caListFromProto(f.GetCas())
	both := pki.CAList{Root: old.Root, Number: old.Number + 1, CAs: append([][]byte{ca.Certificate()}, old.CAs...)}
	return []pki.CAList{both, {Root: old.Root, Number: old.Number + 2, CAs: both.CAs[:1]}}, nil
}

// mayReplaceCA returns an error unless this node is a trusted voter of a farm with its own CA. Only voters send the new CA
// to other nodes.
func (o *operations) mayReplaceCA() error {
	switch {
	case o.cfg.Mode == FromFiles:
		return errors.New("the farm's certificates come from files")
	case !o.membership.IsVoter(o.creds.id):
		return errors.New("this node is no voter of the catalog: run the command on one; p2pctl catalog shows them")
	}
	return o.mayChange()
}

// ReplaceCA replaces the farm's CA by the one that NewCA has made on this node. lists are the result of NewCA, signed with
// the farm's root key. It returns when the new CA is in the catalog; all members then get new certificates, and after that
// the old CA becomes void. All join tokens are deleted. ReplaceCA fails with pki.ErrNotSigned when a signature is missing
// or wrong, when the CA was changed since NewCA, when this node is not a trusted voter, and when the catalog does not
// answer.
func (o *operations) ReplaceCA(ctx context.Context, lists []pki.CAList) error {
	if err := o.replaceCA(ctx, lists); err != nil {
		return fmt.Errorf("replace the CA: %w", err)
	}
	o.log.LogAttrs(ctx, slog.LevelWarn, "the farm's CA is being replaced", slog.String("ca", pki.FingerprintOf(lists[0].CAs[0]).String()))
	o.replica.publish(ctx)
	return nil
}

// replaceCA stores the CA from newCA and its two signed lists in the catalog, and deletes all join tokens. It fails as
// ReplaceCA does; if only the deletion fails, the CA is already replaced. The new CA's key is written to disk before the
// catalog has the CA, so that a crash cannot lose it.
func (o *operations) replaceCA(ctx context.Context, lists []pki.CAList) error {
	next, farm := o.next.Load(), o.creds.state.Load().Farm()
	if err := o.mayReplaceCA(); err != nil {
		return err
	}
	if len(lists) != 2 || next == nil || !startsWith(lists[0], next) || !startsWith(lists[1], next) || lists[1].Number <= lists[0].Number {
		return errors.New("these are not the lists of the CA that was made last on this node")
	}
	if err := errors.Join(lists[0].Verify(farm), lists[1].Verify(farm)); err != nil {
		return err
	}
	sealed, err := next.Seal(next.key)
	if err != nil {
		return err
	}
	if err := o.ca.prepare(next.key); err != nil { // no other node has the key yet
		return err
	}
	_, err = o.records.changeFarm(ctx, func(f *trustpb.FarmRecord, _ bool) (edit, error) {
		if f.GetCas().GetNumber() != lists[0].Number-1 {
			return keep, errors.New("the list of CAs has changed meanwhile")
		}
		if err := o.replica.follow(ctx, f); err != nil {
			return keep, err
		}
		f.Cas, f.SealedCa, f.NextCas = caListToProto(lists[0]), sealed, caListToProto(lists[1])
		return put, next.setGossipKeys(f, o.creds.GossipKeys())
	})
	if err != nil {
		return err
	}
	o.next.Store(nil)
	return o.tokens.deleteAll(ctx)
}

// startsWith reports whether the CA of s is the first one in l. The first CA of a list issues the certificates.
func startsWith(l pki.CAList, s *signer) bool {
	return len(l.CAs) > 0 && bytes.Equal(l.CAs[0], s.Certificate())
}

// finishReplacement makes the old CA void, and reports whether the farm's record f shows a replacement of the CA in progress.
// It changes nothing while a member has a certificate of the old CA, for at most replacementTimeout. With the old CA, it also deletes
// all join tokens and requests a new gossip key, because a thief of that CA could get both. It logs errors; the next call tries again.
func (s *syncer) finishReplacement(ctx context.Context, f *trustpb.FarmRecord) bool {
	if f.GetNextCas() == nil {
		return false
	}
	if s.replaced != f.GetCas().GetNumber() {
		s.replaced, s.replacedSince = f.GetCas().GetNumber(), time.Now()
	}
	waiting, err := s.withOldCertificates(ctx, f)
	if err == nil && len(waiting) > 0 && time.Since(s.replacedSince) < replacementTimeout {
		return true
	}
	if err == nil {
		err = s.tokens.deleteAll(ctx)
	}
	var next *trustpb.FarmRecord
	if err == nil {
		next, err = s.records.changeFarm(ctx, func(now *trustpb.FarmRecord, _ bool) (edit, error) {
			if now.GetNextCas() == nil || now.GetCas().GetNumber() != f.GetCas().GetNumber() {
				return keep, nil // another voter was faster
			}
			now.Cas, now.NextCas = now.GetNextCas(), nil
			requestRotation(now)
			return put, nil
		})
	}
	if err == nil {
		err = s.replica.applyRecord(ctx, next)
	}
	if err != nil {
		s.log.LogAttrs(ctx, slog.LevelWarn, "the farm's old CA is still valid", slog.Any("error", err))
		return true
	}
	s.log.LogAttrs(ctx, slog.LevelWarn, "the farm's old CA is void", slog.Any("nodes_without_new_certificate", waiting))
	s.replica.sendToMembers(ctx)
	return true
}

// withOldCertificates returns the ids of the live members that have no certificate of the new CA yet, according to the
// catalog. f is the farm's record. It fails when the catalog does not answer.
func (s *syncer) withOldCertificates(ctx context.Context, f *trustpb.FarmRecord) ([]string, error) {
	entries, err := s.records.catalog.List(ctx, nodeKeysKey)
	if err != nil {
		return nil, fmt.Errorf("read the keys of nodes: %w", err)
	}
	renewed := make(map[string]bool, len(entries))
	for _, e := range entries {
		r, err := parseRecord(e.Value, checkNodeRecord)
		renewed[strings.TrimPrefix(e.Key, nodeKeysKey)] = err == nil && r.GetCaNumber() >= f.GetCas().GetNumber()
	}
	var waiting []string
	for _, m := range s.membership.Members() {
		if !renewed[m.ID] && !revokes(f, m.ID) {
			waiting = append(waiting, m.ID)
		}
	}
	return waiting, nil
}
