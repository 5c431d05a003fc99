package rollout

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/support/sleep"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

const (
	maxImages   = 100                       // per request
	maxDuration = 10 * 365 * 24 * time.Hour // for pins and warm-up jobs
)

// An Operator executes image commands across the farm. The caller must start Run for Config.OnPush and keep rules to
// take effect.
//
// Commands return an imageapi error, oci.ErrNotFound for an unknown image, catalog.ErrNoQuorum, or an upstream error.
// Failures of individual members are listed in the result and do not fail the command. Only List, Inspect and the
// dashboard's queries work on agents.
type Operator struct {
	*env
	follower  *follower
	client    *client
	keepRules *keepRuleSet
	pushes    chan push

	deployments *lru.Cache[string, *deployment] // by ID
}

// NewOperator returns an Operator that runs commands through s.
func NewOperator(s *Service) *Operator {
	return &Operator{
		env:       s.env,
		follower:  s.follower,
		client:    s.client,
		keepRules: s.keepRules,
		pushes:    make(chan push, maxPushes),

		deployments: lru.New[string, *deployment](maxCachedDeployments, time.Hour),
	}
}

// parse validates a request and returns its images without duplicates.
func (o *Operator) parse(ctx context.Context, q imageapi.Request) (images []oci.Image, _ error) {
	if len(q.Images) == 0 || len(q.Images) > maxImages {
		return nil, fmt.Errorf("%w: specify between 1 and %d images", imageapi.ErrInvalid, maxImages)
	}
	if min(q.TTLSeconds, q.MinHostsPercent) < 0 || q.TTLSeconds > maxDuration.Seconds() || q.MinHostsPercent > 100 {
		return nil, fmt.Errorf("%w: the duration is negative or too long, or the percentage is not between 0 and 100",
			imageapi.ErrInvalid)
	}

	for _, text := range q.Images {
		image, err := o.resolveName(ctx, text)
		if err != nil {
			return nil, err
		}
		if !slices.Contains(images, image) {
			images = append(images, image)
		}
	}

	return images, checkPlatforms(q.Platforms)
}

// begin validates a server-only command, and returns the requested images and the current plan. If needTags is set,
// each image must have a tag.
func (o *Operator) begin(ctx context.Context, q imageapi.Request, needTags bool) ([]oci.Image, *imagePlan, error) {
	images, err := o.parse(ctx, q)
	if err != nil {
		return nil, nil, err
	}

	if i := slices.IndexFunc(images, func(i oci.Image) bool { return i.Tag == "" }); needTags && i >= 0 {
		return nil, nil, fmt.Errorf("%w image %s: a tag is required", imageapi.ErrInvalid, images[i])
	}
	if err := o.checkServer(); err != nil {
		return nil, nil, err
	}

	r := o.follower.fresh(ctx)
	return images, r.plan, r.err
}

// checkServer returns imageapi.ErrNotServer if this node is an agent. The check exists only to give a clear error
// message, since other nodes would reject the agent's calls anyway.
func (o *Operator) checkServer() error {
	if !o.deps.Members.Self().Server {
		return fmt.Errorf("%w; use p2pctl node ls to list the servers", imageapi.ErrNotServer)
	}
	return nil
}

// isServer reports whether gossip advertises m as a server. Use it only for routing, not for authorization.
func isServer(m member.Member) bool { return m.Server }

// members returns the members for which keep returns true, sorted by ID. A nil keep selects all. Members that have left
// the farm are skipped.
func (o *Operator) members(keep func(member.Member) bool) []member.Member {
	all := slices.DeleteFunc(slices.Clone(o.deps.Members.Members()), func(m member.Member) bool {
		unwanted := keep != nil && !keep(m)
		return m.State == member.Left || unwanted
	})
	slices.SortFunc(all, func(a, b member.Member) int { return cmp.Compare(a.ID, b.ID) })
	return all
}

// resolve looks up the current digest of image's tag in the upstream or the catalog. If image already has a digest, it
// is returned unchanged. A node without egress delegates the lookup to a server with egress.
func (o *Operator) resolve(ctx context.Context, image oci.Image) (oci.Image, error) {
	if !image.Digest.IsZero() {
		return image, nil
	}

	r, err := invoke(ctx, o.client, o.resolvingMember(), callResolve, &rolloutpb.ResolveRequest{Image: image.String()})
	if err == nil {
		image.Digest, err = oci.ParseDigest(r.GetDigest())
	}
	if err != nil {
		return image, fmt.Errorf("cannot resolve %s: %w", image, err)
	}
	return image, nil
}

