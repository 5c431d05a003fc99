package rollout

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// alarmTTL is how long an alarm lasts after a failed pull of a pinned image.
const alarmTTL = 5 * time.Minute

// PinsDeps holds the dependencies of Pins. All are required.
type PinsDeps struct {
	Store   *blobstore.Store
	Catalog *catalog.Catalog
	Members Members
	// Joined blocks until this node has received the farm's member list or the wait times out.
	Joined func(context.Context) error
}

// Pins applies the plan to client requests: it resolves pinned tags, rejects blocked digests, and reports which
// repositories have imports. It also records failed pulls of pinned images.
//
// Pins is separate from Service to avoid a dependency cycle: the mirror needs Pins, and the Service needs the mirror to
// fetch images.
type Pins struct {
	pinsDeps PinsDeps
	logger   *slog.Logger
	follower *follower

	mu       sync.Mutex
	kept     []oci.Image             // images that the Warmer protects; never modified in place
	failures map[oci.Image]time.Time // time of the last failed pull, by pin name
}

// NewPins returns a Pins initialized with the plan that this node last saved to disk. The caller must pass the result
// to New, because the plan is updated only while the Service that New creates is running.
func NewPins(cfg Config, deps PinsDeps, log *slog.Logger) *Pins {
	read := func(ctx context.Context, knownHash []byte) (catalog.Plan, error) {
		if deps.Catalog.ID() == "" { // without a catalog there is no leader to wait for
			return catalog.Plan{}, fmt.Errorf("%w: this node has no catalog yet", catalog.ErrNoQuorum)
		}
		return deps.Catalog.Plan(ctx, knownHash)
	}
	f := newFollower(cfg, read)
	f.isWritten = deps.Catalog.IsWritten
	return &Pins{pinsDeps: deps, logger: log, follower: f, failures: map[oci.Image]time.Time{}}
}

// Pinned implements mirror.Pins. It returns the digest to which a tag is pinned, if any. It may wait up to
// Config.PlanTimeout for the leader to respond. A new node that has no plan yet may wait up to timing.FirstPlanWait.
func (p *Pins) Pinned(ctx context.Context, repo oci.Repository, tag string) (oci.Digest, bool) {
	name := oci.Image{Repository: repo, Tag: tag}
	arrived := cmp.Or(auth.CallerOf(ctx).Arrived, time.Now())
	if p.follower.lacksPlan() && p.pinsDeps.Joined(ctx) == nil && p.isPlanAnnounced() {
		p.follower.awaitFirstPlan(ctx, arrived)
	}
	return p.follower.pinned(ctx, name, arrived)
}

// KnownPins returns the pins in this node's copy of the plan, sorted by name.
func (p *Pins) KnownPins() []imageapi.Pin { return p.follower.latest().plan.sortedPins() }

// IsTagPinned reports whether this node's copy of the plan pins a tag. Unlike Pinned, it never waits.
func (p *Pins) IsTagPinned(tag oci.Image) bool {
	_, ok := p.follower.latest().plan.Pins[tag]
	return ok
}

// LacksPins reports whether the farm has a plan but this node has never received one. The node cannot enforce pins
// until it has a plan.
func (p *Pins) LacksPins() bool { return p.follower.lacksPlan() && p.isPlanAnnounced() }

func (p *Pins) isPlanAnnounced() bool {
	return slices.ContainsFunc(p.pinsDeps.Members.Members(), func(m member.Member) bool {
		return m.Alive() && m.PlanVersion != 0
	})
}

// NextPinExpiry returns the next pin to expire, ignoring holds. It returns the zero value if there is none.
func (p *Pins) NextPinExpiry() (next imageapi.PinExpiry) {
	for _, pin := range p.follower.latest().plan.Pins {
		isEarlier := next.At.IsZero() || pin.Until.Before(next.At)
		if time.Now().Before(pin.Until) && isEarlier && !pin.Held {
			next = imageapi.PinExpiry{Digest: imageapi.ShortDigest(pin.Name), At: pin.Until}
		}
	}
	return next
}

// AwaitPlan implements mirror.Blocks. It waits briefly for the plan if this node has just started or reconnected.
func (p *Pins) AwaitPlan(ctx context.Context) {
	if !p.follower.latest().succeeded() && p.follower.shouldRetryRead() {
		p.Pinned(ctx, oci.Repository{}, "")
	}
}

// HasImports reports whether an upstream repository has imported images. If wait is set, it calls AwaitPlan first, so
// that a new host does not forward its first pull of an imported digest to the upstream.
func (p *Pins) HasImports(ctx context.Context, repo oci.Repository, wait bool) bool {
	if wait {
		p.AwaitPlan(ctx)
	}
	return p.follower.latest().plan.hasImports(repo)
}

