package rollout

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

const (
	// p2pengineReportTTL is how long p2pengine is considered running after its last report.
	p2pengineReportTTL = 2 * p2pengineapi.MaxWait
	// tagWait is how long a pin change waits for p2pengine to update the engine's tags.
	tagWait = 20 * time.Second
	// reconnectWait is how long after the node's start p2pengine may still be reconnecting. It retries every 2 seconds.
	reconnectWait = 5 * time.Second
)

// A Dispatcher handles this node's communication with p2pengine. It stores p2pengine's latest report and computes its
// orders from the plan. See package p2pengineapi for the protocol.
type Dispatcher struct {
	*env
	follower *follower
	warmer   *Warmer
	applied  *appliedPins
	grantKey []byte
	started  time.Time
	changed  *signal // shared with the Warmer; also broadcasts when the report or orders may have changed

	mu         sync.Mutex
	report     p2pengineapi.Report
	reported   time.Time
	isStopping bool
	pulling    oci.Image // the image that the engine may pull now; zero for none
}

// lastReport returns p2pengine's last report, or the zero report if p2pengine is not running. The caller must not
// change its maps.
func (d *Dispatcher) lastReport() p2pengineapi.Report {
	d.mu.Lock()
	defer d.mu.Unlock()
	if time.Since(d.reported) > p2pengineReportTTL {
		return p2pengineapi.Report{}
	}
	return d.report
}

// awaitReconnect waits for p2pengine's first report if the node has only just started.
func (d *Dispatcher) awaitReconnect(ctx context.Context) {
	d.changed.await(ctx, reconnectWait-time.Since(d.started), func() bool { return d.lastReport().Engine != "" })
}

func (d *Dispatcher) setReport(r p2pengineapi.Report) {
	d.mu.Lock()
	d.report = r
	d.reported = time.Now()
	d.mu.Unlock()
	d.changed.broadcast()
}

func (d *Dispatcher) setPulling(image oci.Image) {
	d.mu.Lock()
	d.pulling = image
	d.mu.Unlock()
	d.changed.broadcast()
}

func (d *Dispatcher) isPulling(image oci.Image) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.pulling == image
}

// EngineOrders stores a report from p2pengine and returns the current orders. It implements a long poll: if the orders'
// version equals r.Version, it waits up to p2pengineapi.MaxWait for them to change.
func (d *Dispatcher) EngineOrders(ctx context.Context, r p2pengineapi.Report) (orders p2pengineapi.Orders) {
	d.recordApplied(r)
	d.setReport(r)
	d.changed.await(ctx, p2pengineapi.MaxWait, func() bool {
		orders = d.orders()
		d.mu.Lock()
		defer d.mu.Unlock()
		return orders.Version != r.Version || d.isStopping
	})
	return orders
}

// StopPolls makes EngineOrders return immediately, so that long polls do not delay a node restart.
func (d *Dispatcher) StopPolls() {
	d.mu.Lock()
	d.isStopping = true
	d.mu.Unlock()
	d.changed.broadcast()
}

// grantFor returns the secret that authorizes this host's engine to pull from repo.
func (d *Dispatcher) grantFor(repo oci.Repository) string {
	mac := hmac.New(sha256.New, d.grantKey)
	mac.Write([]byte(repo.String()))
	return hex.EncodeToString(mac.Sum(nil)[:16])
}

// Grants reports whether secret authorizes access to repo. A grant is valid only while p2pengine's orders include an
// image from that repository.
func (d *Dispatcher) Grants(secret string, repo oci.Repository) bool {
	if subtle.ConstantTimeCompare([]byte(secret), []byte(d.grantFor(repo))) != 1 {
		return false
	}
	return slices.ContainsFunc(d.engineJobs(), func(w warmupJob) bool { return w.Image.Repository == repo })
}

// engineJobs returns one warm-up job for each image that this host's engine must have. Pinned images come first,
// because a new host needs them most.
func (d *Dispatcher) engineJobs() []warmupJob {
	var first, others []warmupJob
	self := d.deps.Members.Self()
	p := d.follower.latest().plan
	pinned := p.pinnedImages()
	for _, w := range p.WarmupJobs {
		switch {
		case !w.Engine || !w.Hosts.selects(self) || expired(w.Until):
		case pinned[w.Image.ByDigest()]:
			first = append(first, w)
		default:
			others = append(others, w)
		}
	}

	jobs := slices.Concat(first, others)
	// The plan is sorted, so duplicates are adjacent.
	return slices.CompactFunc(jobs, func(a, b warmupJob) bool { return a.Image.ByDigest() == b.Image.ByDigest() })
}