// resolvingMember returns this node, or a server that can reach the upstream if this node cannot.
func (o *Operator) resolvingMember() member.Member {
	self := o.deps.Members.Self()
	others := o.members(func(m member.Member) bool { return m.Alive() && m.Egress && m.Server })
	if !self.Egress && len(others) > 0 {
		return others[0]
	}
	return self
}

// current is like resolve, but also verifies that the farm can read the image's manifest and that none of its platforms
// is blocked.
func (o *Operator) current(ctx context.Context, image oci.Image) (oci.Image, error) {
	image, err := o.resolve(ctx, image)
	if err != nil {
		return image, err
	}

	if err := o.deps.Images.Allow(ctx, image.Repository, image.Digest); err != nil {
		return image, err
	}
	if _, _, err := o.deps.Images.Manifest(ctx, image.Repository, image.Digest); err != nil {
		return image, err
	}

	return image, o.checkBlocked(ctx, image)
}

// checkBlocked returns an error if image or one of its platforms is blocked.
func (o *Operator) checkBlocked(ctx context.Context, image oci.Image) error {
	return o.follower.latest().plan.Blocks.checkImage(o.heldManifests(ctx), image)
}

// served resolves image's tag to its pinned digest or to the digest that hosts last pulled, without querying the
// upstream. An image that already has a digest is returned unchanged. If forAll is set, platform-specific digests are
// ignored. served returns oci.ErrNotFound if no server has a record of the tag.
func (o *Operator) served(ctx context.Context, p *imagePlan, image oci.Image, forAll bool) (_ oci.Image, err error) {
	image.Digest = cmp.Or(image.Digest, p.Pins[image].Name.Digest)
	if !image.Digest.IsZero() {
		return image, nil
	}
	if o.deps.Hosted.Hosts(image.Repository) {
		image.Digest, err = o.deps.Images.Current(ctx, image.Repository, image.Tag)
		return image, err
	}

	q := &rolloutpb.LastKnownRequest{Image: image.String(), ForAll: forAll}
	var age int64
	outcomes := invokeAll(ctx, o.client, o.members(isServer), callLastKnown, q)
	for _, r := range outcomes {
		d, err := oci.ParseDigest(r.reply.GetDigest())
		isNewest := image.Digest.IsZero() || r.reply.GetAgeNs() < age
		if err == nil && isNewest {
			image.Digest, age = d, r.reply.GetAgeNs()
		}
	}

	if image.Digest.IsZero() {
		return image, fmt.Errorf("look up %s in the cache: %w", image, o.notFound(failures(outcomes)))
	}
	return image, nil
}

// notFound returns the error for an unsuccessful farm-wide search. The error always wraps oci.ErrNotFound. If any hosts
// failed, it also wraps imageapi.ErrNoResponse and identifies the first failed host.
func (o *Operator) notFound(failed []imageapi.Host) error {
	if len(failed) == 0 {
		return oci.ErrNotFound
	}
	hosts := member.NameReplacer(o.members(nil)).Replace(failed[0].ID)
	if len(failed) > 1 {
		hosts += fmt.Sprintf(" and %d more", len(failed)-1)
	}
	return fmt.Errorf("%w: %s; the image was %w on the other hosts", imageapi.ErrNoResponse, hosts, oci.ErrNotFound)
}

// describe returns a result that lists the images along with their pins and warm-up state.
func (o *Operator) describe(images ...imageapi.Image) imageapi.Result {
	cfg := o.cfg
	p := o.follower.latest().plan

	named := map[oci.Image]bool{}
	kept := map[oci.Image]bool{}
	warmUntil := map[oci.Image]time.Time{}
	for _, w := range p.WarmupJobs {
		name := w.Image.ByDigest()
		kept[name] = kept[name] || w.Kept
		if w.Until.After(warmUntil[name]) {
			warmUntil[name] = w.Until
		}
	}

	var out imageapi.Result
	for _, i := range images {
		named[i.Name.ByTag()] = true
		named[i.Name.ByDigest()] = true

		i.Kind = cmp.Or(i.Kind, o.kindOf(i.Name))
		i.Pull = i.Name.ByDigest().String()
		i.WarmUntil = warmUntil[i.Name.ByDigest()]
		i.Kept = kept[i.Name.ByDigest()]
		if i.Name.Repository.Upstream != oci.DockerHub { // dockerd uses its mirror only for Docker Hub
			i.Pull = cfg.Registry + "/" + i.Pull
		}
		out.Images = append(out.Images, i)
	}

	for name, pin := range p.Pins {
		if named[name] || named[pin.Name.ByDigest()] {
			out.Pins = append(out.Pins, pin)
		}
	}
	slices.SortFunc(out.Pins, func(a, b imageapi.Pin) int { return cmp.Compare(a.Name.String(), b.Name.String()) })

	return out
}

