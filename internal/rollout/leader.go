package rollout

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// A change is an operation on images that only the catalog leader applies. It is a parsed ChangeRequest; see
// rollout.proto for the fields that each kind uses.
type change struct {
	Kind       rolloutpb.ChangeRequest_Kind
	Images     []oci.Image
	Node       string // ID of the node that received the command
	User       string
	Event      audit.Event   // see newEvent; Operator.commit sets it unless it has an ID
	Duration   time.Duration // 0 means no expiry
	IfPinned   []oci.Image
	Hosts      selector
	Platforms  []string
	Engine     bool
	Parallel   int
	Extend     bool
	Automatic  bool
	Replace    bool
	Block      imageapi.Block
	Ended      []oci.Image
	Public     []oci.Image
	RolledBack []oci.Image
	Parts      []oci.Digest
	Deleted    oci.Image
}

const (
	changePin          = rolloutpb.ChangeRequest_KIND_PIN
	changeUnpin        = rolloutpb.ChangeRequest_KIND_UNPIN
	changeWarm         = rolloutpb.ChangeRequest_KIND_WARM
	changeRetag        = rolloutpb.ChangeRequest_KIND_RETAG
	changeRemove       = rolloutpb.ChangeRequest_KIND_REMOVE
	changeHold         = rolloutpb.ChangeRequest_KIND_HOLD
	changeRenew        = rolloutpb.ChangeRequest_KIND_RENEW
	changeRelease      = rolloutpb.ChangeRequest_KIND_RELEASE
	changeKeep         = rolloutpb.ChangeRequest_KIND_KEEP
	changeUnkeep       = rolloutpb.ChangeRequest_KIND_UNKEEP
	changeBlock        = rolloutpb.ChangeRequest_KIND_BLOCK
	changeUnblock      = rolloutpb.ChangeRequest_KIND_UNBLOCK
	changeSetTags      = rolloutpb.ChangeRequest_KIND_SET_TAGS
	changeRemoveImport = rolloutpb.ChangeRequest_KIND_REMOVE_IMPORT
)

// maxPlanBytes limits the size of the plan, because nodes receive it in a single message. The limit applies separately
// to pins and to warm-up jobs.
const maxPlanBytes = 1 << 20

// A leader writes the plan and hosted names to the catalog. Its transactions succeed only while this node leads the
// catalog.
type leader struct {
	*env
	keepRules *keepRuleSet
}

// apply applies a change. For a removal, it returns the removed names.
func (l *leader) apply(ctx context.Context, q change) (removed []oci.Image, _ error) {
	isRemoval := q.Kind == changeRemove || q.Kind == changeRemoveImport
	switch {
	case isRemoval && len(q.Images) == 1:
		return l.remove(ctx, q)
	case q.Kind == changeRetag && len(q.Images) == 1:
		return nil, l.deps.Hosted.Retag(ctx, q.Images[0], q.Node, q.Event)
	case q.Kind == changeSetTags:
		return nil, l.deps.Hosted.SetTags(ctx, q.Images, q.Node, q.Replace, q.Event)
	case q.Kind == changeRenew:
		return nil, l.transactIfNeeded(ctx, func(v catalog.View) []catalog.Action { return renewals(v, q.Images) })
	case q.Kind == changePin:
		for _, image := range q.Images {
			if err := l.deps.Hosted.CheckPinTarget(ctx, image); err != nil {
				return nil, err
			}
		}
	}

	return nil, l.transact(ctx, func(v catalog.View) ([]catalog.Action, error) { return l.decide(v, q) })
}

// decide returns the catalog actions that apply q to the plan. If any image is rejected, the whole change fails.
func (l *leader) decide(v catalog.View, q change) (actions []catalog.Action, _ error) {
	switch q.Kind {
	case changeBlock:
		return decideBlock(v, q)
	case changeUnblock:
		return []catalog.Action{q.recordedBlock(catalog.SetSetting{Key: blockKey(q.Block.Digest)})}, nil
	case changeKeep, changeUnkeep:
		return l.keepRules.decide(v, q)
	case changeRelease:
		return releases(v, q.Images), nil
	}

	blocks := blocksIn(v) // a block may have been added since the command began
	for n, image := range q.Images {
		if err := blocks.check(image.Repository, image.Digest); err != nil && q.Kind != changeUnpin {
			return nil, err
		}

		do, err := l.decideImage(v, q, n)
		if err != nil {
			return nil, err
		}
		actions = append(actions, do...)
	}

	for _, do := range actions {
		if err := (catalog.Command{Do: do}).Check(); err != nil {
			return nil, err
		}
	}

	return actions, nil
}

