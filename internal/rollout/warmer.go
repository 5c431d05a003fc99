package rollout

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/recent"
	"github.com/pullonce/pullonce/ring"
)

// maxFetches is how many blobs a node fetches for the plan concurrently.
const maxFetches = 16

// removalTTL is how long a server ignores the running-image records of an image that was removed from its cache. It
// gives the local catalog replica ample time to apply the removal.
const removalTTL = 10 * time.Minute

// A Warmer fetches the images that the plan requires on this node, and protects them from eviction. On a server, it
// also keeps pinned images and images that are running anywhere in the farm. New hosts can then pull those images even
// if the upstream is down or has deleted them.
type Warmer struct {
	*env
	pins     *Pins
	follower *follower
	wake     chan struct{} // signals that the tasks may need updating
	fetches  chan struct{} // semaphore of size maxFetches
	changed  *signal       // broadcasts when the tasks or their states have changed

	// removed holds the digests of recently removed images, including each platform's digest. See removalTTL.
	removed *recent.Set[oci.Image]

	updating sync.Mutex // serializes update and reserve

	mu    sync.Mutex
	tasks map[target]*task
}

func newWarmer(e *env, pins *Pins) *Warmer {
	wr := &Warmer{
		env:      e,
		pins:     pins,
		follower: pins.follower,
		wake:     make(chan struct{}, 1),
		fetches:  make(chan struct{}, maxFetches),
		changed:  newSignal(),
		removed:  recent.NewSet[oci.Image](removalTTL),
	}
	wr.update()
	return wr
}

// targets returns the images that this node must fetch and keep for the plan p.
func (wr *Warmer) targets(p *imagePlan, self member.Member) map[target]bool {
	targets := map[target]bool{}
	for _, w := range p.WarmupJobs {
		if w.Hosts.selects(self) {
			targets[wr.warmTarget(w.Image, w.Platforms)] = true
		}
	}
	for _, pin := range p.Pins {
		targets[wr.pinTarget(pin.Name)] = true
	}

	if self.Server {
		for _, g := range wr.serverTargets(p, self) {
			targets[g] = true
		}
	}

	return targets
}

// serverTargets returns the images that this server stores for the farm because they are pinned or used by a container.
// Every server stores their manifests, but only the servers chosen by keepers store their layers. Pinned images are
// stored for this server's platform and for every platform that has running containers.
func (wr *Warmer) serverTargets(p *imagePlan, self member.Member) []target {
	var all []target
	platforms := map[string]bool{wr.cfg.Platform: true}
	v := wr.deps.Catalog.Local()
	for r, until := range runningImages(v) {
		isCurrent := !expired(until) && !wr.removed.Has(r.image)
		if isCurrent && p.Blocks.checkImage(wr.deps.Store.PeekManifest, r.image) == nil {
			all = append(all, target{image: r.image, platforms: r.platform, running: true})
			platforms[r.platform] = true
		}
	}

	for _, pin := range p.Pins {
		for platform := range platforms {
			all = append(all, target{image: pin.Name.ByDigest(), platforms: platform, pinned: true})
		}
	}

	all = slices.DeleteFunc(all, func(g target) bool { return wr.isReplicated(v, g.image) })
	if len(all) == 0 {
		return nil
	}

	servers := []string{self.ID}
	for _, m := range wr.deps.Members.Members() {
		if m.Server && m.Alive() && m.ID != self.ID {
			servers = append(servers, m.ID)
		}
	}

	for _, g := range all {
		if slices.Contains(keepers(g.image.Digest, servers, wr.cfg.Copies), self.ID) {
			g.layers = true
			all = append(all, g)
		}
	}

	return all
}

// isReplicated reports whether image is hosted or imported, so that the servers already store its blobs.
func (wr *Warmer) isReplicated(v catalog.View, image oci.Image) bool {
	_, isImported := v.Manifest(wr.deps.Hosted.StorageOf(image.Repository).Path, image.Digest)
	return isImported || wr.deps.Hosted.Hosts(image.Repository)
}