func withNames(names []oci.Image) (images []imageapi.Image) {
	for _, name := range names {
		images = append(images, imageapi.Image{Name: name})
	}
	return images
}

// commit asks the leader to apply a change. For a removal, it returns the removed names.
func (o *Operator) commit(ctx context.Context, q change) (removed []oci.Image, _ error) {
	r, err := o.send(ctx, q)
	if err != nil {
		return nil, err
	}
	return parseAll(r.GetRemoved(), oci.ParseImage)
}

func (o *Operator) send(ctx context.Context, q change) (*rolloutpb.ChangeReply, error) {
	if q.Event.ID == "" {
		q.Event = newEvent(ctx, q.Kind)
	}
	q.Node = o.deps.Members.Self().ID
	return invokeLeader(ctx, o.client, callChange, q.encode())
}

// publish commits a change and waits until all reachable members have stored the new plan. After it returns, the change
// is in effect on every member that can reach the leader.
func (o *Operator) publish(ctx context.Context, q change) (imageapi.Result, error) {
	if _, err := o.commit(ctx, q); err != nil {
		return imageapi.Result{}, err
	}
	return o.announce(ctx, q.Images), nil
}

// announce implements publish for a change to the given images that has just been committed.
func (o *Operator) announce(ctx context.Context, images []oci.Image) imageapi.Result {
	changed := time.Now()
	synced := invokeAll(ctx, o.client, o.members(nil), callSync, &rolloutpb.SyncRequest{Images: oci.Strings(images)})
	failed := failures(synced)
	if len(failed) > 0 {
		_ = sleep.For(ctx, planTTL-time.Since(changed))
	}

	out := o.describe(withNames(images)...)
	out.Failed = failed
	out.Engines = engines(synced)
	for i, image := range out.Images {
		out.Images[i].Private = o.deps.Images.NeedsCredentials(ctx, image.Name)
	}

	return out
}

// Pin pins the tags in q.Images for q.TTLSeconds, or indefinitely if q.TTLSeconds is zero. If a name has no digest, Pin
// uses the digest that the farm last resolved for the tag, falling back to the upstream's current digest. Pin returns
// once all reachable members have stored the pins and manifests.
func (o *Operator) Pin(ctx context.Context, q imageapi.Request) (imageapi.Result, error) {
	images, p, err := o.begin(ctx, q, true)
	if err != nil {
		return imageapi.Result{}, err
	}
	defer o.startRenewing(ctx, images, q.IfPinned)()

	for i, image := range images {
		if image, err = o.served(ctx, p, image, true); err == nil || errors.Is(err, oci.ErrNotFound) {
			images[i], err = o.current(ctx, image)
		}
		if err != nil {
			return imageapi.Result{}, err
		}
	}

	return o.publishPins(ctx, q, change{
		Kind:       changePin,
		Images:     images,
		Duration:   seconds(q.TTLSeconds),
		IfPinned:   q.IfPinned,
		User:       q.User,
		Public:     o.publicImages(ctx, images),
		RolledBack: q.RolledBack,
	})
}

// publicImages returns the images that the upstream supplies without credentials. It checks them concurrently, so that
// an unresponsive upstream delays a pin only once.
func (o *Operator) publicImages(ctx context.Context, images []oci.Image) []oci.Image {
	public := make([]oci.Image, len(images))
	var checks sync.WaitGroup
	for i, image := range images {
		checks.Go(func() {
			if o.deps.Images.ConfirmPublic(ctx, image) {
				public[i] = image
			}
		})
	}

	checks.Wait()
	return slices.DeleteFunc(public, func(image oci.Image) bool { return image.Digest.IsZero() })
}

// Unpin removes the pins on the tags in q.Images, and looks up the tags for use during an outage. It returns
// oci.ErrNotFound if a tag is not pinned.
func (o *Operator) Unpin(ctx context.Context, q imageapi.Request) (imageapi.Result, error) {
	images, p, err := o.begin(ctx, q, true)
	if err != nil {
		return imageapi.Result{}, err
	}
	for i, image := range images {
		images[i].Digest = p.Pins[image.ByTag()].Name.Digest
	}

	out, err := o.publish(ctx, change{Kind: changeUnpin, Images: images})
	if err == nil {
		o.lookUpUnpinned(ctx, images)
	}
	return out, err
}

func seconds(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }
