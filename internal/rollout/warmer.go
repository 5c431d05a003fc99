package rollout

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/imageapi"
)

const (
	// retryPoll replaces Config.Poll while the catalog does not answer.
	retryPoll = 2 * time.Second
	// retryPollPerMember replaces retryPoll in a large farm, so that idle nodes do not overrun servers that try to elect a leader.
	retryPollPerMember = 5 * time.Millisecond
	// announcedPlanAge is how long a node believes gossip that the plan is unchanged. Any member can forge gossip.
	announcedPlanAge = time.Hour
	// alarmFor is how long a failed pull of a pinned image stays an alarm.
	alarmFor = time.Hour
	// maxFetches is how many blobs a node fetches for the plan at the same time.
	maxFetches = 16
)

// A Warmer makes this node follow the plan. It resolves pinned tags, fetches images, and protects them from eviction. It implements
// mirror.Pins. Run must be running meanwhile.
type Warmer struct {
	cfg      Config
	parts    Parts
	log      *slog.Logger
	follower *follower
	wake     chan struct{} // has a value when the tasks may have to change
	fetches  chan struct{} // one element for each blob that is being fetched
	walks    chan struct{} // has an element while eachStored runs
	alive    atomic.Int64  // number of live members at the last change

	updating sync.Mutex // one call of update at a time

	mu       sync.Mutex
	tasks    map[goal]*task
	failures map[oci.Image]time.Time // of the last failed pull, by the name of the pin
}

// NewWarmer returns a Warmer with the plan from the last run of this node. The images of that plan are safe from eviction at once.
func NewWarmer(cfg Config, parts Parts, log *slog.Logger) *Warmer {
	wr := &Warmer{
		cfg: cfg, parts: parts, log: log, wake: make(chan struct{}, 1), fetches: make(chan struct{}, maxFetches),
		walks: make(chan struct{}, 1), tasks: map[goal]*task{}, failures: map[oci.Image]time.Time{},
	}
	wr.follower = newFollower(cfg, wr.readPlan, wr.planChanged)
	wr.update()
	return wr
}

// readPlan asks the leader for the farm's pins and warm images. known is the hash of the plan that this node has. Without a
// catalog it returns an error at once.
func (wr *Warmer) readPlan(ctx context.Context, known []byte) (catalog.Plan, error) {
	if wr.parts.Catalog.ID() == "" {
		return catalog.Plan{}, catalog.ErrNoQuorum
	}
	return wr.parts.Catalog.Plan(ctx, known)
}

// planChanged expires the cached digests of newly pinned or warmed tags. Otherwise an older digest could come back when a pin ends.
func (wr *Warmer) planChanged(old, now *plan) {
	for _, w := range now.Warms {
		known := slices.ContainsFunc(old.Warms, func(o warm) bool { return o.Image == w.Image && o.Since.Equal(w.Since) })
		if _, pinned := now.Pins[w.Image.ByTag()]; w.Image.Tag != "" && !known && !pinned {
			wr.parts.Images.ExpireTag(w.Image, w.Since)
		}
	}
	for name, pin := range now.Pins {
		if old.Pins[name].Name != pin.Name {
			wr.parts.Images.ExpireTag(pin.Name, time.Now())
		}
	}
}

// Run follows the plan until ctx ends. It returns nil when all fetches have stopped.
func (wr *Warmer) Run(ctx context.Context) error {
	var work sync.WaitGroup
	defer work.Wait()
	work.Go(func() { wr.follower.run(ctx) })
	for {
		next := wr.cfg.Poll
		if r := wr.follower.since(ctx, time.Now().Add(-wr.maxPlanAge())); !r.answered() {
			next = min(next, max(retryPoll, time.Duration(wr.alive.Load())*retryPollPerMember))
		}
		if ctx.Err() != nil {
			return nil
		}
		if err := wr.follower.save(); err != nil {
			wr.log.Warn("pins are only in memory", slog.Any("error", err))
		}
		for _, t := range wr.update() {
			if t.start() {
				work.Go(func() { wr.runTask(ctx, t) })
			}
		}
		wr.deleteExpiredWarms(ctx)
		select {
		case <-ctx.Done():
		case <-wr.wake:
		case <-wr.follower.renewed:
		case <-time.After(next):
		}
	}
}