// keepers uses rendezvous hashing to choose n servers to store an image's layers.
func keepers(image oci.Digest, servers []string, n int) []string {
	sorted := slices.SortedFunc(slices.Values(servers), ring.KeyOf(image.String()).Compare)
	return sorted[:min(n, len(sorted))]
}

func (wr *Warmer) warmTarget(image oci.Image, platforms []string) target {
	return target{
		image:     image.ByDigest(),
		platforms: cmp.Or(strings.Join(platforms, ","), wr.cfg.Platform),
		layers:    true,
	}
}

// pinTarget returns the manifest-only target that every node uses for a pinned image.
func (wr *Warmer) pinTarget(image oci.Image) target {
	return target{image: image.ByDigest(), platforms: wr.cfg.Platform, pinned: true}
}

// update creates tasks for new targets in the latest plan, stops obsolete tasks, and returns all current tasks.
// Service.Run starts the new tasks.
func (wr *Warmer) update() map[target]*task {
	wr.updating.Lock()
	defer wr.updating.Unlock()

	old := wr.currentTasks()
	tasks := map[target]*task{}
	add := func(g target) {
		if tasks[g] = old[g]; tasks[g] == nil {
			tasks[g] = newTask(g, wr.storedPart(g))
			chans.Notify(wr.wake)
		}
	}

	for g := range wr.targets(wr.follower.latest().plan, wr.deps.Members.Self()) {
		add(g)
		for _, artifacts := range append(tasks[g].artifactTargets(), wr.otherBuildTargets(tasks[g])...) {
			add(artifacts)
		}
	}

	for _, t := range tasks {
		wr.findPulledBuilds(t)
	}
	for g, t := range old {
		if tasks[g] == nil {
			close(t.removed)
		}
	}

	wr.mu.Lock()
	wr.tasks = tasks
	wr.mu.Unlock()

	var images []oci.Image
	for g := range tasks {
		images = append(images, g.image)
	}
	wr.pins.setKept(images)

	wr.protect()
	wr.changed.broadcast()
	return tasks
}

// storedPart lists g's manifests and blobs, using only the manifests that are stored locally.
func (wr *Warmer) storedPart(g target) content {
	read := wr.deps.Store.Manifest
	roots := []oci.Digest{g.image.Digest}
	switch g.part {
	case buildsPart:
		roots, _ = findOtherBuilds(read, g)
	case attestationsPart:
		roots, _ = findAttestations(read, g)
	case signaturesPart, bundlesPart:
		return wr.storedSignatures(g)
	case mainPart:
	}
	c, _ := readManifests(read, roots, g.platformList())
	return c
}

// currentTasks returns the tasks from the last update. The caller must not change the map.
func (wr *Warmer) currentTasks() map[target]*task {
	wr.mu.Lock()
	defer wr.mu.Unlock()
	return wr.tasks
}

// check verifies that this node can fetch the images' manifests and has space for their layers. It also triggers an
// immediate retry of existing tasks for the images, in case the operator has fixed the cause of an earlier failure.
func (wr *Warmer) check(ctx context.Context, images []oci.Image, platforms []string) error {
	sizes := map[oci.Digest]int64{}
	for _, image := range images {
		g := wr.warmTarget(image, platforms)
		c, err := wr.fetchManifests(ctx, g)
		if err != nil {
			return err
		}

		wr.deps.Images.RestorePublicAccess(ctx, image, maps.Keys(c.sizes)) // a finished task does not run again
		maps.Copy(sizes, c.sizes)
		for other := range wr.currentTasks() {
			if other.main() == g {
				wr.retryNow(other)
			}
		}
	}

	return wr.checkSpace(target{}, sizes, wr.deps.Store.Capacity())
}

func (wr *Warmer) retryNow(g target) {
	if t := wr.currentTasks()[g]; t != nil {
		t.update(func(s *taskState) {
			s.err = nil
			s.done = s.done && !g.isSignature() // the image may have been signed since the last attempt
		})
		chans.Notify(t.retry)
	}
}

