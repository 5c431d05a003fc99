package rollout

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"reflect"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// A keep rule keeps an image warm indefinitely. Rules come from the leader's Config.Keep or from Operator.Keep, which
// stores them in the catalog. For each rule, the leader maintains one warm-up job for the image's current digest. Hosts
// therefore see only ordinary warm-up jobs, and only the leader polls the upstream.

// maxResolves is how many keep rules the leader resolves concurrently.
const maxResolves = 8

// A keepRule specifies an image to keep warm and the options for its warm-up job. Its Image has either a tag or a
// digest.
type keepRule struct {
	warmupJob
	configured bool
	err        error // error from parsing the name in Config.Keep
}

// keepRuleName returns the name that identifies image's keep rule. If image has both a tag and a digest, the tag is
// dropped.
func keepRuleName(image oci.Image) oci.Image {
	if image.Digest.IsZero() {
		return image
	}
	return image.ByDigest()
}

// keepRuleOf returns the keep rule name for a warm-up job's image.
func keepRuleOf(image oci.Image) string {
	if image.Tag == "" {
		return image.String()
	}
	return image.ByTag().String()
}

// A keepRuleSet provides the keep rules and records the errors from refreshing them.
type keepRuleSet struct {
	*env

	mu   sync.Mutex
	errs map[string]error // errors from the last refresh, by rule name; leader only
}

// configured returns the keep rules from Config.Keep, keyed by name.
func (l *keepRuleSet) configured() map[string]keepRule {
	rules := map[string]keepRule{}
	everywhere, _ := newSelector(allHosts, nil)
	for _, name := range l.cfg.Keep {
		image, err := l.cfg.Names.Image(name)
		if err == nil {
			image = keepRuleName(image)
			name = image.String()
		}
		rules[name] = keepRule{warmupJob{Image: image, Hosts: everywhere}, true, err}
	}
	return rules
}

// all returns all keep rules, keyed by name. Rules added by Operator.Keep override configured rules.
func (l *keepRuleSet) all(v catalog.View) map[string]keepRule {
	rules := l.configured()
	for _, w := range warmupJobsIn(v, state.KeepKeys) {
		rules[w.Image.String()] = keepRule{warmupJob: w}
	}
	return rules
}

// jobsByKeepRule returns each keep rule's warm-up job, keyed by rule name.
func jobsByKeepRule(v catalog.View) map[string]warmupJob {
	kept := map[string]warmupJob{}
	for _, w := range warmupJobsIn(v, state.WarmKeys) {
		if w.Kept {
			kept[keepRuleOf(w.Image)] = w
		}
	}
	return kept
}

// sync returns the actions that create a warm-up job for each keep rule and delete outdated jobs. The digests map holds
// newly resolved digests by rule name. A rule that was not resolved keeps its old digest, so that an upstream outage
// does not cause evictions.
func (l *keepRuleSet) sync(v catalog.View, rules map[string]keepRule, digests map[string]oci.Digest) []catalog.Action {
	var actions []catalog.Action
	blocks := blocksIn(v)
	present := jobsByKeepRule(v)
	wanted := map[string]bool{}

	for name, k := range rules {
		old := present[name]
		d, isResolved := digests[name]
		if !isResolved || blocks.check(k.Image.Repository, d) != nil { // a block may have been added meanwhile
			d = old.Image.Digest
		}
		if d.IsZero() {
			continue
		}

		w := k.warmupJob
		w.Image = w.Image.At(d)
		w.Kept = true
		w.Since = old.Since
		w.Automatic = l.deps.Hosted.Hosts(w.Image.Repository) // limit the job, since any pusher can move the tag

		pin, isPinned := v.Pin(name)
		isConfirmed := d == digests[name] && !isPinned
		w.FromPin = old.FromPin
		if d != old.Image.Digest || isConfirmed {
			_, isHeld := heldPin(v, w.Image)
			w.FromPin = isPinned && !isHeld && pin.Digest == d
		}

		wanted[w.key()] = true
		if !reflect.DeepEqual(w, old) {
			w.Since = time.Now().UTC()
			actions = append(actions, w.store(w.key()))
		}
	}

	for _, w := range warmupJobsIn(v, state.WarmKeys) { // delete last, so that shared layers stay protected
		if w.Kept && !wanted[w.key()] {
			actions = append(actions, catalog.SetSetting{Key: w.key()})
		}
	}

	return actions
}

