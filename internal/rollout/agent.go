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
	// alarmFor is how long a failed pull of a pinned image stays an alarm.
	alarmFor = time.Hour
	// maxFetches is how many blobs a node fetches for the plan at the same time.
	maxFetches = 16
)

// An Agent makes this node follow the plan. It resolves pinned tags, fetches images, and protects them from eviction. It implements
// mirror.Pins. Run must be running meanwhile.
type Agent struct {
	cfg      Config
	parts    Parts
	log      *slog.Logger
	follower *follower
	wake     chan struct{} // has a value when the tasks may have to change
	fetches  chan struct{} // one element for each blob that is being fetched
	alive    atomic.Int64  // number of live members at the last change

	updating sync.Mutex // one call of update at a time

	mu       sync.Mutex
	tasks    map[goal]*task
	failures map[oci.Image]time.Time // of the last failed pull, by the name of the pin
}

// NewAgent returns an Agent with the plan from the last run of this node. The images of that plan are safe from eviction at once.
func NewAgent(cfg Config, parts Parts, log *slog.Logger) *Agent {
	a := &Agent{
		cfg: cfg, parts: parts, log: log, wake: make(chan struct{}, 1), fetches: make(chan struct{}, maxFetches),
		tasks: map[goal]*task{}, failures: map[oci.Image]time.Time{},
	}
	a.follower = newFollower(cfg, a.readPlan, a.planChanged)
	a.update()
	return a
}

// readPlan asks the leader for the plan. It fails at once while this node belongs to no catalog.
func (a *Agent) readPlan(ctx context.Context, known []byte) (catalog.Plan, error) {
	if a.parts.Catalog.ID() == "" {
		return catalog.Plan{}, catalog.ErrNoQuorum
	}
	return a.parts.Catalog.Plan(ctx, known)
}

// planChanged expires the cached digests of newly pinned or warmed tags. Otherwise an older digest could come back when a pin ends.
func (a *Agent) planChanged(old, now *plan) {
	for _, w := range now.Warms {
		known := slices.ContainsFunc(old.Warms, func(o warm) bool { return o.Image == w.Image && o.Since.Equal(w.Since) })
		if _, pinned := now.Pins[w.Image.ByTag()]; w.Image.Tag != "" && !known && !pinned {
			a.parts.Images.ExpireTag(w.Image, w.Since)
		}
	}
	for name, pin := range now.Pins {
		if old.Pins[name].Name != pin.Name {
			a.parts.Images.ExpireTag(pin.Name, time.Now())
		}
	}
}

// Run follows the plan until ctx ends. It returns nil when all fetches have stopped.
func (a *Agent) Run(ctx context.Context) error {
	var work sync.WaitGroup
	defer work.Wait()
	work.Go(func() { a.follower.run(ctx) })
	for {
		next := a.cfg.Poll
		if r := a.follower.since(ctx, time.Now().Add(-planFresh)); !r.answered() {
			next = min(next, retryPoll)
		}
		if ctx.Err() != nil {
			return nil
		}
		if err := a.follower.save(); err != nil {
			a.log.Warn("pins are only in memory", slog.Any("error", err))
		}
		for _, t := range a.update() {
			if t.start() {
				work.Go(func() { a.runTask(ctx, t) })
			}
		}
		a.deleteExpiredWarms(ctx)
		select {
		case <-ctx.Done():
		case <-a.wake:
		case <-a.follower.renewed:
		case <-time.After(next):
		}
	}
}

// MembersChanged tells the Agent that members have come or gone. It does not block.
func (a *Agent) MembersChanged() {
	alive := int64(len(a.liveMembers()))
	if before := a.alive.Swap(alive); alive > before {
		a.follower.expectFarm()
	} else if alive < before && len(a.follower.latest().plan.Pins) > 0 {
		notify(a.wake) // this node may have to replace one that kept pinned layers
	}
}

// liveMembers returns the IDs of the members that run.
func (a *Agent) liveMembers() map[string]bool {
	alive := map[string]bool{}
	for _, m := range a.parts.Members.Members() {
		if m.Alive() {
			alive[m.ID] = true
		}
	}
	return alive
}

// deleteExpiredWarms deletes expired warms from the catalog, if this node is its leader. It ignores errors: the next call tries again.
func (a *Agent) deleteExpiredWarms(ctx context.Context) {
	if slices.ContainsFunc(a.follower.latest().plan.Warms, func(w warm) bool { return expired(w.Until) }) {
		_ = a.deleteWarms(ctx, func(w warm) bool { return expired(w.Until) })
	}
}

// goals returns the images that this node must fetch and keep for the plan p.
func (a *Agent) goals(p *plan, self member.Member) map[goal]bool {
	goals := map[goal]bool{}
	for _, w := range p.Warms {
		if w.Hosts.selects(self) {
			goals[a.warmGoal(w.Image, w.Platforms)] = true
		}
	}
	ring, alive := a.parts.Ring(), a.liveMembers()
	for _, pin := range p.Pins {
		g := a.pinGoal(pin.Name)
		goals[g] = true
		keepers := ring.Replicas(g.image.Digest, a.cfg.Copies, func(id string) bool { return alive[id] })
		if g.layers = true; slices.Contains(keepers, self.ID) && !a.parts.Hosted.Hosts(g.image.Repository) { // hosted layers have replicas
			goals[g] = true
		}
	}
	return goals
}

// warmGoal returns the goal of a node that is warmed with an image.
func (a *Agent) warmGoal(image oci.Image, platforms []string) goal {
	return goal{image: image.ByDigest(), platforms: cmp.Or(strings.Join(platforms, ","), a.cfg.Platform), layers: true}
}

// pinGoal returns the goal that every node has for a pinned image.
func (a *Agent) pinGoal(image oci.Image) goal {
	return goal{image: image.ByDigest(), platforms: a.cfg.Platform, pinned: true}
}

// update gives each goal of the latest plan a task, and ends all other tasks. It returns the tasks, and leaves it to Run to start them.
func (a *Agent) update() map[goal]*task {
	a.updating.Lock()
	defer a.updating.Unlock()
	old, tasks := a.currentTasks(), map[goal]*task{}
	for g := range a.goals(a.follower.latest().plan, a.parts.Members.Self()) {
		if tasks[g] = old[g]; tasks[g] == nil {
			stored, _ := readContent(a.parts.Store.Manifest, g.image.Digest, g.platformList())
			tasks[g] = newTask(g, stored)
			notify(a.wake)
		}
	}
	for g, t := range old {
		if tasks[g] == nil {
			close(t.ended)
		}
	}
	a.mu.Lock()
	a.tasks = tasks
	a.mu.Unlock()
	a.protect()
	return tasks
}

// currentTasks returns the tasks of the last update. The caller must not change the map.
func (a *Agent) currentTasks() map[goal]*task {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.tasks
}

// protect tells the store which blobs it must not evict. The caller holds a.updating.
func (a *Agent) protect() {
	kept := map[oci.Digest]int64{}
	for _, t := range a.currentTasks() {
		maps.Copy(kept, t.state().content.sizes)
	}
	a.parts.Store.Keep(kept)
}

// Pinned implements mirror.Pins.
func (a *Agent) Pinned(ctx context.Context, repo oci.Repository, tag string) (oci.Digest, bool) {
	return a.follower.pinned(ctx, oci.Image{Repository: repo, Tag: tag}, cmp.Or(access.CallerOf(ctx).Arrived, time.Now()))
}

// KnownPins returns the pins that this node knows, sorted by name. It asks no other node.
func (a *Agent) KnownPins() []imageapi.Pin {
	return slices.SortedFunc(maps.Values(a.follower.latest().plan.Pins), func(x, y imageapi.Pin) int {
		return strings.Compare(x.Name.String(), y.Name.String())
	})
}

// PullFailed implements mirror.Pins. It raises an alarm when d belongs to a pinned image.
func (a *Agent) PullFailed(repo oci.Repository, d oci.Digest, err error) {
	for _, pin := range a.follower.latest().plan.Pins {
		if pin.Name.Repository == repo && a.isPartOf(pin.Name.Digest, d) {
			a.log.Error("pull of a pinned image failed", slog.String("image", pin.Name.String()), slog.Any("error", err))
			a.mu.Lock()
			a.failures[pin.Name] = time.Now()
			a.mu.Unlock()
		}
	}
}

// isPartOf reports whether d is the image itself, or a manifest or blob of any of its platforms. It reads only stored manifests.
func (a *Agent) isPartOf(image, d oci.Digest) bool {
	isManifest := false
	c, _ := readContent(func(manifest oci.Digest) (string, []byte, error) {
		isManifest = isManifest || manifest == d
		return a.parts.Store.PeekManifest(manifest)
	}, image, nil)
	_, isBlob := c.sizes[d]
	return isManifest || isBlob
}

// Alarms returns the problems with pins that an operator should know of, sorted. They name only the beginning of a digest, because
// everybody on the host can read them. The log has the names and the errors.
func (a *Agent) Alarms() []string {
	var alarms []string
	r := a.follower.latest()
	if r.err != nil && !r.began.IsZero() && len(r.plan.Pins) > 0 {
		alarms = append(alarms, "pins may be out of date: "+r.err.Error())
	}
	for g, t := range a.currentTasks() {
		if err := t.state().err; g.pinned && err != nil {
			alarms = append(alarms, fmt.Sprintf("the pinned image %.19s cannot be fetched or stored", g.image.Digest))
		}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	for name, at := range a.failures {
		if time.Since(at) > alarmFor || r.plan.Pins[name.ByTag()].Name != name {
			delete(a.failures, name)
			continue
		}
		alarms = append(alarms, fmt.Sprintf("a pull of the pinned image %.19s failed at %s, so the engine may have got another digest from the upstream",
			name.Digest, at.UTC().Format("15:04 UTC")))
	}
	slices.Sort(alarms)
	return slices.Compact(alarms)
}
