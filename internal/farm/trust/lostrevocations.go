package trust

import (
	"context"
	"log/slog"
	"slices"
	"time"

	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// A voter that has missed a revocation can restore a lost catalog, and its epochs can then pass those of the other nodes. So
// a higher epoch alone ends no revocation: each node keeps those that it knows, and trusted nodes store them again.
// The same holds for a removal of trust. CatchUp prevents both cases, unless the operator names nodes as lost that come back.

// oldestRevocation returns the time before which a revocation may be dropped: no certificate from before it can be renewed.
func (c Config) oldestRevocation(now time.Time) time.Time {
	return now.Add(-c.Lifetime - c.RenewGrace - c.Backdate)
}

// lostRevocations returns the revoked and readmitted nodes of s that the later State next lacks. It ignores those from before
// oldest. It returns none when next has another list of CAs, because a stolen CA may have signed s. It also returns none in mode
// FromFiles, where Readmit leaves no entry.
func (s State) lostRevocations(next State, oldest time.Time) []*trustpb.Revocation {
	if s.Number == 0 || s.Number != next.Number {
		return nil
	}
	return slices.DeleteFunc(s.revocations(), func(r *trustpb.Revocation) bool {
		_, revoked := next.Revoked[r.GetNode()]
		readmission, readmitted := next.Readmitted[r.GetNode()]
		return revoked || readmitted && readmission.Epoch >= r.GetEpoch() || r.GetAt() < oldest.UnixNano()
	})
}

// withRevocations returns a copy of s with the entries in lost added. It removes the trust of their nodes, unless old trusts them.
// old is the earlier State that had these entries.
func (s State) withRevocations(lost []*trustpb.Revocation, old State) State {
	s = s.clone()
	list := s.revocations()
	for _, r := range lost {
		list = append(slices.DeleteFunc(list, func(other *trustpb.Revocation) bool { return other.GetNode() == r.GetNode() }), r)
		if !slices.Contains(old.Trusted, r.GetNode()) {
			s.Trusted = slices.DeleteFunc(s.Trusted, func(id string) bool { return id == r.GetNode() })
		}
	}
	s.setRevocations(list)
	return s
}

// mergeRevocations returns the State of a node in mode FromFiles that has s and receives next, and whether it differs from s.
// If next has a higher epoch, its revocations replace those of s. Otherwise they are added, because a new catalog can have
// lower epochs than its members. A revocation in s.Ended is not added: a late message must not undo Readmit.
func (s State) mergeRevocations(next State) (merged State, changed bool) {
	merged = s.clone()
	merged.setRevocations(s.revocations()) // the maps may be nil
	if next.Epoch <= s.Epoch {
		for id, r := range next.Revoked {
			if _, revoked := s.Revoked[id]; !revoked && !s.Ended[id].Equal(r.At) {
				merged.Revoked[id], changed = r, true
			}
		}
		return merged, changed
	}
	merged.Epoch = next.Epoch
	merged.setRevocations(next.revocations())
	if merged.Ended == nil {
		merged.Ended = make(map[string]time.Time)
	}
	for id, r := range s.Revoked {
		if _, revoked := next.Revoked[id]; !revoked {
			merged.Ended[id] = r.At
		}
	}
	return merged, true
}

// lostDistrust returns the distrusted nodes of s whose removal of trust the later State next has missed. It returns none when next
// has another list of CAs, and when v0.1.0 has signed next.
func (s State) lostDistrust(next State) []string {
	if s.Number != next.Number || next.TrustChanges == nil {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(s.Distrusted), func(id string) bool {
		return slices.Contains(next.Distrusted, id) || next.TrustChanges[id] >= s.TrustChanges[id]
	})
}

// withDistrust returns a copy of s in which the nodes in lost are distrusted, as they are in the earlier State old.
func (s State) withDistrust(lost []string, old State) State {
	s = s.clone()
	s.TrustedPlaces = 0 // as in setDistrusted
	s.Trusted = slices.DeleteFunc(s.Trusted, func(id string) bool { return slices.Contains(lost, id) })
	for _, id := range lost {
		s.Distrusted, s.TrustChanges[id] = append(s.Distrusted, id), old.TrustChanges[id]
	}
	return s
}

// missedBy returns the revocations and readmissions of s that the record f lacks, although f has reached their epoch. That happens
// when a voter was off during the change and later wrote f. missedBy ignores entries from before oldest.
func (s State) missedBy(f *trustpb.FarmRecord, oldest time.Time) []*trustpb.Revocation {
	return slices.DeleteFunc(s.revocations(), func(r *trustpb.Revocation) bool {
		same := func(other *trustpb.Revocation) bool {
			return other.GetNode() == r.GetNode() && other.GetEpoch() == r.GetEpoch()
		}
		return r.GetEpoch() > f.GetEpoch() || r.GetAt() < oldest.UnixNano() || slices.ContainsFunc(f.GetRevoked(), same)
	})
}

// revokeAgain revokes the nodes in lost in the farm's record f, which the caller stores. The new entries get the time and epoch
// of again. It removes the nodes' trust and requests a new gossip key. It fails with errListFull when f has no room for an entry.
//
// It also revokes readmitted nodes. The former holder of the ID may have got a certificate with a later epoch meanwhile, and
// no node can tell that from a certificate of the new holder.
func revokeAgain(f *trustpb.FarmRecord, lost []*trustpb.Revocation, again Revocation) error {
	for _, r := range lost {
		distrust(f, r.GetNode())
		if err := addRevocation(f, &trustpb.Revocation{Node: r.GetNode(), At: again.At.UnixNano(), Epoch: again.Epoch}, fullForRevocations); err != nil {
			return err
		}
	}
	if len(lost) > 0 {
		requestRotation(f)
	}
	return nil
}

// restoreRevocations revokes the nodes again whose revocation or readmission the catalog has lost, and repeats lost removals of
// trust. It then deletes all join tokens and sends the new State to all members. After a revocation it requests a new gossip key. It leaves
// a catalog with an older State to records.restore. It fails with errListFull, and when the catalog does not answer.
func (s *syncer) restoreRevocations(ctx context.Context) error {
	known := s.creds.State() // read first: the catalog must be at least as new
	if known.LastRevocation() == 0 && len(known.Distrusted) == 0 || s.creds.Mode() == FromFiles || !s.creds.IsTrusted(s.creds.id) {
		return nil
	}
	now, err := s.records.catalog.Now(ctx)
	if err != nil {
		return err
	}
	var lost []*trustpb.Revocation
	var distrusted []string
	_, err = s.records.changeFarm(ctx, func(f *trustpb.FarmRecord, _ bool) (edit, error) {
		stored := State{CAList: caListFromProto(f.GetCas()), Distrusted: f.GetDistrusted(), TrustChanges: trustChangesFromProto(f.GetTrustChanges())}
		stored.setRevocations(f.GetRevoked())
		if lost, distrusted = nil, nil; f.GetEpoch() >= known.Epoch && stored.Farm() == known.Farm() {
			lost, distrusted = known.lostRevocations(stored, s.creds.cfg.oldestRevocation(now)), known.lostDistrust(stored)
		}
		if len(lost)+len(distrusted) == 0 {
			return keep, nil
		}
		for _, id := range distrusted {
			setDistrusted(f, id, true)
		}
		if err := revokeAgain(f, lost, Revocation{At: now, Epoch: f.GetEpoch() + 1}); err != nil {
			return keep, err
		}
		return put, s.records.deleteOutdated(ctx, known)
	})
	if err == nil && len(lost)+len(distrusted) > 0 {
		s.log.LogAttrs(ctx, slog.LevelWarn, "lost revocations were stored in the catalog again", slog.Int("nodes", len(lost)+len(distrusted)))
		s.replica.publish(ctx)
	}
	return err
}