// orders returns the current orders for p2pengine. If this host's engine must have an image that is pinned, the order
// for that image includes the pinned tags, so that the engine applies them to its copy.
func (d *Dispatcher) orders() p2pengineapi.Orders {
	orders := p2pengineapi.Orders{Naming: p2pengineapi.NewNaming(d.cfg.Names, d.cfg.Listen)}
	orders.Earlier = d.follower.latest().plan.Earlier
	tags := map[oci.Image][]string{}
	for _, pin := range d.follower.latest().plan.sortedPins() {
		orders.Pins = append(orders.Pins, pin.Name)
		if !pin.Held { // skip holds: a failed deployment would not restore the engine's tag
			tags[pin.Name.ByDigest()] = append(tags[pin.Name.ByDigest()], pin.Name.Tag)
		}
	}

	for _, b := range d.follower.latest().plan.Blocks {
		if _, isPinned := d.follower.latest().plan.Pins[b.Name]; b.Name.Tag != "" && !isPinned {
			orders.Pins = append(orders.Pins, b.Name.At(b.Digest))
		}
	}

	for _, w := range d.engineJobs() {
		image := w.Image.ByDigest()
		order := p2pengineapi.Order{
			Image: image,
			Grant: d.grantFor(image.Repository),
			Pull:  d.isPulling(image),
			Tags:  tags[image],
		}
		for _, size := range d.warmer.cacheState(image).content.sizes {
			order.Bytes += size
		}
		orders.Images = append(orders.Images, order)
	}
	d.markApplied(orders.Images)

	// Include the plan hash in the version. Repeating a warm-up job then changes the version, which makes p2pengine
	// check that the image is still present.
	raw, _ := json.Marshal([]any{orders, d.follower.latest().plan.Hash}) //nolint:errchkjson // only strings and numbers
	orders.Version = fmt.Sprintf("%x", sha256.Sum256(raw))
	return orders
}

// missingInEngine returns the warm-up jobs whose images are in the cache but, according to p2pengine, not yet in the
// engine.
func (d *Dispatcher) missingInEngine() []warmupJob {
	states := d.lastReport().Images
	if len(states) == 0 {
		return nil
	}
	return slices.DeleteFunc(d.engineJobs(), func(w warmupJob) bool {
		reported, isReported := states[w.Image.ByDigest()]
		return !isReported || reported.Present || !d.warmer.cacheState(w.Image).done
	})
}

// addEngineProgress adds the engine's progress to the cache progress in h. It marks the host as ready only if the
// engine has all the images.
func (d *Dispatcher) addEngineProgress(h *rolloutpb.HostReply, images []oci.Image) {
	r := d.lastReport()
	isCached := h.Ready
	h.Ready = true
	h.Error = cmp.Or(h.Error, r.Error)

	for _, image := range images {
		reported := r.Images[image.ByDigest()]
		if reported.Present {
			continue
		}

		h.Ready = false
		h.Error = cmp.Or(h.Error, reported.Error)
		if d.isPulling(image.ByDigest()) {
			h.Step = rolloutpb.HostReply_STEP_UNPACKING
		} else if isCached && h.Step == rolloutpb.HostReply_STEP_UNSPECIFIED {
			h.Step = rolloutpb.HostReply_STEP_QUEUED
		}
	}

	if h.Ready {
		h.Ready = r.Version == d.orders().Version // ignore reports for outdated orders
		h.Error = ""
	}
}

// awaitEngineTags waits up to tagWait for p2pengine to update the engine's tags for the given images. It ignores images
// that are not pinned. It returns an error for each tag that should have been updated but was not.
func (d *Dispatcher) awaitEngineTags(ctx context.Context, images []oci.Image) error {
	pins := d.follower.latest().plan.Pins
	pinned := slices.DeleteFunc(slices.Clone(images), func(i oci.Image) bool {
		return pins[i.ByTag()].Name != i || pins[i.ByTag()].Held
	})
	if len(pinned) == 0 || d.lastReport().Engine == "" {
		return nil
	}

	d.changed.await(ctx, tagWait, func() bool { return d.lastReport().Version == d.orders().Version })

	r := d.lastReport()
	isCurrent := r.Version == d.orders().Version
	jobs := d.engineJobs()
	var errs []error
	for _, image := range pinned {
		mustMove := slices.ContainsFunc(jobs, func(w warmupJob) bool { return w.Image.ByDigest() == image.ByDigest() })
		if mustMove {
			errs = append(errs, checkEngineTag(r, isCurrent, image))
		}
	}

	return errors.Join(errs...)
}