// tasksOf returns the tasks that warm the images. It refreshes the plan if an image has no task yet.
func (wr *Warmer) tasksOf(ctx context.Context, images []oci.Image, platforms []string) (tasks []*task, _ error) {
	for _, image := range images {
		g := wr.warmTarget(image, platforms)
		t := wr.currentTasks()[g]
		if t == nil {
			if err := wr.follower.fresh(ctx).err; err != nil {
				return nil, err
			}
			t = wr.update()[g]
		}
		if t == nil {
			return nil, errors.New("this host is no longer warming the image")
		}
		tasks = append(tasks, t)
	}

	return tasks, nil
}

// sync updates the tasks to match the latest plan and saves the plan to disk. It also fetches the given images'
// manifests if they are pinned.
func (wr *Warmer) sync(ctx context.Context, images []oci.Image) error {
	tasks := wr.update()
	errs := []error{wr.deps.Store.UnlessDiskHangs(wr.follower.save)}
	for _, image := range images {
		if t := tasks[wr.pinTarget(image)]; t != nil && !wr.attempt(ctx, t) {
			errs = append(errs, t.state().err, ctx.Err())
		}
	}
	return errors.Join(errs...)
}

// cacheState returns the state of the image's warm-up task for this host's platform, or the zero state if there is
// none.
func (wr *Warmer) cacheState(image oci.Image) taskState {
	if t := wr.currentTasks()[wr.warmTarget(image, nil)]; t != nil {
		return t.state()
	}
	return taskState{}
}

// ImagesWithoutSpace returns a sorted list of the pinned or in-use images that this server has no space to store.
func (wr *Warmer) ImagesWithoutSpace() []imageapi.ImageWithoutSpace {
	var images []imageapi.ImageWithoutSpace
	for g, t := range wr.currentTasks() {
		hasLayers := g.part == mainPart || g.part == buildsPart
		if err := t.state().err; g.isKept() && hasLayers && errors.Is(err, errNoSpace) {
			images = append(images, imageapi.ImageWithoutSpace{
				Digest: imageapi.ShortDigest(g.image),
				Pinned: g.pinned,
				Reason: err.Error(),
			})
		}
	}

	slices.SortFunc(images, func(a, b imageapi.ImageWithoutSpace) int {
		return cmp.Compare(fmt.Sprint(!a.Pinned, a), fmt.Sprint(!b.Pinned, b))
	})
	images = slices.CompactFunc(images, func(a, b imageapi.ImageWithoutSpace) bool { return a.Digest == b.Digest })
	return images[:min(len(images), imageapi.MaxImagesWithoutSpace)]
}

// FetchAlarms reports failures to fetch images that are pinned or covered by a keep rule. These fetches run in the
// background, so their errors would otherwise go unnoticed.
func (wr *Warmer) FetchAlarms() (alarms []string) {
	p := wr.follower.latest().plan
	for g, t := range wr.currentTasks() {
		err := t.state().err
		if err == nil {
			continue
		}

		// A build that the registry lacks or denies cannot be pulled directly either.
		lacksBuild := g.part == buildsPart && !isFinal(err) && !oci.IsRejection(err)
		if g.isArtifact() && !lacksBuild {
			continue
		}
		subject := "the"
		if lacksBuild {
			subject = "another build of the"
		}

		if g.pinned && !errors.Is(err, errNoSpace) { // ImagesWithoutSpace reports errNoSpace
			alarms = append(alarms,
				fmt.Sprintf("%s pinned image %s cannot be fetched or stored", subject, imageapi.ShortDigest(g.image)))
		}

		staysWarm := !g.pinned && !g.running && p.staysWarm(g.image)
		if staysWarm && !errors.Is(err, errNoPlatform) { // the image may be meant for other platforms
			alarms = append(alarms,
				fmt.Sprintf("%s image %s should be kept warm, but cannot be fetched or stored",
					subject, imageapi.ShortDigest(g.image)))
		}
	}

	slices.Sort(alarms)
	return slices.Compact(alarms)
}
