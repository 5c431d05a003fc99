package rollout

import (
	"context"
	"crypto/rand"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/sleep"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

const (
	// retryInterval replaces Config.PollInterval while the catalog is unavailable.
	retryInterval = 2 * time.Second
	// retryIntervalPerMember scales the retry interval with the size of the farm, so that idle nodes do not overload
	// the servers during an election.
	retryIntervalPerMember = 5 * time.Millisecond
	// announcedPlanTTL is how long a node may skip reading the plan while gossip indicates that it is unchanged. The
	// time is limited because any member can forge gossip.
	announcedPlanTTL = time.Hour
)

// A Service applies the plan on this node. It wires together this package's components and runs their background work.
type Service struct {
	*env
	*Pins
	*Warmer
	*Dispatcher

	follower  *follower
	keepRules *keepRuleSet
	leader    *leader
	server    *server
	client    *client
	alive     atomic.Int64 // number of live members at the last change
}

// New returns a Service. It immediately protects the images in the saved plan from eviction. Call Run to keep the plan
// up to date.
func New(cfg Config, pins *Pins, deps Deps, log *slog.Logger) *Service {
	e := &env{cfg: cfg, deps: deps, log: log}
	f := pins.follower
	s := &Service{env: e, Pins: pins, Warmer: newWarmer(e, pins), follower: f, keepRules: &keepRuleSet{env: e}}

	s.Dispatcher = &Dispatcher{
		env:      e,
		follower: f,
		warmer:   s.Warmer,
		applied:  &appliedPins{store: e.deps.Store, log: e.log},
		grantKey: []byte(rand.Text()),
		started:  time.Now(),
		changed:  s.Warmer.changed,
	}

	s.leader = &leader{env: e, keepRules: s.keepRules}
	s.server = &server{
		env:        e,
		follower:   f,
		warmer:     s.Warmer,
		dispatcher: s.Dispatcher,
		leader:     s.leader,
		slots:      newSlots(),
		cache:      &cache{env: e, warmer: s.Warmer, walks: make(chan struct{}, 1)},
	}

	s.client = &client{env: e, follower: f, local: s.server}
	return s
}

// Run applies the plan until ctx is done. It returns nil once all fetches have stopped.
func (s *Service) Run(ctx context.Context) error {
	var work sync.WaitGroup
	defer work.Wait()

	pulls := &scheduler{env: s.env, dispatcher: s.Dispatcher, client: s.client}
	work.Go(func() { s.follower.run(ctx, s.planChanged) })
	work.Go(func() { pulls.run(ctx) })
	work.Go(func() { s.reportRunning(ctx) })
	work.Go(func() { s.announceUnlinked(ctx) })
	checkRemovals := make(chan struct{}, 1)
	work.Go(func() { s.server.applyMissedRemovals(ctx, s.client, checkRemovals) })

	for {
		next := s.cfg.PollInterval
		if r := s.follower.since(ctx, time.Now().Add(-s.maxPlanAge())); !r.succeeded() {
			next = min(next, max(retryInterval, time.Duration(s.alive.Load())*retryIntervalPerMember))
		}
		if ctx.Err() != nil {
			return nil
		}

		if err := s.deps.Store.UnlessDiskHangs(s.follower.save); err != nil {
			s.log.Warn("cannot save pins to disk, keeping them in memory only", slog.Any("error", err))
		}

		for _, t := range s.Warmer.update() {
			if t.start() {
				work.Go(func() { s.Warmer.runTask(ctx, t) })
			}
		}
		chans.Notify(checkRemovals)
		s.leader.deleteExpired(ctx)

		select {
		case <-ctx.Done():
		case <-s.Warmer.wake:
		case <-s.follower.updated:
		case <-time.After(next):
		}
	}
}

// planChanged updates the cached digests of newly pinned or warmed tags, which could otherwise revert to an older
// digest. It also logs pins that have expired or been removed.
func (s *Service) planChanged(old, now *imagePlan) {
	for _, w := range now.WarmupJobs {
		known := slices.ContainsFunc(old.WarmupJobs, func(o warmupJob) bool {
			return o.Image == w.Image && o.Since.Equal(w.Since)
		})
		// Do not expire a tag just because its keep rule moved to a new digest. Hosts still run the previous digest,
		// and the pin and rollback commands need to look it up.
		followed := w.Kept && slices.ContainsFunc(old.WarmupJobs, func(o warmupJob) bool {
			return o.Image.ByTag() == w.Image.ByTag()
		})
		_, pinned := now.Pins[w.Image.ByTag()]
		if w.Image.Tag != "" && !known && !followed && !pinned && !w.FromPin {
			s.deps.Images.ExpireTag(w.Image, w.Since)
		}
	}

	for name, pin := range old.Pins {
		if _, isPinned := now.Pins[name]; !isPinned && !pin.Held {
			s.log.Warn("pin expired or was removed, so the tag may now resolve to a different digest",
				slog.String("image", pin.Name.String()))
		}
	}

	for name, pin := range now.Pins {
		isNew := old.Pins[name].Name != pin.Name || old.Pins[name].Held
		if isNew && !pin.Held { // skip holds, because the deployment may still fail
			s.deps.Images.NotePin(pin.Name)
		}
	}
}

// maxPlanAge returns the age at which the background loop refreshes this node's copy of the plan.
func (s *Service) maxPlanAge() time.Duration {
	r := s.follower.latest()
	if r.succeeded() && r.plan.Former.isEmpty() && s.deps.Catalog.AnnouncesPlan(r.plan.Hash) {
		return announcedPlanTTL
	}
	return planTTL
}

// MembersChanged tells the Service that members have joined or left. It does not block.
func (s *Service) MembersChanged() {
	var alive int64
	for _, m := range s.deps.Members.Members() {
		if m.Alive() {
			alive++
		}
	}

	if before := s.alive.Swap(alive); alive > before {
		s.follower.restartGrace()
	} else if alive < before && s.deps.Members.Self().Server {
		chans.Notify(s.Warmer.wake) // this server may need to take over another server's images
	}
}

// Alarms returns a sorted list of problems with pins and keep rules. Any user on the host can read alarms, so they
// identify images only by short digest. Names and errors are in the log.
func (s *Service) Alarms() []string {
	alarms := slices.Concat(s.Pins.alarms(), s.keepRules.alarms())
	slices.Sort(alarms)
	return slices.Compact(alarms)
}

// reportRunning tells the leader which images this host's containers are running, until ctx is done. It reports each
// image at most once per reportInterval.
func (s *Service) reportRunning(ctx context.Context) {
	reported := map[oci.Image]time.Time{}
	due := func() (images []oci.Image) {
		for image := range s.Dispatcher.lastReport().Running {
			if time.Since(reported[image]) > reportInterval && len(images) < maxReported {
				images = append(images, image)
			}
		}
		return images
	}

	for ctx.Err() == nil {
		var images []oci.Image
		if !s.Dispatcher.changed.await(ctx, reportInterval, func() bool { images = due(); return len(images) > 0 }) {
			continue
		}

		q := &rolloutpb.RunningRequest{Images: oci.Strings(images), Platform: s.cfg.Platform}
		if _, err := invokeLeader(ctx, s.client, callRunning, q); err != nil {
			_ = sleep.For(ctx, s.cfg.PollInterval)
			continue
		}

		maps.DeleteFunc(reported, func(_ oci.Image, at time.Time) bool { return time.Since(at) > reportInterval })
		for _, image := range images {
			reported[image] = time.Now()
		}
	}
}