// decideImage returns the actions that pin, hold, unpin or warm image number n of q.
func (l *leader) decideImage(v catalog.View, q change, n int) ([]catalog.Action, error) {
	image := q.Images[n]
	name := image.ByTag().String()
	old, pinned := v.Pin(name)
	_, held := heldPin(v, image)
	_, exists := v.Manifest(image.Repository.Path, image.Digest)
	moved := slices.ContainsFunc(q.IfPinned, func(was oci.Image) bool {
		return was.ByTag() == image.ByTag() && was.Digest != old.Digest
	})

	switch {
	case q.Kind == changeUnpin && !pinned:
		return nil, fmt.Errorf("pin of %s: %w", name, oci.ErrNotFound)
	case q.Kind == changeUnpin:
		unpin := q.recorded(catalog.Unpin{Name: name}, n, image.At(old.Digest))
		return append([]catalog.Action{unpin}, unmarkHold(v, image)...), nil
	case !exists && l.deps.Hosted.Hosts(image.Repository):
		return nil, fmt.Errorf("%s: %w", image.ByDigest(), oci.ErrNotFound)
	case q.Kind == changeWarm:
		do, err := decideWarmupJob(v, q.warmupJob(image), q.Extend)
		return append([]catalog.Action{do}, recordEngines(v, image, q)...), err
	case q.Kind == changeHold && held:
		return holdActions(image.At(old.Digest), true), nil
	case q.Kind == changeHold && pinned:
		return renewals(v, []oci.Image{image.At(old.Digest)}), nil
	case q.Kind == changeHold:
		return holdActions(image, false), checkPinSpace(v, q.User)
	case q.Kind != changePin:
		return nil, fmt.Errorf("%w: the catalog leader does not support the operation %s", imageapi.ErrRefused, q.Kind)
	case moved && old.Digest != image.Digest:
		return nil, fmt.Errorf("%w: the pin for %s expired, was changed, or was removed during this operation",
			imageapi.ErrRefused, name)
	case !pinned:
		if err := checkPinSpace(v, q.User); err != nil {
			return nil, err
		}
	}

	served := old.Digest
	if tag, _ := v.Tag(image.Repository.Path, image.Tag); !pinned && l.deps.Hosted.Hosts(image.Repository) {
		served = tag.Digest
	}
	isMove := !served.IsZero() && served != image.Digest

	put := q.recorded(catalog.PutPin{Name: name, Digest: image.Digest, Until: q.expiry()}, n, image)
	record := updatePinRecord(v, image, q)
	actions := slices.Concat([]catalog.Action{record, put}, unmarkHold(v, image), recordPin(v, image, isMove, q))
	if pinned && old.Digest != image.Digest {
		actions = append(actions, deleteWarmupJobs(v, image.At(old.Digest))...)
	}
	return actions, nil
}

// expiry returns the time q.Duration from now, or the zero time if q does not expire.
func (q change) expiry() time.Time {
	if q.Duration <= 0 {
		return time.Time{}
	}
	return time.Now().Add(q.Duration).UTC()
}

func (q change) warmupJob(image oci.Image) warmupJob {
	return warmupJob{
		Image:     image,
		Hosts:     q.Hosts,
		Platforms: q.Platforms,
		Since:     time.Now().UTC(),
		Until:     q.expiry(),
		Automatic: q.Automatic,
		Engine:    q.Engine,
		Parallel:  q.Parallel,
	}
}

// settingBytes returns the total size of the settings under the given key prefix.
func settingBytes(v catalog.View, keys string) (size int) {
	for s := range v.Settings(keys, "") {
		size += len(s.Key) + len(s.Value)
	}
	return size
}

// pinBytes returns the space that a pin takes in the plan.
func pinBytes(tag string, d oci.Digest) int { return len(tag) + len(d.String()) }