// decide returns the actions that add or remove the keep rules for q.Images and update their warm-up jobs.
func (l *keepRuleSet) decide(v catalog.View, q change) (actions []catalog.Action, _ error) {
	if q.Kind == changeKeep && settingBytes(v, state.KeepKeys) > maxPlanBytes/4 {
		return nil, errTooManyWarmupJobs
	}

	rules := l.all(v)
	configured := l.configured()
	digests := map[string]oci.Digest{}
	for n, image := range q.Images {
		name := keepRuleOf(image)
		_, exists := rules[name]
		switch {
		case q.Kind == changeKeep:
			w := q.warmupJob(image)
			if image.Tag != "" {
				w.Image = image.ByTag()
			}
			rules[name] = keepRule{warmupJob: w}
			digests[name] = image.Digest
			actions = append(actions, q.recorded(w.store(state.KeepKeys+name), n, image))
		case !exists:
			return nil, fmt.Errorf("cannot remove %s from the list of images to keep warm: %w", name, oci.ErrNotFound)
		case rules[name].configured:
			return nil, fmt.Errorf("%w: %s is listed in warm.keep: remove it from the servers' configuration",
				imageapi.ErrRefused, name)
		default:
			delete(rules, name)
			actions = append(actions, q.recorded(catalog.SetSetting{Key: state.KeepKeys + name}, n, image))
		}
	}

	maps.Copy(configured, rules)
	return append(actions, l.sync(v, configured, digests)...), nil
}

func (l *keepRuleSet) setErrors(errs map[string]error) (before map[string]error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	before = l.errs
	l.errs = errs
	return before
}

// list returns all keep rules, sorted by name. Refresh errors are included only on the leader.
func (l *keepRuleSet) list() (list []*rolloutpb.ListHostedReply_Keep) {
	v := l.deps.Catalog.Local()
	rules := l.all(v)
	present := jobsByKeepRule(v)

	l.mu.Lock()
	defer l.mu.Unlock()

	for _, name := range slices.Sorted(maps.Keys(rules)) {
		k := rules[name]
		list = append(list, &rolloutpb.ListHostedReply_Keep{
			Name:       name,
			Digest:     present[name].Image.Digest.String(),
			Hosts:      k.Hosts.Text,
			Engine:     k.Engine,
			Configured: k.configured,
			Error:      errorText(l.errs[name]),
		})
	}

	return list
}

// alarms returns an alarm if an image is not being kept warm because its keep rule failed to refresh and has no warm-up
// job. A failed rule that still has a job raises no alarm, because its previous digest stays warm.
func (l *keepRuleSet) alarms() []string {
	l.mu.Lock()
	hasErrors := len(l.errs) > 0
	l.mu.Unlock()
	isCold := func(k *rolloutpb.ListHostedReply_Keep) bool { return k.GetError() != "" && k.GetDigest() == "" }
	if hasErrors && slices.ContainsFunc(l.list(), isCold) {
		return []string{"cannot preload an image that should be kept warm: run p2pctl image ls for details"}
	}
	return nil
}

// Keep keeps q.Images warm on q.Hosts until Unkeep is called. If a name includes a digest, that digest is kept even if
// the tag moves. Keep neither checks that the hosts can store the images nor waits for the layers, so call Warm first.
func (o *Operator) Keep(ctx context.Context, q imageapi.Request) (out imageapi.Result, err error) {
	images, p, err := o.begin(ctx, q, false)
	if err != nil {
		return out, err
	}

	hosts, err := newSelector(q.Hosts, o.members(nil))
	if err = errors.Join(err, checkEngineOptions(q)); err != nil {
		return out, err
	}

	for i, image := range images {
		if images[i], err = o.resolveKeepRule(ctx, p, keepRuleName(image), oci.Digest{}); err != nil {
			return out, err
		}
	}

	c := change{Kind: changeKeep, Images: images, Hosts: hosts, Platforms: q.Platforms, Engine: q.Engine}
	c.Parallel, _ = parallelLimit(q.Parallel, len(o.members(hosts.selects))) // validated by checkEngineOptions
	return o.publish(ctx, c)
}

