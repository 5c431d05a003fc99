package trust

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	"github.com/pullonce/pullonce/internal/sleep"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// Times between two synchronizations.
const (
	syncEvery       = time.Hour
	syncEveryVoter  = time.Minute // nodes with the CA: they have to notice when the catalog was lost
	syncEveryAlone  = time.Minute // nodes that know no voter: the voters may be unable to send them a revocation
	firstSyncPause  = time.Second // after a failure, doubled up to lastSyncPause
	lastSyncPause   = time.Minute
	largeFarm       = 64 // with at least this many members, each one delays its request at random
	largeFarmSpread = 500 * time.Millisecond
	copyKeysEvery   = 30 * time.Minute
)

// A syncer synchronizes this node's State with the farm's in the background. On nodes with the CA it also restores a catalog
// that was lost, and replaces gossip keys. Only the goroutine of run uses the fields from keyStored on.
type syncer struct {
	creds      *credentials
	ca         *caStore
	records    records
	tokens     *tokens
	nodeKeys   *nodeKeys
	replica    *replica
	membership Membership
	log        *slog.Logger

	keyStored bool      // the catalog has this node's key
	keysCopy  time.Time // when the keys of all nodes were last copied to disk
	keysEpoch uint64    // the epoch at that time
	stepEpoch uint64    // the epoch of the last rotation step; this node first saw it at stepSeen
	stepSeen  time.Time

	stepConfirmed map[string]bool // the members that have confirmed stepEpoch, by ID

	replaced      uint64 // the number of the list of CAs that began a replacement; this node first saw it at replacedSince
	replacedSince time.Time
}

// run keeps this node's State up to date: it synchronizes every hour, and soon after NoteEpoch and syncSoon. A node that has
// the CA or knows no voter does so every minute. After a failure it tries again with growing pauses of at most a minute. It
// returns when ctx ends.
func (s *syncer) run(ctx context.Context) error {
	pause := firstSyncPause    // after a failure
	ignore := time.Duration(0) // how long announced epochs cause no synchronization
	for {
		announced := s.replica.announced.Load()
		next, err := s.sync(ctx, announced)
		if err == nil {
			if err := errors.Join(s.restoreRevocations(ctx), s.replica.announceNewCatalog(ctx)); err != nil { // no backoff: it would delay a rotation
				s.log.LogAttrs(ctx, slog.LevelDebug, "trust state not compared with the catalog", slog.Any("error", err))
				next = min(next, lastSyncPause)
			}
		}
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err != nil:
			s.logFailure(ctx, err, pause)
			if pause > 2*firstSyncPause && s.ca.get() != nil {
				// A voter that has missed a new gossip key finds no other voter, and so fails again and again.
				_ = s.replica.fetchFromJoinServers(ctx) // repeated after the next failure
			}
			next, pause = pause/2+rand.N(pause/2), min(2*pause, lastSyncPause)
		case announced > s.creds.state.Load().Epoch: // no voter has the announced epoch, so the announcement was false
			s.replica.announced.CompareAndSwap(announced, 0)
			ignore = min(max(2*ignore, firstSyncPause), lastSyncPause)
			pause = firstSyncPause
		default:
			ignore, pause = 0, firstSyncPause
		}
		if err := s.wait(ctx, next, ignore); err != nil {
			return err
		}
	}
}

// wait blocks until it is time for the next synchronization: after the duration next, or earlier when syncSoon is
// called or another node announces a newer epoch. Such an announcement takes effect only after the duration ignore.
// wait fails when ctx ends.
func (s *syncer) wait(ctx context.Context, next, ignore time.Duration) error {
	began := time.Now()
	for end := began.Add(next); ; {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-s.replica.due:
			return nil
		case <-time.After(time.Until(end)):
			return nil
		case <-s.replica.newer:
			if early := began.Add(ignore); early.Before(end) {
				end = early
			}
		}
	}
}

// logFailure logs a failure: as a warning once, when it has lasted for a minute.
func (s *syncer) logFailure(ctx context.Context, err error, pause time.Duration) {
	level := slog.LevelDebug
	if pause < lastSyncPause && 2*pause >= lastSyncPause {
		level = slog.LevelWarn
	}
	s.log.LogAttrs(ctx, level, "the farm's trust state cannot be read", slog.Any("error", err))
}

// sync updates this node's State once, and returns the time until the next call is due. announced is the newest epoch that other
// nodes have announced. If readsRecord is true, sync reads the catalog and restores a lost one. With the CA, it also advances a
// gossip key rotation or a replacement of the CA. On all other nodes it calls replica.fetch. sync fails when the catalog does not
// answer or fetch fails.
func (s *syncer) sync(ctx context.Context, announced uint64) (next time.Duration, err error) {
	next = syncEvery*9/10 + rand.N(syncEvery/5)
	signer := s.ca.get()
	if !s.replica.readsRecord() {
		if len(s.membership.Members()) >= largeFarm {
			if err := sleep.For(ctx, rand.N(largeFarmSpread)); err != nil {
				return 0, err
			}
		}
		if len(s.membership.Voters()) == 0 {
			next = syncEveryAlone
		}
		if signer != nil { // the node may become a voter again
			next = syncEveryVoter
		}
		if s.replica.missesTrusted() { // a revoked voter may be the only node that the old gossip key reaches
			s.replica.fetchFromAll(ctx)
		}
		return next, s.replica.fetch(ctx, announced)
	}
	f, err := s.syncCatalog(ctx, signer)
	if err != nil || f == nil || signer == nil {
		return next, err
	}
	if s.rotate(ctx, signer, f) {
		return rotationCheck, nil
	}
	if s.finishReplacement(ctx, f) {
		return replacementCheck, nil
	}
	return syncEveryVoter, nil
}

// syncCatalog puts the farm's record in the catalog into effect on this node. If the catalog has an older State than
// this node, because it is new, was lost or comes from a backup, syncCatalog first writes this node's State to it.
// It sends all members a new State that results from that.
// signer contains the farm's CA, and is nil in mode FromFiles. It returns the record, or nil when there is none or it
// belongs to another farm. It fails when the catalog does not answer.
func (s *syncer) syncCatalog(ctx context.Context, signer *signer) (*trustpb.FarmRecord, error) {
	known := s.creds.State() // read first: the catalog must be at least as new
	f, err := s.records.farm(ctx)
	if err != nil && !errors.Is(err, errNotFounded) {
		return nil, err
	}
	if err == nil && !s.replica.sameFarm(ctx, f) {
		return nil, nil
	}
	restored := known.Epoch > f.GetEpoch()
	if restored {
		if f, err = s.records.restore(ctx, s.nodeKeys, signer, known); err != nil {
			return nil, fmt.Errorf("store the farm's trust state in the catalog: %w", err)
		}
		if !s.replica.sameFarm(ctx, f) { // another founder was faster
			return nil, nil
		}
		s.log.LogAttrs(ctx, slog.LevelInfo, "the farm's trust state was stored in the catalog", slog.Uint64("epoch", f.GetEpoch()))
	}
	if f == nil { // mode FromFiles, and no node was ever revoked
		return nil, nil
	}
	if signer != nil {
		if err := s.syncNodeKeys(ctx, restored); err != nil {
			return nil, err
		}
	}
	if err := s.replica.follow(ctx, f); err != nil {
		return nil, err
	}
	if restored && f.GetEpoch() > known.Epoch { // the restore has made a new State
		s.replica.sendToMembers(ctx)
	}
	return f, nil
}

// syncNodeKeys stores in the catalog which key belongs to this node's ID, once after each start, and again if restored
// says that the catalog was lost. From time to time it also updates the copy of all node keys on disk;
// when this fails, it only logs a warning. It fails when the catalog does not answer.
func (s *syncer) syncNodeKeys(ctx context.Context, restored bool) error {
	if restored {
		s.keyStored = false
	}
	state := s.creds.state.Load()
	if own := s.creds.Certificate(); own != nil && !s.keyStored && state.issues(own) { // otherwise the renewal stores it
		switch err := s.nodeKeys.confirm(ctx, s.creds.id, pki.KeyHash(own), state, true); {
		case errors.Is(err, ErrIDTaken):
			s.log.LogAttrs(ctx, slog.LevelError, "another node has the id of this one", slog.String("peer", s.creds.id))
		case err != nil:
			return err
		}
		s.keyStored = true
	}
	// After a node was readmitted, the copy must not bring its old key back. That changes the epoch.
	if time.Since(s.keysCopy) < copyKeysEvery && s.keysEpoch == state.Epoch {
		return nil
	}
	if err := s.nodeKeys.updateCopy(ctx); err != nil {
		s.log.LogAttrs(ctx, slog.LevelWarn, "the keys of nodes were not copied to disk", slog.Any("error", err))
		return nil
	}
	s.keysCopy, s.keysEpoch = time.Now(), state.Epoch
	return nil
}
