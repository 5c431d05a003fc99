package rollout

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// Warm tells q.Hosts to fetch q.Images and keep them cached for q.TTLSeconds. Tags are resolved against the upstream.
// Warm returns as soon as the hosts have started. To monitor them, pass the image names from the result to Progress.
//
// The hosts first check their free space. If fewer than q.MinHostsPercent of them can store the images, Warm changes
// nothing and Result.Started is false. If q.Hold is set, the tags are held at their old digests before any layer is
// fetched; see hold.go.
//
// Warm records a deployment unless the request is invalid. If q.Deployment.Key is set, the caller must end it with
// Report, even if Warm fails.
func (o *Operator) Warm(ctx context.Context, q imageapi.Request) (imageapi.Result, error) {
	d := o.newDeployment(ctx, q)
	out, err := o.warm(ctx, q, d)
	if errors.Is(err, imageapi.ErrInvalid) {
		o.deployments.Remove(deploymentID(q))
	} else if q.Deployment.Key == "" {
		o.noteOutcome(ctx, d, outcomeOfWarm(out, err))
	}
	return out, err
}

// warm implements Warm. d is nil if a push triggered the call, which is not a deployment; see warmupJob.Automatic.
func (o *Operator) warm(ctx context.Context, q imageapi.Request, d *deployment) (out imageapi.Result, err error) {
	requested, p, err := o.begin(ctx, q, q.Hold)
	if err != nil {
		return out, err
	}

	hosts, err := newSelector(q.Hosts, o.members(nil))
	if err != nil {
		return out, err
	}
	if err := checkWarmupOptions(q); err != nil {
		return out, err
	}

	images := make([]oci.Image, len(requested))
	for i := range requested {
		if pin, isPinned := p.Pins[requested[i]]; isPinned && q.FollowPins && !pin.Held {
			requested[i] = pin.Name
		}
		if images[i], err = o.current(ctx, requested[i]); err != nil {
			return out, err
		}
		if q.Hold && requested[i].Digest.IsZero() {
			if err := o.checkNotRolledBack(ctx, p, images[i]); err != nil {
				return out, err
			}
		}
	}

	if d != nil {
		o.noteImages(ctx, d, images)
	}

	checked := o.invokeHosts(ctx, hosts, callCheck, images, hostRequest(images, q.Platforms, q.Engine))
	// Assume that unresponsive hosts can store the images. They will either recover soon or be declared dead by gossip.
	able := len(slices.DeleteFunc(slices.Clone(checked.Hosts), func(h imageapi.Host) bool {
		return h.Error != "" && h.Error != errNoResponse.Error()
	}))
	if !imageapi.Enough(able, len(checked.Hosts), q.MinHostsPercent) {
		return checked, nil
	}

	if q.Hold {
		defer func() {
			if err != nil || ctx.Err() != nil { // the caller will get no result, so release the holds here
				_ = o.release(context.WithoutCancel(ctx), images)
			}
		}()

		var held []oci.Image
		if held, err = o.oldDigests(ctx, p, images); err != nil {
			return out, err
		}

		defer o.startRenewing(ctx, images, held)()
		if err := o.hold(ctx, held, q.User); err != nil {
			return out, err
		}
	}

	jobs := slices.Clone(images)
	for i := range jobs {
		// Hosts record a job's digest as the latest value of its tag. Drop the tag if the digest did not come from the
		// upstream, or if the tag is being held at its old digest.
		if !requested[i].Digest.IsZero() || q.Hold {
			jobs[i].Tag = ""
		}
	}

	c := change{
		Kind:      changeWarm,
		Images:    jobs,
		Hosts:     hosts,
		Platforms: q.Platforms,
		Duration:  seconds(q.TTLSeconds),
		Extend:    q.Extend,
		Automatic: d == nil,
		Engine:    q.Engine,
	}
	c.Parallel, _ = parallelLimit(q.Parallel, len(checked.Hosts)) // validated by checkWarmupOptions
	if _, err := o.publish(ctx, c); err != nil {
		return out, err
	}

	out = o.describe(withNames(images)...)
	out.Started = true
	out.Hosts = checked.Hosts
	out.Failed = checked.Failed
	out.Engines = checked.Engines
	return out, nil
}

func checkWarmupOptions(q imageapi.Request) error {
	if q.TTLSeconds <= 0 {
		return fmt.Errorf("%w: a warm-up job requires a duration", imageapi.ErrInvalid)
	}
	return checkEngineOptions(q)
}