// Unkeep undoes Keep for q.Images. It returns oci.ErrNotFound for a name that is not kept.
func (o *Operator) Unkeep(ctx context.Context, q imageapi.Request) (imageapi.Result, error) {
	images, _, err := o.begin(ctx, q, false)
	if err != nil {
		return imageapi.Result{}, err
	}
	for i, image := range images {
		images[i] = keepRuleName(image)
	}
	return o.publish(ctx, change{Kind: changeUnkeep, Images: images})
}

// resolveKeepRule resolves a keep rule's name to its pinned digest or, if there is no pin, to its current digest. known
// is the digest that the rule already keeps warm, if any. If the result differs from known, resolveKeepRule also checks
// that the farm can warm the image.
func (o *Operator) resolveKeepRule(
	ctx context.Context, p *imagePlan, name oci.Image, known oci.Digest,
) (oci.Image, error) {
	if pin, isPinned := p.Pins[name]; isPinned && !pin.Held {
		name = pin.Name
	}

	image, err := o.resolve(ctx, name)
	if err != nil || image.Digest == known {
		return image, err
	}

	if _, err := o.current(ctx, image); err != nil {
		return image, err
	}
	if o.kindOf(image) == imageapi.Hosted {
		return image, o.checkPushLimits(ctx, image.Repository, image.Digest)
	}
	return image, nil
}

// checkUsable returns an error if every live host that w selects reports a permanent failure for image, such as an
// unsupported platform. The caller should then keep the previous digest.
func (o *Operator) checkUsable(ctx context.Context, image oci.Image, w warmupJob) error {
	images := []oci.Image{image}
	hosts := o.invokeHosts(ctx, w.Hosts, callCheck, images, hostRequest(images, w.Platforms, false)).Hosts
	mayUse := func(h imageapi.Host) bool { return !h.ErrorPermanent }
	if len(hosts) == 0 || slices.ContainsFunc(hosts, mayUse) {
		return nil
	}
	return errors.New(hosts[0].Error)
}

// followKeepRules periodically refreshes the keep rules while this node leads the catalog. It returns when ctx is done,
// or immediately on an agent.
func (o *Operator) followKeepRules(ctx context.Context) {
	for o.deps.Members.Self().Server && sleep.For(ctx, o.cfg.PollInterval) == nil {
		var failed map[string]error
		if o.deps.Catalog.Status().Leader == o.deps.Members.Self().ID {
			failed = o.refreshKeepRules(ctx)
		}

		before := o.keepRules.setErrors(failed)
		for name, err := range failed {
			if before[name] == nil && ctx.Err() == nil {
				o.log.Warn("cannot update an image that should be kept warm; retrying",
					slog.String("image", name), slog.Any("error", err))
			}
		}
	}
}

// refreshKeepRules resolves all keep rules and updates their warm-up jobs. It returns errors by rule name.
func (o *Operator) refreshKeepRules(ctx context.Context) map[string]error {
	v := o.deps.Catalog.Local()
	rules := o.keepRules.all(v)
	present := jobsByKeepRule(v)
	if len(rules)+len(present) == 0 {
		return nil
	}

	p := o.follower.fresh(ctx).plan
	digests := map[string]oci.Digest{}
	failed := map[string]error{}

	var mu sync.Mutex
	var g errgroup.Group
	g.SetLimit(maxResolves)
	for name, k := range rules {
		g.Go(func() error {
			image, err := k.Image, k.err
			if err == nil {
				image, err = o.resolveKeepRule(ctx, p, image, present[name].Image.Digest)
			}
			if err == nil && image.Digest != present[name].Image.Digest {
				err = o.checkUsable(ctx, image, k.warmupJob)
			}

			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				failed[name] = err
			} else {
				digests[name] = image.Digest
			}
			return nil
		})
	}
	_ = g.Wait() // errors are collected in the failed map

	// Ignore errors, because the next refresh retries the update, even after a leader change.
	_ = o.transactIfNeeded(ctx, func(v catalog.View) []catalog.Action {
		return o.keepRules.sync(v, o.keepRules.all(v), digests)
	})
	return failed
}