// checkPinSpace returns imageapi.ErrRefused if the plan has no space for another pin. A non-empty user indicates a
// deployer. Deployers may fill only half of the space, so that operators can always add pins.
func checkPinSpace(v catalog.View, user string) error {
	size := 0
	limit := maxPlanBytes
	if user != "" {
		limit /= 2
	}

	for pin := range v.Pins() {
		size += pinBytes(pin.Name, pin.Digest)
	}

	if size > limit {
		return fmt.Errorf("%w: too many tags are pinned", imageapi.ErrRefused)
	}
	return nil
}

// decideWarmupJob returns the action that stores w, or an error if the plan is full. If w replaces an unexpired job
// that warms engines, the new job warms them too. If extend is set, the new job gets the later of the two expiry times.
func decideWarmupJob(v catalog.View, w warmupJob, extend bool) (catalog.Action, error) {
	var old warmupJob
	exists := json.Unmarshal(v.Setting(w.key()), &old) == nil && !expired(old.Until)
	if exists && old.Engine && !w.Engine {
		w.Engine = true
		w.Parallel = old.Parallel
		w.EngineSince = old.engineSince()
	}

	if exists && extend {
		automatic := w.Automatic && old.Automatic
		if old.Until.After(w.Until) {
			w.Since = old.Since
			w.Until = old.Until
		}
		w.Automatic = automatic
	}

	limit := maxPlanBytes
	if w.Automatic {
		limit /= 2
	}
	if settingBytes(v, state.WarmKeys) > limit {
		return nil, errTooManyWarmupJobs
	}

	return w.store(w.key()), nil
}

var errTooManyWarmupJobs = fmt.Errorf("%w: too many images are kept warm", imageapi.ErrRefused)

// remove deletes an imported or hosted image and its warm-up jobs, and returns the removed names. For a cached image,
// it deletes only the warm-up jobs and running-image records, and adds the removal of its parts to the plan.
func (l *leader) remove(ctx context.Context, q change) (removed []oci.Image, err error) {
	image := q.Images[0]
	switch {
	case q.Kind == changeRemoveImport:
		removed, err = l.deps.Hosted.RemoveImport(ctx, image, q.Event)
	case l.deps.Hosted.Hosts(image.Repository):
		removed, err = l.deps.Hosted.Remove(ctx, image, q.Event)
	default:
		removed = []oci.Image{image.ByDigest()}
		err = l.transact(ctx, func(v catalog.View) ([]catalog.Action, error) {
			actions := recordRemoval(v, image, q.Parts)
			actions[0] = catalog.WithEvent(actions[0], q.Event.Part(0, audit.Remove, image))
			return actions, nil
		})
	}
	if err != nil {
		return nil, err
	}

	return removed, l.forget(ctx, removed)
}

// forget deletes the warm-up jobs and running-image records for images.
func (l *leader) forget(ctx context.Context, images []oci.Image) error {
	return l.transact(ctx, func(v catalog.View) (actions []catalog.Action, _ error) {
		for _, image := range images {
			for _, keys := range []string{state.WarmKeys, state.RunningKeys} {
				for s := range v.Settings(keys+image.String()+" ", "") {
					actions = append(actions, catalog.SetSetting{Key: s.Key})
				}
			}
		}
		return actions, nil
	})
}

// deleteExpired deletes expired warm-up jobs, running-image records and pin histories if this node is the leader. It
// ignores errors, because the next call retries.
func (l *leader) deleteExpired(ctx context.Context) {
	if !l.deps.Members.Self().Server {
		return
	}
	_ = l.transactIfNeeded(ctx, func(v catalog.View) (actions []catalog.Action) {
		for _, key := range expiredSettings(v) {
			actions = append(actions, catalog.SetSetting{Key: key})
		}
		return actions
	})
}

func expiredSettings(v catalog.View) []string {
	keys := oldPinHistories(v)
	for _, w := range warmupJobsIn(v, state.WarmKeys) {
		if expired(w.Until) {
			keys = append(keys, w.key())
		}
	}

	for r, until := range runningImages(v) {
		if expired(until) {
			keys = append(keys, r.key())
		}
	}
	return keys
}