// CheckBlocked returns an *auth.DeniedError if d is blocked in repo. It implements mirror.Blocks.
func (p *Pins) CheckBlocked(repo oci.Repository, d oci.Digest) error {
	plan := p.follower.latest().plan
	return cmp.Or(plan.Blocks.check(repo, d), plan.Former.Blocks.check(repo, d))
}

// CheckPush returns an error if a client's action would add or tag a blocked digest. See catalog.Observer.
func (p *Pins) CheckPush(action catalog.Action) error {
	blocks := p.follower.latest().plan.Blocks
	hosted := func(path string) oci.Repository {
		return oci.Repository{Upstream: p.follower.cfg.Names.HostedPrefix, Path: path}
	}

	switch do := action.(type) {
	case catalog.PutManifest:
		return blocks.check(hosted(do.Repository), append([]oci.Digest{do.Descriptor.Digest}, do.Blobs...)...)
	case catalog.PutTag:
		return blocks.check(hosted(do.Repository), do.Digest)
	}
	return nil
}

func (p *Pins) setKept(images []oci.Image) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.kept = images
}

// Keeps reports whether d is part of an image in repo that this node protects from eviction. It implements mirror.Pins.
func (p *Pins) Keeps(repo oci.Repository, d oci.Digest) bool {
	p.mu.Lock()
	kept := p.kept
	p.mu.Unlock()
	return slices.ContainsFunc(kept, func(i oci.Image) bool { return i.Repository == repo && p.isPartOf(i.Digest, d) })
}

// KeptDigest returns the digest that a keep rule currently keeps warm for tag, and the start time of its warm-up job.
// It implements mirror.Pins.
func (p *Pins) KeptDigest(repo oci.Repository, tag string) (d oci.Digest, since time.Time) {
	for _, w := range p.follower.latest().plan.WarmupJobs {
		if w.Kept && !w.FromPin && w.Image.Repository == repo && w.Image.Tag == tag {
			return w.Image.Digest, w.Since
		}
	}
	return oci.Digest{}, time.Time{}
}

// IsPinned reports whether d is part of a pinned image in repo. It implements mirror.Pins.
func (p *Pins) IsPinned(repo oci.Repository, d oci.Digest) bool {
	return slices.ContainsFunc(p.KnownPins(), func(pin imageapi.Pin) bool {
		return pin.Name.Repository == repo && p.isPartOf(pin.Name.Digest, d)
	})
}

// isPartOf reports whether d is one of the image's manifests or blobs, on any platform. It reads only stored manifests.
func (p *Pins) isPartOf(image, d oci.Digest) bool {
	isManifest := false
	c, _ := readContent(func(manifest oci.Digest) (string, []byte, error) {
		isManifest = isManifest || manifest == d
		return p.pinsDeps.Store.PeekManifest(manifest)
	}, image, nil)
	_, isBlob := c.sizes[d]
	return isManifest || isBlob
}

// PullFailed implements mirror.Pins. It raises an alarm if d belongs to a pinned image, unless err is an authentication
// or authorization error.
func (p *Pins) PullFailed(repo oci.Repository, d oci.Digest, err error) {
	_, isUnauthorized := errors.AsType[*auth.UnauthorizedError](err)
	_, isDenied := errors.AsType[*auth.DeniedError](err)
	if isUnauthorized || isDenied {
		return
	}

	for _, pin := range p.follower.latest().plan.Pins {
		if pin.Name.Repository != repo || !p.isPartOf(pin.Name.Digest, d) {
			continue
		}

		p.logger.Error("pull of a pinned image failed", slog.String("image", pin.Name.String()), slog.Any("error", err))
		p.mu.Lock()
		p.failures[pin.Name] = time.Now()
		p.mu.Unlock()
	}
}

// alarms returns alarms for a stale plan and for recent failed pulls of pinned images. A failure is forgotten after
// alarmTTL or when the pin changes.
func (p *Pins) alarms() (alarms []string) {
	r := p.follower.latest()
	if r.err != nil && !r.began.IsZero() && len(r.plan.Pins) > 0 {
		alarms = append(alarms, "pins may be out of date: "+r.err.Error())
	}
	if !r.plan.Former.isEmpty() {
		alarms = append(alarms, "this host still applies its previous farm's pins and blocks: "+
			"end them with p2pctl catalog restore on a server, adding --empty only if there is nothing to restore")
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	for name, at := range p.failures {
		if time.Since(at) > alarmTTL || r.plan.Pins[name.ByTag()].Name != name {
			delete(p.failures, name)
			continue
		}
		alarms = append(alarms, fmt.Sprintf("a pull of the pinned image %s failed at %s, "+
			"so the engine may have pulled a different version directly from the upstream",
			imageapi.ShortDigest(name), at.UTC().Format("15:04 UTC")))
	}

	return alarms
}