// maxPlanAge returns how old the last read of the plan may be while no client asks for a tag.
func (wr *Warmer) maxPlanAge() time.Duration {
	if r := wr.follower.latest(); r.answered() && wr.parts.Catalog.AnnouncesPlan(r.plan.Hash) {
		return announcedPlanAge
	}
	return planFresh
}

// MembersChanged tells the Warmer that members have come or gone. It does not block.
func (wr *Warmer) MembersChanged() {
	alive := int64(len(wr.liveMembers()))
	if before := wr.alive.Swap(alive); alive > before {
		wr.follower.expectFarm()
	} else if alive < before && len(wr.follower.latest().plan.Pins) > 0 {
		notify(wr.wake) // this node may have to replace one that kept pinned layers
	}
}

// liveMembers returns the IDs of the members that run.
func (wr *Warmer) liveMembers() map[string]bool {
	alive := map[string]bool{}
	for _, m := range wr.parts.Members.Members() {
		if m.Alive() {
			alive[m.ID] = true
		}
	}
	return alive
}

// deleteExpiredWarms deletes expired warms from the catalog, if this node is its leader. It ignores errors: the next call tries again.
func (wr *Warmer) deleteExpiredWarms(ctx context.Context) {
	if slices.ContainsFunc(wr.follower.latest().plan.Warms, func(w warm) bool { return expired(w.Until) }) {
		_ = wr.deleteWarms(ctx, func(w warm) bool { return expired(w.Until) })
	}
}

// goals returns the images that this node must fetch and keep for the plan p.
func (wr *Warmer) goals(p *plan, self member.Member) map[goal]bool {
	goals := map[goal]bool{}
	for _, w := range p.Warms {
		if w.Hosts.selects(self) {
			goals[wr.warmGoal(w.Image, w.Platforms)] = true
		}
	}
	ring, alive := wr.parts.Ring(), wr.liveMembers()
	for _, pin := range p.Pins {
		g := wr.pinGoal(pin.Name)
		goals[g] = true
		keepers := ring.Replicas(g.image.Digest, wr.cfg.Copies, func(id string) bool { return alive[id] })
		g.layers = true
		if slices.Contains(keepers, self.ID) && !wr.parts.Hosted.Hosts(g.image.Repository) { // hosted layers have replicas
			goals[g] = true
		}
	}
	return goals
}

// warmGoal returns the goal of a node that is warmed with an image.
func (wr *Warmer) warmGoal(image oci.Image, platforms []string) goal {
	return goal{image: image.ByDigest(), platforms: cmp.Or(strings.Join(platforms, ","), wr.cfg.Platform), layers: true}
}

// pinGoal returns the goal that every node has for a pinned image.
func (wr *Warmer) pinGoal(image oci.Image) goal {
	return goal{image: image.ByDigest(), platforms: wr.cfg.Platform, pinned: true}
}

// update gives each goal of the latest plan a task, and ends all other tasks. It returns the tasks, and leaves it to Run to start them.
func (wr *Warmer) update() map[goal]*task {
	wr.updating.Lock()
	defer wr.updating.Unlock()
	old, tasks := wr.currentTasks(), map[goal]*task{}
	for g := range wr.goals(wr.follower.latest().plan, wr.parts.Members.Self()) {
		if tasks[g] = old[g]; tasks[g] == nil {
			stored, _ := readContent(wr.parts.Store.Manifest, g.image.Digest, g.platformList())
			tasks[g] = newTask(g, stored)
			notify(wr.wake)
		}
	}
	for g, t := range old {
		if tasks[g] == nil {
			close(t.ended)
		}
	}
	wr.mu.Lock()
	wr.tasks = tasks
	wr.mu.Unlock()
	wr.protect()
	return tasks
}

