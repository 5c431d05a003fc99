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

// A hold is a temporary pin that keeps an unpinned tag at its old digest during a deployment. It has a short lease that
// the deployment keeps renewing, so it expires if p2pctl or its server dies.
//
// A marker in the catalog's settings identifies a pin as a hold. Unlike other pins, a hold is not recorded in the
// history, does not update engine tags, and expires without a warning.

const (
	holdTTL       = time.Minute
	renewInterval = holdTTL / 4
)

func holdKey(tag oci.Image) string { return state.WarmKeys + tag.ByTag().String() + " hold" }

// holds reports whether the hold marker w applies to a pin with the given digest and expiry time. The check is needed
// because a marker can outlive its pin.
func (w warmupJob) holds(d oci.Digest, until time.Time) bool {
	return w.Image.Digest == d && !until.IsZero()
}

// holdMarker returns the setting that marks a tag's pin as a hold, or the zero value.
func holdMarker(v catalog.View, tag oci.Image) (mark warmupJob) {
	_ = json.Unmarshal(v.Setting(holdKey(tag)), &mark)
	return mark
}

// heldPin returns a tag's pin and reports whether it is a hold.
func heldPin(v catalog.View, tag oci.Image) (catalog.Pin, bool) {
	pin, _ := v.Pin(tag.ByTag().String())
	return pin, holdMarker(v, tag).holds(pin.Digest, pin.Until)
}

// holdActions returns the actions that create or renew a hold. The marker is written first, so that no node sees the
// pin without it.
func holdActions(image oci.Image, shared bool) []catalog.Action {
	mark := warmupJob{Image: image, Until: time.Now().Add(holdTTL).UTC(), Hold: true, Shared: shared}
	return []catalog.Action{
		mark.store(mark.key()),
		catalog.PutPin{Name: image.ByTag().String(), Digest: image.Digest, Until: mark.Until},
	}
}

// unmarkHold returns the action that deletes a tag's hold marker, if any.
func unmarkHold(v catalog.View, tag oci.Image) []catalog.Action {
	if v.Setting(holdKey(tag)) == nil {
		return nil
	}
	return []catalog.Action{catalog.SetSetting{Key: holdKey(tag)}}
}

// renewals returns the actions that extend the given pins if they expire soon. It extends regular pins as well as
// holds, because a tag must not move during a deployment.
func renewals(v catalog.View, pins []oci.Image) (actions []catalog.Action) {
	for _, image := range pins {
		pin, isHeld := heldPin(v, image)
		expiresSoon := !pin.Until.IsZero() && time.Until(pin.Until) <= holdTTL-renewInterval
		if pin.Digest != image.Digest || !expiresSoon {
			continue
		}

		if isHeld {
			actions = append(actions, holdActions(image, holdMarker(v, image).Shared)...)
		} else {
			actions = append(actions,
				catalog.PutPin{Name: pin.Name, Digest: pin.Digest, Until: time.Now().Add(holdTTL).UTC()})
		}
	}
	return actions
}

// releases returns the actions that remove a failed deployment's holds and warm-up jobs. Shared holds and their jobs
// are left to expire, because another deployment may still need them.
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
			actions = append(actions, deleteWarmupJobs(v, image)...)
		}
	}
	return actions
}

// deleteWarmupJobs returns the actions that delete image's warm-up jobs, so that new hosts do not fetch an obsolete
// digest. It returns nil if another tag is pinned to the digest. Jobs that belong to keep rules are left to
// keepRuleSet.sync.
func deleteWarmupJobs(v catalog.View, image oci.Image) (actions []catalog.Action) {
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

// oldDigests resolves each image's tag to the digest that hosts last pulled. A deployment holds the tags at these
// digests. A tag is skipped if the farm has no record of it, or if its old manifest is blocked or no longer exists.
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

// hold creates a hold for each image whose tag is not pinned, and notifies all members.
func (o *Operator) hold(ctx context.Context, images []oci.Image, user string) error {
	if len(images) == 0 {
		return nil
	}
	_, err := o.publish(ctx, change{Kind: changeHold, Images: images, User: user})
	return err
}

// startRenewing renews the given pins in the background until stop is called. It renews them at least once, and skips
// pins whose tags are not in images. Errors are safe to ignore: if a hold expires, the leader does not switch the tag
// to its new digest.
func (o *Operator) startRenewing(ctx context.Context, images, pins []oci.Image) (stop func()) {
	known := o.follower.latest().plan.Pins
	pins = slices.DeleteFunc(slices.Clone(pins), func(pin oci.Image) bool {
		// Renew only the tags of the requested images, because the deployer's permissions were not checked for other
		// tags.
		isOwn := slices.ContainsFunc(images, func(i oci.Image) bool { return i.ByTag() == pin.ByTag() })
		neverExpires := known[pin.ByTag()] == imageapi.Pin{Name: pin}
		return !isOwn || neverExpires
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
			case <-time.After(renewInterval):
			}
		}
	})

	return func() {
		close(done)
		renewing.Wait()
	}
}

// ReleaseHolds immediately removes the holds on the tags in q.Images and the warm-up jobs for their digests. It does
// not affect regular pins, or holds that several deployments share.
func (o *Operator) ReleaseHolds(ctx context.Context, q imageapi.Request) (imageapi.Result, error) {
	images, _, err := o.begin(ctx, q, true)
	if err == nil {
		err = o.release(ctx, images)
	}
	return imageapi.Result{Images: withNames(images)}, err
}

// release removes the holds on tags. Other members need no notification, because they query the leader on every request
// for a pinned tag.
func (o *Operator) release(ctx context.Context, tags []oci.Image) error {
	ctx, cancel := context.WithTimeout(ctx, holdTTL)
	defer cancel()
	if _, err := o.commit(ctx, change{Kind: changeRelease, Images: tags}); err != nil {
		return err
	}
	return o.follower.fresh(ctx).err
}
