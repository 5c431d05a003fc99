package rollout

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// List returns the farm's images of kind q.Kind, sorted by name. The result includes their pins and all of the farm's
// blocks. Listing cached images needs no quorum.
func (o *Operator) List(ctx context.Context, q imageapi.Request) (imageapi.Result, error) {
	if !slices.Contains([]string{"", imageapi.Hosted, imageapi.Cached}, q.Kind) {
		return imageapi.Result{}, fmt.Errorf("%w kind %.40q", imageapi.ErrInvalid, q.Kind)
	}
	p := o.follower.fresh(ctx).plan
	out, err := o.list(ctx, p, q.Kind, filter{})
	out.Blocks = p.Blocks
	return out, err
}

// Inspect returns details about the single image in q.Images: its pins, its blocks and the hosts that run it. The
// result lists the image once per tag. A bare digest matches in all repositories. For a blocked digest, the result may
// contain blocks but no images.
func (o *Operator) Inspect(ctx context.Context, q imageapi.Request) (out imageapi.Result, err error) {
	p := o.follower.fresh(ctx).plan
	if len(q.Images) == 1 && q.User == "" { // a deployer must specify the repository
		q.Images = []string{p.expandShortDigest(q.Images[0])}
	}

	requested, err := o.parseOne(ctx, q)
	if err != nil {
		return out, err
	}

	image, err := o.served(ctx, p, requested, true)
	if errors.Is(err, oci.ErrNotFound) { // fall back to a platform-specific digest, without the tag
		image, err = o.served(ctx, p, requested, false)
		image.Tag = ""
	}
	if err != nil {
		return out, err
	}

	kind := ""
	selection := filter{digests: []oci.Digest{image.Digest}}
	if image.Repository != (oci.Repository{}) {
		kind = o.kindOf(image)
		selection.image = image
	}

	blocks := p.Blocks.covering(image)
	for i, b := range blocks {
		if b.Digest == image.Digest {
			selection.digests = b.Digests()
		}
		if q.User != "" { // a deployer must not learn the names of other repositories
			blocks[i].Name = oci.Image{}
			blocks[i].Repositories = nil
		}
	}

	if out, err = o.list(ctx, p, kind, selection); err != nil {
		return out, err
	}
	if len(out.Images) == 0 && len(blocks) == 0 {
		return out, fmt.Errorf("%s: %w", q.Images[0], o.notFound(out.Failed))
	}

	out.Blocks = blocks
	return out, nil
}

func (o *Operator) kindOf(image oci.Image) string {
	if o.deps.Hosted.Hosts(image.Repository) {
		return imageapi.Hosted
	}
	return imageapi.Cached
}

// A filter selects images for a list. The zero filter selects all.
type filter struct {
	image   oci.Image    // matches by repository, and by digest if set
	digests []oci.Digest // if image is zero, digests[0] matches in any repository
}

// apply returns up to imageapi.MaxListed of the images that f selects. It does not modify the slice, but may share it.
func (f filter) apply(images []imageapi.Image) []imageapi.Image {
	if f.image != (oci.Image{}) || len(f.digests) > 0 {
		var selected []imageapi.Image
		for _, i := range images {
			if f.selects(i.Name) {
				selected = append(selected, i)
			}
		}
		images = selected
	}
	return images[:min(len(images), imageapi.MaxListed)]
}

// selects reports whether f, which must not be zero, selects the given name.
func (f filter) selects(name oci.Image) bool {
	if f.image == (oci.Image{}) {
		return name.Digest == f.digests[0]
	}
	return name.Repository == f.image.Repository && name.Digest == cmp.Or(f.image.Digest, name.Digest)
}

// list returns the farm's images that match kind and f. It queries all members for their stored images, and the leader
// for hosted ones. An empty kind matches all.
func (o *Operator) list(ctx context.Context, p *imagePlan, kind string, f filter) (imageapi.Result, error) {
	q := f.encode()
	all := inventory{
		names:    map[oci.Image]bool{},
		pinned:   map[oci.Image]bool{},
		byDigest: map[oci.Digest]imageapi.Image{},
	}
	all.kinds = map[oci.Image]string{}

	// Trust only the tags that servers report, because an operator may pin a tag from this list. The role table in
	// package peers ensures that only servers answer ListTagged.
	ofServers := invokeAll(ctx, o.client, o.members(isServer), callListTagged, q)
	ofAgents := invokeAll(ctx, o.client, o.members(func(m member.Member) bool { return !m.Server }), callListStored, q)
	for _, r := range ofServers {
		all.add(r.member.ID, decodeImages(r.member.ID, r.reply.GetImages()))
	}
	for _, r := range ofAgents {
		stored := decodeImages(r.member.ID, r.reply.GetImages())
		all.add(r.member.ID, withoutTags(f.apply(stored))) // a compromised agent could ignore the filter
	}

	// Only the catalog is authoritative for hosted names.
	maps.DeleteFunc(all.names, func(name oci.Image, _ bool) bool { return o.kindOf(name) == imageapi.Hosted })

	var keepRules []imageapi.Keep
	if kind != imageapi.Cached || len(p.Imports) > 0 {
		r, err := invokeLeader(ctx, o.client, callListHosted, q)
		if err != nil && kind != imageapi.Cached { // without a quorum, imports show as cached images
			return imageapi.Result{}, err
		}

		keepRules = decodeKeepRules(r.GetKeeps())
		inCatalog := decodeImages("", r.GetImages())
		all.add("", inCatalog)
		for _, i := range inCatalog {
			all.kinds[i.Name.ByDigest()] = i.Kind
		}
	}

	for _, pin := range p.Pins {
		all.pinned[pin.Name] = true
		all.add("", f.apply([]imageapi.Image{{Name: pin.Name}}))
	}

	maps.DeleteFunc(all.names, func(name oci.Image, _ bool) bool { return kind != "" && o.kindOf(name) != kind })
	out := o.describe(all.images()...)
	out.KeepRules = keepRules

	outcomes := slices.Concat(ofServers, ofAgents)
	out.Failed = failures(outcomes)
	out.Engines = engines(outcomes)
	out.Truncated = all.truncated
	for _, r := range outcomes {
		if r.reply.GetRuns() {
			out.RunsOn = append(out.RunsOn, r.member.ID)
		}
	}
	slices.Sort(out.RunsOn)

	return out, nil
}

func withoutTags(images []imageapi.Image) []imageapi.Image {
	for i := range images {
		images[i].Name.Tag = ""
	}
	return images
}

// An inventory combines the image lists of several nodes.
type inventory struct {
	names     map[oci.Image]bool
	byDigest  map[oci.Digest]imageapi.Image
	pinned    map[oci.Image]bool
	kinds     map[oci.Image]string // from the catalog, keyed by digest reference
	truncated bool
}

// add merges one node's images into the inventory. node is "" for images from the catalog. Sizes from the catalog take
// precedence; otherwise, the largest reported size is used.
func (v *inventory) add(node string, images []imageapi.Image) {
	v.truncated = v.truncated || len(images) >= imageapi.MaxListed

	receives := map[oci.Digest]bool{}
	for _, i := range images {
		if i.Name.Digest.IsZero() {
			continue
		}

		f := v.byDigest[i.Name.Digest]
		larger := cmp.Or(cmp.Compare(i.Bytes, f.Bytes), cmp.Compare(i.SharedBytes, f.SharedBytes)) > 0
		fromCatalog := node == "" && i.Bytes > 0
		if larger || fromCatalog {
			f.Bytes = i.Bytes
			f.SharedBytes = i.SharedBytes
		}

		counted := len(f.Hosts) > 0 && f.Hosts[len(f.Hosts)-1] == node
		if len(i.Hosts) > 0 && !counted { // a node cannot report on behalf of others
			f.Hosts = append(f.Hosts, node)
		}
		if i.Receiving > 0 && !receives[i.Name.Digest] {
			receives[i.Name.Digest] = true
			f.Receiving++
		}

		v.names[i.Name] = true
		v.byDigest[i.Name.Digest] = f
	}
}

// images returns the images sorted by name. A digest is listed untagged only if no node has a tag for it.
func (v *inventory) images() []imageapi.Image {
	for name := range v.names {
		if name.Tag != "" {
			delete(v.names, name.ByDigest())
		}
	}

	byText := make(map[string]oci.Image, len(v.names)) // formatting a name for each comparison would be slow
	for name := range v.names {
		byText[name.String()] = name
	}

	images := slices.Grow([]imageapi.Image(nil), len(byText))
	for _, text := range slices.Sorted(maps.Keys(byText)) {
		name := byText[text]
		i := v.byDigest[name.Digest]
		i.Name = name
		i.Kind = v.kinds[name.ByDigest()]
		if i.Bytes > 0 || v.pinned[name] { // skip tags with no cached content
			images = append(images, i)
		}
	}
	return images
}

// Retag points a hosted tag at a different digest. The first name in q.Images specifies both the tag and the digest. If
// the tag is pinned, the pin moves too.
func (o *Operator) Retag(ctx context.Context, q imageapi.Request) (imageapi.Result, error) {
	images, _, err := o.begin(ctx, q, true)
	if err != nil {
		return imageapi.Result{}, err
	}

	if o.kindOf(images[0]) != imageapi.Hosted {
		return imageapi.Result{}, fmt.Errorf(
			"%w: %s belongs to an upstream registry: use p2pctl rollback %[2]s to pin it to an "+
				"earlier digest", imageapi.ErrRefused, images[0].ByTag())
	}
	if err := o.checkBlocked(ctx, images[0]); err != nil {
		return imageapi.Result{}, err
	}

	return o.publish(ctx, change{Kind: changeRetag, Images: images[:1]})
}

// Remove removes the first image in q.Images and returns the removed names. Hosted and imported images are removed from
// the catalog. Cached images are removed from all reachable members, and from the others when they return. Remove
// returns imageapi.ErrRefused if the image is pinned, unless it was imported.
func (o *Operator) Remove(ctx context.Context, q imageapi.Request) (out imageapi.Result, err error) {
	images, p, err := o.begin(ctx, q, false)
	if err != nil {
		return out, err
	}

	image := images[0]
	if o.kindOf(image) == imageapi.Hosted {
		removed, err := o.commit(ctx, change{Kind: changeRemove, Images: images[:1]})
		if err != nil {
			return out, err
		}

		out = o.describe(withNames(removed)...)
		out.RestorableUntil = o.deps.Hosted.RestorableUntil(ctx, removed[len(removed)-1])
		return out, nil
	}
	if out, err := o.removeImport(ctx, p, image); !errors.Is(err, oci.ErrNotFound) {
		return out, err
	}

	if err := o.checkRepository(ctx, p, image); err != nil {
		return out, err
	}

	// Fall back to a platform-specific digest.
	if image, err = o.served(ctx, p, images[0], true); errors.Is(err, oci.ErrNotFound) {
		image, err = o.served(ctx, p, images[0], false)
	}
	if err != nil {
		return out, err
	}

	if pins := o.describe(imageapi.Image{Name: image}).Pins; len(pins) > 0 {
		return out, fmt.Errorf("%w: %s is pinned: run p2pctl unpin %[2]s first",
			imageapi.ErrRefused, pins[0].Name.ByTag())
	}

	// A layer's owner may not have the manifest, so send every member the image's full list of digests.
	c, _ := readContent(o.heldManifests(ctx), image.Digest, nil)
	parts := slices.Collect(maps.Keys(c.sizes))
	if len(parts) == 0 { // an operator may repeat the command after every host has removed the manifests
		parts = p.lastRemoval(image).parts
	}
	if len(parts) == 0 && image.Tag == "" {
		return out, fmt.Errorf("cannot remove %s from the cache: %w", image, oci.ErrNotFound)
	}

	if _, err := o.commit(ctx, change{Kind: changeRemove, Images: []oci.Image{image}, Parts: parts}); err != nil {
		return out, err
	}
	failed := o.removeCached(ctx, image, parts)

	out = o.describe(imageapi.Image{Name: image})
	out.Failed = failed
	// A leader that runs an earlier release records nothing. This node has read the new plan for its own removal.
	out.RemovalRecorded = o.follower.latest().plan.lastRemoval(image).at.After(p.lastRemoval(image).at)
	return out, nil
}

// checkRepository returns oci.ErrNotFound if image has a digest that the farm has only in other repositories. Manifests
// are stored by digest alone, so a mistyped name or a missing hosted prefix would otherwise go unnoticed.
func (o *Operator) checkRepository(ctx context.Context, p *imagePlan, image oci.Image) error {
	if image.Digest.IsZero() || o.deps.Images.WasServed(ctx, image.Repository, image.Digest) {
		return nil
	}

	listed, err := o.list(ctx, p, "", filter{digests: []oci.Digest{image.Digest}})
	isHere := func(i imageapi.Image) bool { return i.Name.Repository == image.Repository }
	if err != nil || slices.ContainsFunc(listed.Images, isHere) {
		return err
	}

	if len(listed.Images) > 0 {
		other := listed.Images[0].Name.Repository
		return fmt.Errorf("%s: %w; %s has this digest", image, o.notFound(listed.Failed), other)
	}
	if _, _, err := o.heldManifests(ctx)(image.Digest); err == nil { // a platform of an index is not listed
		return fmt.Errorf("%s: %w; an index in another repository lists this digest", image, oci.ErrNotFound)
	}
	return nil
}

// removeCached makes all members remove an image and its parts from their caches. It returns the members that failed.
func (o *Operator) removeCached(ctx context.Context, image oci.Image, parts []oci.Digest) []imageapi.Host {
	q := &rolloutpb.RemoveCachedRequest{Image: image.String(), Digests: oci.Strings(parts)}
	return failures(invokeAll(ctx, o.client, o.members(nil), callRemoveCached, q))
}

// Retain asks the catalog leader to apply its retention rules; see hosted.Registry.Retain.
func (o *Operator) Retain(ctx context.Context, dryRun bool) (imageapi.Retention, error) {
	if err := o.checkServer(); err != nil {
		return imageapi.Retention{}, err
	}

	// The operator expects this server's rules, and the leader may run a release that does not compare them.
	if err := o.deps.Hosted.CheckRules(o.deps.Catalog.Local()); err != nil {
		return imageapi.Retention{}, fmt.Errorf("%w: %w", imageapi.ErrRefused, err)
	}

	actor, _ := json.Marshal(audit.ActorOf(ctx)) //nolint:errchkjson // it has only texts and booleans
	r, err := invokeLeader(ctx, o.client, callRetain, &rolloutpb.RetainRequest{DryRun: dryRun, Actor: actor})
	return decodeRetention(r), err
}
