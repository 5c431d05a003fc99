package trust

import (
	"context"
	"log/slog"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// A gossip key is replaced in three steps, each an epoch of its own: the new key is added, then it encrypts, then the old one
// is dropped. So no member ever gets gossip that it cannot decrypt.
const (
	rotationCheck = 500 * time.Millisecond // how often a voter checks whether the next step is due
	stepTimeout   = 30 * time.Second       // after which the next step does not wait for the remaining members
)

// requestRotation asks the voters to replace the gossip key. f is the farm's record, which the caller stores. After a rotation
// in progress another one follows, because a revoked node may know the new key.
func requestRotation(f *trustpb.FarmRecord) {
	if f.Rotation == nil {
		f.Rotation = &trustpb.Rotation{}
	}
	f.Rotation.Requested++
}

// rotate does the next step of a gossip key rotation, if one is requested. A step is due when all members have confirmed the
// previous step, or after stepTimeout; before that, rotate changes nothing. All voters call it; the catalog accepts the step of the
// first one. f is the farm's record. rotate returns false only when no rotation is requested or in progress. Errors are
// logged, and the next call tries the step again.
func (s *syncer) rotate(ctx context.Context, signer *signer, f *trustpb.FarmRecord) bool {
	rotation := f.GetRotation()
	started := rotation.GetStep() != trustpb.Rotation_STEP_UNSPECIFIED
	if !started && rotation.GetRequested() <= rotation.GetStarted() {
		return false
	}
	if s.stepEpoch != f.GetEpoch() {
		s.stepEpoch, s.stepSeen = f.GetEpoch(), time.Now() // voters' clocks differ, so each of them measures by itself
		s.stepConfirmed = make(map[string]bool)
	}
	if started && time.Since(s.stepSeen) < stepTimeout && !s.allHave(ctx, f) {
		return true
	}
	taken := false
	next, err := s.records.changeFarm(ctx, func(now *trustpb.FarmRecord, _ bool) (edit, error) {
		if taken = now.GetEpoch() == f.GetEpoch(); !taken { // another voter was faster
			return keep, nil
		}
		return put, signer.rotationStep(now)
	})
	if err == nil {
		err = s.replica.applyRecord(ctx, next)
	}
	if err != nil {
		s.log.LogAttrs(ctx, slog.LevelWarn, "rotation of the gossip key is delayed", slog.Any("error", err))
		return true
	}
	if taken {
		s.log.LogAttrs(ctx, slog.LevelInfo, "next step in the rotation of the gossip key",
			slog.String("step", next.GetRotation().GetStep().String()), slog.Uint64("epoch", next.GetEpoch()))
		s.replica.sendToMembers(ctx)
	}
	return true
}

// allHave sends the State to the members that have not confirmed the last step, and reports whether all have confirmed it now. It
// skips those that the record f revokes. It ignores the epochs in gossip, because any member can forge them.
func (s *syncer) allHave(ctx context.Context, f *trustpb.FarmRecord) bool {
	if time.Since(s.stepSeen) < rotationCheck { // gossip with the previous keys may still be on its way
		return false
	}
	state, err := s.replica.signed()
	if err != nil {
		return false
	}
	reached, missed := s.replica.members.putState(ctx, state, func(m member.Member) bool { return s.stepConfirmed[m.ID] || revokes(f, m.ID) })
	for _, id := range reached {
		s.stepConfirmed[id] = true
	}
	return missed == 0
}

// rotationStep changes the farm's record f to the next of the three steps that replace the gossip key: add a new key,
// encrypt with it, delete the old ones. The caller stores the record. It fails when the present gossip keys cannot be
// decrypted.
func (s *signer) rotationStep(f *trustpb.FarmRecord) error {
	keys, err := s.gossipKeys(f)
	if err != nil {
		return err
	}
	r := f.GetRotation()
	switch r.GetStep() {
	case trustpb.Rotation_STEP_ADDED:
		last := len(keys) - 1
		keys = append([][]byte{keys[last]}, keys[:last]...)
		r.Step = trustpb.Rotation_STEP_FIRST
	case trustpb.Rotation_STEP_FIRST:
		keys = keys[:1]
		r.Step = trustpb.Rotation_STEP_UNSPECIFIED
	default:
		keys = append(keys[:min(len(keys), maxGossipKeys-1)], newGossipKey())
		r.Step, r.Started = trustpb.Rotation_STEP_ADDED, r.GetRequested()
	}
	return s.setGossipKeys(f, keys)
}