// checkEngineTag returns an error unless r shows that pin's tag has moved under all of its names. isCurrent is true if
// p2pengine has made the report for the current orders.
func checkEngineTag(r p2pengineapi.Report, isCurrent bool, pin oci.Image) error {
	state := r.Images[pin.ByDigest()]
	// The tag can have the right digest while the image is missing, if it refers to another platform.
	if hasMoved := state.Present && r.Tags[pin.ByTag()] == pin.Digest; hasMoved {
		if r.NoTagList {
			return fmt.Errorf("the tag %s may be outdated under other registry addresses, because the container "+
				"engine cannot list its images", pin.ByTag())
		}
		return nil
	}

	reason := "p2pengine will update the tag once the engine has the image"
	switch name := outdatedName(r, pin); {
	case r.Engine == "":
		reason = "p2pengine is not connected"
	case !isCurrent:
		reason = "p2pengine has not responded"
	case name != "" && state.Present:
		reason = fmt.Sprintf("p2pengine does not move %.400q, which was set on the host or may belong to "+
			"another farm; pull or remove that tag", name)
	}
	return fmt.Errorf("the tag %s has not been updated in the container engine: %s",
		pin.ByTag(), cmp.Or(r.Error, state.Error, reason))
}

// outdatedName returns the first of the engine's names for pin's tag that has another digest, or "" if there is none.
func outdatedName(r p2pengineapi.Report, pin oci.Image) string {
	for _, name := range slices.Sorted(maps.Keys(r.TagNames)) {
		if has := r.TagNames[name]; has.ByTag() == pin.ByTag() && has != pin {
			return name
		}
	}
	return ""
}

// describeEngine returns the state of this host's engine. It includes only tags and containers from the same
// repositories as the given images.
func (d *Dispatcher) describeEngine(images ...oci.Image) *rolloutpb.Engine {
	r := d.lastReport()
	e := &rolloutpb.Engine{
		Name:     r.Engine,
		Error:    r.Error,
		NoMirror: d.EngineStatus().NoMirror,
		Tags:     map[string]string{},
		Running:  map[string]int64{},
	}

	isWanted := func(name oci.Image) bool {
		return slices.ContainsFunc(images, func(i oci.Image) bool { return i.Repository == name.Repository })
	}
	for name, digest := range r.Tags {
		if isWanted(name) {
			e.Tags[name.String()] = digest.String()
		}
	}
	for name, containers := range r.Running {
		if isWanted(name) {
			e.Running[name.String()] = int64(containers)
		}
	}

	return e
}

// runsAny reports whether any of the digests belongs to an image that is running on this host.
func (d *Dispatcher) runsAny(ctx context.Context, digests []oci.Digest) bool {
	for image := range d.lastReport().Running {
		parts := d.storedContent(ctx, image.Digest).sizes
		if slices.ContainsFunc(digests, func(digest oci.Digest) bool {
			_, isPart := parts[digest]
			return isPart || digest == image.Digest
		}) {
			return true
		}
	}
	return false
}

// EngineStatus returns the publicly visible status of this host's engine.
func (d *Dispatcher) EngineStatus() imageapi.EngineStatus {
	r := d.lastReport()
	s := imageapi.EngineStatus{FastStart: r.FastStart, MountError: r.MountError}
	if r.FastStart {
		s.NoSnapshotter = r.OtherSnapshotter
	} else {
		s.NoSnapshotter = d.cfg.ExpectFastStart
	}

	if r.Engine == "" {
		s.NoMirror = d.deps.LacksMirror()
		return s
	}

	s.Name = r.Engine
	s.Error = r.Error
	s.NoMirror = r.NoMirror
	s.NoTagList = r.NoTagList

	p := d.follower.latest().plan
	for _, pin := range p.sortedPins() {
		if digest, hasTag := r.Tags[pin.Name.ByTag()]; hasTag && digest != pin.Name.Digest && !pin.Held {
			s.MismatchedPins = append(s.MismatchedPins, imageapi.ShortDigest(pin.Name))
		}
	}
	s.OutdatedByPin = p.versionsIn(r.Running)

	for _, b := range p.Blocks {
		short := imageapi.ShortDigest(oci.Image{Digest: b.Digest})
		if slices.ContainsFunc(slices.Collect(maps.Keys(r.Running)), b.Covers) {
			s.BlockedRunning = append(s.BlockedRunning, short)
		}
		isBlockedTag := func(has oci.Image) bool { return has.ByTag() == b.Name && b.Covers(has) }
		if r.Tags[b.Name] == b.Digest || slices.ContainsFunc(slices.Collect(maps.Values(r.TagNames)), isBlockedTag) {
			s.BlockedTagged = append(s.BlockedTagged, short)
		}
	}

	return s
}
