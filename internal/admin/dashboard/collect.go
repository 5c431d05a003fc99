package dashboard

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/iolock"
)

// Base lifetimes of cached data. The scaled method extends them for large farms.
const (
	statusLifetime = 5 * time.Second
	listLifetime   = 10 * time.Second
	swarmLifetime  = time.Second // while a host is downloading the image, or a deployment is running
)

// A list of images is cached for another listLifetime for every imagesPerLifetime images, up to imageapi.MaxListed. A
// long list is expensive for every server to produce.
const imagesPerLifetime = 2500

// collectTimeout is the timeout for each step of collecting image data.
const collectTimeout = 5 * time.Second

// errNoImage deliberately does not distinguish private images from nonexistent images.
var errNoImage = errors.New("the farm does not have this image, or viewing it requires the admin token")

var errBadName = errors.New("the link does not identify an image: choose one on the Images page")

// cached holds the latest result of a query.
type cached[T any] struct {
	mu       iolock.Mutex // held during the query, so that callers share its result; the query has a timeout
	value    T
	err      error
	expires  time.Time
	revision uint64
}

// get returns the cached result and its remaining lifetime. If the result has expired or belongs to an earlier
// revision, get first calls query to refresh it. Callers must not modify the value.
func (c *cached[T]) get(current revision, query func() (T, time.Duration, error)) (T, time.Duration, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !time.Now().Before(c.expires) || c.revision < current.number {
		var lifetime time.Duration
		c.value, lifetime, c.err = query()
		c.expires = time.Now().Add(lifetime)
		c.revision = max(c.revision, current.number)
	}
	return c.value, time.Until(c.expires), c.err
}

// A swarmKey identifies an image by repository and digest, and optionally one of its deployments.
type swarmKey struct {
	image      oci.Image
	deployment string
}

// A cachedSwarm caches an image's layers and each host's download progress.
type cachedSwarm struct {
	layers cached[imageapi.Swarm]
	hosts  cached[swarmView]
}

// scaled lengthens a cache lifetime in proportion to the farm's size, because refreshing the cache queries every
// member.
func (d *Dashboard) scaled(lifetime time.Duration) time.Duration {
	return lifetime * time.Duration(1+len(d.deps.Farm.Members())/200)
}

// farmStatus returns the cached status of the farm, and the time until it expires.
func (d *Dashboard) farmStatus(ctx context.Context) (statusView, time.Duration, error) {
	return d.status.get(d.statusRevisions.current(), func() (statusView, time.Duration, error) {
		s, err := adminserver.QueryFarm(ctx, d.deps.Farm, adminapi.DefaultQueryTimeout)
		if err != nil {
			return statusView{}, d.scaled(statusLifetime), err
		}

		// Omit the pins. They are sent with the image list, which is filtered for each viewer.
		s.SchemaVersion = adminapi.SchemaVersion
		s.Pins = nil
		return newStatusView(s), d.scaled(statusLifetime), nil
	})
}

// images returns the cached list of images that the viewer is allowed to see, and the time until the list expires.
// Hosted images are omitted while the catalog is unavailable.
func (d *Dashboard) images(ctx context.Context, who viewer) (listView, time.Duration, error) {
	current := d.imageRevisions.current()
	all, lifetime, err := d.all.get(current, func() (_ listView, _ time.Duration, err error) {
		var l imageapi.Listing
		if l.Result, err = d.deps.Images.List(ctx, imageapi.Request{}); err != nil {
			l.WithoutHosted = true
			l.Result, err = d.deps.Images.List(ctx, imageapi.Request{Kind: imageapi.Cached})
		}

		lifetimes := 1 + min(len(l.Images), imageapi.MaxListed)/imagesPerLifetime
		return newListView(l), d.scaled(time.Duration(lifetimes) * listLifetime), err
	})
	switch {
	case err != nil || who == operatorViewer:
		return all, lifetime, err
	case who == remoteViewer:
		return listView{Hidden: len(all.Images)}, lifetime, nil
	}

	return d.public.get(current, func() (listView, time.Duration, error) {
		return newListView(d.onlyPublic(ctx, all.Listing)), lifetime, nil
	})
}

// onlyPublic filters a listing down to the images and pins that an anonymous client can pull. It omits blocked
// images, and any image whose visibility cannot be determined within collectTimeout.
func (d *Dashboard) onlyPublic(ctx context.Context, l imageapi.Listing) imageapi.Listing {
	ctx, cancel := context.WithTimeout(ctx, collectTimeout)
	defer cancel()

	isHidden := func(image oci.Image) bool { return d.isHidden(ctx, l.Blocks, image) }
	images := slices.DeleteFunc(slices.Clone(l.Images), func(i imageapi.Image) bool { return isHidden(i.Name) })
	pins := slices.DeleteFunc(slices.Clone(l.Pins), func(p imageapi.Pin) bool { return isHidden(p.Name) })

	// Copy only the allowed fields, because other fields could reveal a private image.
	return imageapi.Listing{
		Images:        images,
		Pins:          pins,
		Failed:        l.Failed,
		Truncated:     l.Truncated,
		Hidden:        len(l.Images) - len(images),
		WithoutHosted: l.WithoutHosted,
	}
}

// isHidden reports whether an image is blocked, or is not known to be public when ctx is done.
func (d *Dashboard) isHidden(ctx context.Context, blocks []imageapi.Block, image oci.Image) bool {
	if image.Digest.IsZero() || slices.ContainsFunc(blocks, func(b imageapi.Block) bool { return b.Covers(image) }) {
		return true
	}

	public, known := d.isPublic.Get(image)
	if !known && ctx.Err() == nil {
		public = d.deps.IsPublic(ctx, image)
		if ctx.Err() == nil {
			d.isPublic.Set(image, public)
		}
	}
	return !public
}

// swarm returns each host's download progress for an image, and the time until that data expires. It ignores the tag
// in name. It returns errNoImage if the viewer is not allowed to see the image.
func (d *Dashboard) swarm(ctx context.Context, who viewer, name string) (swarmView, time.Duration, error) {
	image, err := oci.ParseImage(name)
	if err != nil || image.Digest.IsZero() {
		return swarmView{}, statusLifetime, errBadName
	}
	image = image.ByDigest()

	l, _, _ := d.images(ctx, who)
	if !slices.ContainsFunc(l.Images, func(i imageapi.Image) bool { return i.Name.ByDigest() == image }) {
		return swarmView{}, statusLifetime, errNoImage
	}
	return d.watch(ctx, l.Images, image, audit.Event{})
}

// watch implements swarm for an image that the viewer may see. deployment may be zero; see rollout.Operator.Watch.
func (d *Dashboard) watch(
	ctx context.Context, listed []imageapi.Image, image oci.Image, deployment audit.Event,
) (swarmView, time.Duration, error) {
	current := d.imageRevisions.current()
	c := d.swarms.GetOrSet(swarmKey{image, deployment.ID}, &cachedSwarm{})
	isRunning := deployment.Result == audit.Running

	layers, lifetime, err := c.layers.get(current, func() (imageapi.Swarm, time.Duration, error) {
		ctx, cancel := context.WithTimeout(ctx, collectTimeout)
		defer cancel()
		s, err := d.deps.Images.Layers(ctx, image)
		if err != nil && isRunning { // the hosts are about to fetch the manifests
			return s, d.scaled(swarmLifetime), err
		}
		return s, d.scaled(listLifetime), err // cache briefly, because a host may pull another platform later
	})
	if err != nil {
		return swarmView{}, lifetime, err
	}

	return c.hosts.get(current, func() (swarmView, time.Duration, error) {
		s := newSwarmView(d.deps.Images.Watch(ctx, layers, deployment), d.uploadTargets(listed, image))
		if isRunning {
			return s, d.scaled(swarmLifetime), nil
		}
		for _, h := range s.Hosts {
			if slices.ContainsFunc(h.Layers, func(l imageapi.LayerProgress) bool { return l.Receiving }) {
				return s, d.scaled(swarmLifetime), nil
			}
		}
		return s, d.scaled(statusLifetime), nil
	})
}

// uploadTargets returns the IDs of the hosts that may have received an image through a push, an import or replication.
// This includes every server, because a server that no longer has to store a replica keeps it in its cache.
func (d *Dashboard) uploadTargets(images []imageapi.Image, image oci.Image) map[string]bool {
	isUploaded := func(i imageapi.Image) bool { return i.Name.ByDigest() == image && i.Kind != imageapi.Cached }
	if !slices.ContainsFunc(images, isUploaded) {
		return nil
	}

	servers := map[string]bool{}
	for _, m := range d.deps.Farm.Members() {
		servers[m.ID] = m.Server
	}
	return servers
}