func checkEngineOptions(q imageapi.Request) error {
	if q.Engine && len(q.Platforms) > 0 {
		return fmt.Errorf("%w: cannot specify platforms when warming engines, "+
			"because each engine pulls images only for its own platform", imageapi.ErrInvalid)
	}
	_, err := parallelLimit(q.Parallel, 1)
	return err
}

// Progress reports each host's progress after a call to Warm. q.Images must contain the names that Warm returned, and
// q.Hosts and q.Platforms must match the original request. Progress does not require a quorum. It returns
// oci.ErrNotFound if the warm-up job no longer exists.
func (o *Operator) Progress(ctx context.Context, q imageapi.Request) (out imageapi.Result, err error) {
	images, err := o.parse(ctx, q)
	if err = errors.Join(err, o.checkServer()); err != nil {
		return out, err
	}
	defer o.startRenewing(ctx, images, q.IfPinned)()

	w, isPlanned := o.plannedJob(images[0], q.Hosts, q.Platforms)
	if !isPlanned {
		return out, fmt.Errorf("look up %s in the list of warm images: %w", images[0], oci.ErrNotFound)
	}
	return o.invokeHosts(ctx, w.Hosts, callProgress, images, hostRequest(images, q.Platforms, q.Engine)), nil
}

// plannedJob returns the job that Warm creates for these arguments, and reports whether it is in the plan.
func (o *Operator) plannedJob(image oci.Image, hosts string, platforms []string) (warmupJob, bool) {
	wanted := warmupJob{Image: image, Hosts: selector{Text: hosts}, Platforms: platforms}
	if share, _ := parseShare(hosts); share == 1 {
		wanted.Hosts.Text = allHosts
	}

	for _, w := range o.follower.latest().plan.WarmupJobs {
		if w.Image.Digest == wanted.Image.Digest && w.key() == wanted.key() {
			return w, true
		}
	}
	return warmupJob{}, false
}

func hostRequest(images []oci.Image, platforms []string, engine bool) *rolloutpb.HostRequest {
	return &rolloutpb.HostRequest{Images: oci.Strings(images), Platforms: platforms, Engine: engine}
}

// invokeHosts sends Check or Progress to the selected hosts and returns their replies, grouped by countedHosts.
func (o *Operator) invokeHosts(
	ctx context.Context, hosts selector, c call[*rolloutpb.HostRequest, *rolloutpb.HostReply],
	images []oci.Image, q *rolloutpb.HostRequest,
) imageapi.Result {
	out := o.describe(withNames(images)...)
	outcomes := invokeAll(ctx, o.client, o.members(hosts.selects), c, q)
	out.Engines = engines(outcomes)
	out.Hosts, out.Failed = countedHosts(hosts, outcomes, q.GetEngine())
	return out
}

// countedHosts returns the progress of the hosts that a deployment waits for.
//
// Offline members are returned separately, so that they do not delay a deployment. If engine is set, servers that have
// no container engine and drained hosts without p2pengine are left out, unless no other host remains. However, a host
// that was selected by name or ID is always counted.
func countedHosts(
	hosts selector, outcomes []outcome[*rolloutpb.HostReply], engine bool,
) (counted, offline []imageapi.Host) {
	var skipped []imageapi.Host
	for _, r := range outcomes {
		h := decodeHost(r)
		isSkipped := false
		if engine && r.err == nil && r.reply.GetEngine().GetName() == "" {
			lacksEngine := r.member.Server && r.reply.GetNoEngine()
			isSkipped = lacksEngine || r.member.State == member.Draining
			h.Ready = false
			h.ErrorPermanent = false
			h.Error = "p2pengine is not connected; run `sudo systemctl enable --now p2pengine` on that host, " +
				"set p2pengine.enabled in the Helm chart, or exclude the host with --hosts"
			if lacksEngine {
				h.Error = "p2pengine is not connected, and this server has no container engine"
			}
		}

		switch {
		case hosts.selectsByName(r.member):
			counted = append(counted, h)
		case isSkipped:
			skipped = append(skipped, h)
		case errors.Is(r.err, errGone):
			offline = append(offline, h)
		default:
			counted = append(counted, h)
		}
	}

	if len(counted) == 0 {
		return skipped, offline
	}
	return counted, offline
}