// currentTasks returns the tasks of the last update. The caller must not change the map.
func (wr *Warmer) currentTasks() map[goal]*task {
	wr.mu.Lock()
	defer wr.mu.Unlock()
	return wr.tasks
}

// protect tells the store which blobs it must not evict. The caller holds wr.updating.
func (wr *Warmer) protect() {
	kept := map[oci.Digest]int64{}
	for _, t := range wr.currentTasks() {
		maps.Copy(kept, t.state().content.sizes)
	}
	wr.parts.Store.Keep(kept)
}

// Pinned returns the digest at which a tag is pinned, if it is. It may wait for the leader for Config.Patience. It implements
// mirror.Pins.
func (wr *Warmer) Pinned(ctx context.Context, repo oci.Repository, tag string) (oci.Digest, bool) {
	return wr.follower.pinned(ctx, oci.Image{Repository: repo, Tag: tag}, cmp.Or(access.CallerOf(ctx).Arrived, time.Now()))
}

// KnownPins returns the pins that this node knows, sorted by name. It asks no other node.
func (wr *Warmer) KnownPins() []imageapi.Pin {
	return slices.SortedFunc(maps.Values(wr.follower.latest().plan.Pins), func(x, y imageapi.Pin) int {
		return strings.Compare(x.Name.String(), y.Name.String())
	})
}

// HasPins reports whether the leader has answered this node's last question for the pins. A new node knows no pin before that.
func (wr *Warmer) HasPins() bool { return wr.follower.latest().answered() }

// PullFailed implements mirror.Pins. It raises an alarm when d belongs to a pinned image.
func (wr *Warmer) PullFailed(repo oci.Repository, d oci.Digest, err error) {
	for _, pin := range wr.follower.latest().plan.Pins {
		if pin.Name.Repository == repo && wr.isPartOf(pin.Name.Digest, d) {
			wr.log.Error("pull of a pinned image failed", slog.String("image", pin.Name.String()), slog.Any("error", err))
			wr.mu.Lock()
			wr.failures[pin.Name] = time.Now()
			wr.mu.Unlock()
		}
	}
}

// isPartOf reports whether d is the image itself, or a manifest or blob of any of its platforms. It reads only stored manifests.
func (wr *Warmer) isPartOf(image, d oci.Digest) bool {
	isManifest := false
	c, _ := readContent(func(manifest oci.Digest) (string, []byte, error) {
		isManifest = isManifest || manifest == d
		return wr.parts.Store.PeekManifest(manifest)
	}, image, nil)
	_, isBlob := c.sizes[d]
	return isManifest || isBlob
}

// Alarms returns the problems with pins that an operator should know of, sorted. They name only the beginning of a digest, because
// everybody on the host can read them. The log has the names and the errors.
func (wr *Warmer) Alarms() []string {
	var alarms []string
	r := wr.follower.latest()
	if r.err != nil && !r.began.IsZero() && len(r.plan.Pins) > 0 {
		alarms = append(alarms, "pins may be out of date: "+r.err.Error())
	}
	for g, t := range wr.currentTasks() {
		if err := t.state().err; g.pinned && err != nil {
			alarms = append(alarms, fmt.Sprintf("the pinned image %.19s cannot be fetched or stored", g.image.Digest))
		}
	}
	wr.mu.Lock()
	defer wr.mu.Unlock()
	for name, at := range wr.failures {
		if time.Since(at) > alarmFor || r.plan.Pins[name.ByTag()].Name != name {
			delete(wr.failures, name)
			continue
		}
		alarms = append(alarms, fmt.Sprintf("a pull of the pinned image %.19s failed at %s, so the engine may have got another digest from the upstream",
			name.Digest, at.UTC().Format("15:04 UTC")))
	}
	slices.Sort(alarms)
	return slices.Compact(alarms)
}
