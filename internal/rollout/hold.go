package rollout

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// A hold is a temporary pin that keeps an unpinned tag at its old digest while a deployment runs. It has a short lease,
// which the commands of the deployment renew, so it expires when p2pctl or its server dies. A setting marks it, because
// unlike other pins it is not recorded in the history, moves no tag in an engine, and ends without a warning.

const (
	holdFor    = time.Minute
	renewEvery = holdFor / 4
)

func holdKey(tag oci.Image) string { return state.WarmKeys + tag.ByTag().String() + " hold" }

// holds reports whether the mark w belongs to the pin with this digest and end. A mark can outlive its pin.
func (w warmupJob) holds(d oci.Digest, until time.Time) bool {
	return w.Image.Digest == d && !until.IsZero()
}

// holdMarker returns the setting that marks a tag's pin as a hold, or the zero value.
func holdMarker(v catalog.View, tag oci.Image) (mark warmupJob) {
	_ = json.Unmarshal(v.Setting(holdKey(tag)), &mark)
	return mark
}

// heldPin returns the pin of a tag, and whether that is a hold.
func heldPin(v catalog.View, tag oci.Image) (catalog.Pin, bool) {
	pin, _ := v.Pin(tag.ByTag().String())
	return pin, holdMarker(v, tag).holds(pin.Digest, pin.Until)
}

// holdActions returns the actions that begin or renew a hold. The mark comes first, so that no node sees the pin
// without it.
func holdActions(image oci.Image, shared bool) []catalog.Action {
	mark := warmupJob{Image: image, Until: time.Now().Add(holdFor).UTC(), Hold: true, Shared: shared}
	return []catalog.Action{
		mark.store(mark.key()),
		catalog.PutPin{Name: image.ByTag().String(), Digest: image.Digest, Until: mark.Until},
	}
}

// unmarkHold returns the action that deletes the mark of a tag, if it has one.
func unmarkHold(v catalog.View, tag oci.Image) []catalog.Action {
	if v.Setting(holdKey(tag)) == nil {
		return nil
	}
	return []catalog.Action{catalog.SetSetting{Key: holdKey(tag)}}
}

// renewals returns the actions that extend those pins that expire soon. It extends an operator's pin too, because the
// tag must not move in the middle of a deployment.
func renewals(v catalog.View, pins []oci.Image) (actions []catalog.Action) {
	for _, image := range pins {
		pin, isHeld := heldPin(v, image)
		endsSoon := !pin.Until.IsZero() && time.Until(pin.Until) <= holdFor-renewEvery
		if pin.Digest != image.Digest || !endsSoon {
			continue
		}
		if isHeld {
			actions = append(actions, holdActions(image, holdMarker(v, image).Shared)...)
		} else {
			actions = append(actions,
				catalog.PutPin{Name: pin.Name, Digest: pin.Digest, Until: time.Now().Add(holdFor).UTC()})
		}
	}
	return actions
}

// releases returns the actions that end a failed deployment of images: the holds of their tags, and their warm-up jobs.
// What several deployments share ends only with its lease, because another one may still need it.
func releases(v catalog.View, images []oci.Image) (actions []catalog.Action) {
	for _, image := range images {
		pin, isHeld := heldPin(v, image)
		if isHeld && holdMarker(v, image).Shared {
			continue
		}
		if isHeld {
			actions = append(actions, catalog.Unpin{Name: pin.Name}, catalog.SetSetting{Key: holdKey(image)})
		}
		if pin.Digest != image.Digest {
			actions = append(actions, endWarmupJobs(v, image)...)
		}
	}
	return actions
}

// endWarmupJobs returns the actions that end the warm-up jobs of a digest that its tag no longer wants, so that new
// hosts do not fetch it. They stay if another tag is pinned at that digest. Only the leader ends the jobs of keep
// rules.
func endWarmupJobs(v catalog.View, image oci.Image) (actions []catalog.Action) {
	for pin := range v.Pins() {
		name, err := oci.ParseImage(pin.Name)
		if err == nil && name.Tag != image.Tag && name.At(pin.Digest).ByDigest() == image.ByDigest() {
			return nil
		}
	}
	for _, w := range warmupJobsIn(v, state.WarmKeys+image.ByDigest().String()+" ") {
		if !w.Kept {
			actions = append(actions, catalog.SetSetting{Key: w.key()})
		}
	}
	return actions
}

// oldDigests returns each tag of images with the digest that hosts pulled last, which a deployment must hold. It skips
// a tag that the farm does not know, or whose old manifest is blocked or no longer exists.
func (o *Operator) oldDigests(ctx context.Context, p *imagePlan, images []oci.Image) (found []oci.Image, _ error) {
	for _, image := range images {
		old, err := o.served(ctx, p, image.ByTag(), true)
		if err == nil && o.checkBlocked(ctx, old) != nil {
			continue
		}
		if err == nil {
			_, err = o.current(ctx, old)
		}
		if err == nil {
			found = append(found, old)
		} else if !errors.Is(err, oci.ErrNotFound) {
			return nil, err
		}
	}
	return found, nil
}

// hold starts a hold for each unpinned tag of images, and notifies all members.
func (o *Operator) hold(ctx context.Context, images []oci.Image, user string) error {
	if len(images) == 0 {
		return nil
	}
	_, err := o.publish(ctx, change{Kind: changeHold, Images: images, User: user})
	return err
}

// renewMeanwhile renews pins in the background, at least once, until the caller calls stop. It skips pins whose tags
// are not among images. It ignores errors, because the leader rejects the switch if a hold has expired.
func (o *Operator) renewMeanwhile(ctx context.Context, images, pins []oci.Image) (stop func()) {
	known := o.follower.latest().plan.Pins
	pins = slices.DeleteFunc(slices.Clone(pins), func(pin oci.Image) bool {
		// A deployer's rights were checked only for images; see Repositories.
		isOwn := slices.ContainsFunc(images, func(i oci.Image) bool { return i.ByTag() == pin.ByTag() })
		isEndless := known[pin.ByTag()] == imageapi.Pin{Name: pin}
		return !isOwn || isEndless
	})
	if len(pins) == 0 {
		return func() {}
	}
	done := make(chan struct{})
	var renewing sync.WaitGroup
	renewing.Go(func() {
		for {
			_, _ = o.commit(ctx, change{Kind: changeRenew, Images: pins})
			select {
			case <-done:
				return
			case <-time.After(renewEvery):
			}
		}
	})
	return func() {
		close(done)
		renewing.Wait()
	}
}

// Release ends the holds of the tags in q.Images at once, except those that several deployments share, and the warm-up
// jobs of their digests. It does not affect other pins.
func (o *Operator) Release(ctx context.Context, q imageapi.Request) (imageapi.Result, error) {
	images, _, err := o.begin(ctx, q, true)
	if err == nil {
		err = o.release(ctx, images)
	}
	return imageapi.Result{Images: withNames(images)}, err
}

// release ends the holds of the tags. It notifies no other member, because nodes query the leader on every request for
// a pinned tag.
func (o *Operator) release(ctx context.Context, tags []oci.Image) error {
	ctx, cancel := context.WithTimeout(ctx, holdFor)
	defer cancel()
	if _, err := o.commit(ctx, change{Kind: changeRelease, Images: tags}); err != nil {
		return err
	}
	return o.follower.fresh(ctx).err
}
