package dashboard

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/iolock"
)

// Lifetimes of cached data in a small farm; see scaled.
const (
	statusLifetime = 5 * time.Second
	listLifetime   = 10 * time.Second
	swarmLifetime  = time.Second // while a host is downloading the image
)

// collectTimeout limits each step that collects data about images.
const collectTimeout = 5 * time.Second

// errNoImage deliberately does not distinguish private images from nonexistent images.
var errNoImage = errors.New("the farm does not have this image, or viewing it requires the admin token")

// A cached holds the latest result of a query.
type cached[T any] struct {
	mu      iolock.Mutex // held during the query, which has a timeout: other callers need its result
	value   T
	err     error
	expires time.Time
}

// get returns the result with its remaining lifetime. It runs query first when the result has expired. Callers must not
// change the value.
func (c *cached[T]) get(query func() (T, time.Duration, error)) (T, time.Duration, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !time.Now().Before(c.expires) {
		var lifetime time.Duration
		c.value, lifetime, c.err = query()
		c.expires = time.Now().Add(lifetime)
	}
	return c.value, time.Until(c.expires), c.err
}

// A cachedSwarm caches an image's layers and each host's download progress.
type cachedSwarm struct{ layers, hosts cached[imageapi.Swarm] }

// scaled lengthens a cache lifetime in proportion to the size of the farm, because each query calls all members.
func (d *Dashboard) scaled(lifetime time.Duration) time.Duration {
	return lifetime * time.Duration(1+len(d.parts.Farm.Members())/200)
}

// farmStatus returns the cached status of the farm, and the time until it expires.
func (d *Dashboard) farmStatus(ctx context.Context) (*adminapi.FarmStatus, time.Duration, error) {
	return d.status.get(func() (*adminapi.FarmStatus, time.Duration, error) {
		s, err := adminserver.QueryFarm(ctx, d.parts.Farm, adminapi.DefaultQueryTimeout)
		if err == nil {
			// Pins are sent with the image list instead, which is filtered per reader.
			s.SchemaVersion, s.Pins = adminapi.SchemaVersion, nil
		}
		return s, d.scaled(statusLifetime), err
	})
}

// images returns the cached list of the images that a reader may see, and the time until it
// expires. While the catalog is unavailable, the list lacks the hosted images.
func (d *Dashboard) images(ctx context.Context, who viewer) (imageapi.Listing, time.Duration, error) {
	all, lifetime, err := d.all.get(func() (l imageapi.Listing, _ time.Duration, err error) {
		if l.Result, err = d.parts.Images.List(ctx, imageapi.Request{}); err != nil {
			l.WithoutHosted = true
			l.Result, err = d.parts.Images.List(ctx, imageapi.Request{Kind: imageapi.Cached})
		}
		return l, d.scaled(listLifetime), err
	})
	switch {
	case err != nil || who == operatorViewer:
		return all, lifetime, err
	case who == remoteViewer:
		return imageapi.Listing{Hidden: len(all.Images)}, lifetime, nil
	}
	return d.public.get(func() (imageapi.Listing, time.Duration, error) {
		return d.onlyPublic(ctx, all), lifetime, nil
	})
}

// onlyPublic returns the images and pins of l that an anonymous client can pull. Entries that cannot be checked within
// collectTimeout stay hidden until a later call checks them.
func (d *Dashboard) onlyPublic(ctx context.Context, l imageapi.Listing) imageapi.Listing {
	ctx, cancel := context.WithTimeout(ctx, collectTimeout)
	defer cancel()
	isHidden := func(image oci.Image) bool {
		public, known := d.isPublic.Get(image)
		if !known && ctx.Err() == nil {
			public = d.parts.IsPublic(ctx, image)
			if ctx.Err() == nil {
				d.isPublic.Set(image, public)
			}
		}
		return !public
	}
	images := slices.DeleteFunc(slices.Clone(l.Images), func(i imageapi.Image) bool { return isHidden(i.Name) })
	pins := slices.DeleteFunc(slices.Clone(l.Pins), func(p imageapi.Pin) bool { return isHidden(p.Name) })
	// Copy only the allowed fields, because other fields could reveal a private image.
	return imageapi.Listing{
		Result:        imageapi.Result{Images: images, Pins: pins, Failed: l.Failed, Truncated: l.Truncated},
		Hidden:        len(l.Images) - len(images),
		WithoutHosted: l.WithoutHosted,
	}
}

// swarm returns how much of an image each host has, and the time until that data expires. It returns errNoImage for an
// image that the reader may not see.
func (d *Dashboard) swarm(ctx context.Context, who viewer, image oci.Image) (imageapi.Swarm, time.Duration, error) {
	l, _, _ := d.images(ctx, who)
	if !slices.ContainsFunc(l.Images, func(i imageapi.Image) bool { return i.Name == image }) {
		return imageapi.Swarm{}, statusLifetime, errNoImage
	}
	c, ok := d.swarms.Get(image)
	if !ok {
		c = &cachedSwarm{}
		d.swarms.Set(image, c)
	}
	layers, lifetime, err := c.layers.get(func() (imageapi.Swarm, time.Duration, error) {
		ctx, cancel := context.WithTimeout(ctx, collectTimeout)
		defer cancel()
		s, err := d.parts.Images.Layers(ctx, image)
		return s, d.scaled(listLifetime), err // a host may pull another platform later
	})
	if err != nil {
		return layers, lifetime, err
	}
	return c.hosts.get(func() (imageapi.Swarm, time.Duration, error) {
		s := d.parts.Images.Watch(ctx, layers)
		for _, h := range s.Hosts {
			if slices.ContainsFunc(h.Layers, func(l imageapi.LayerProgress) bool { return l.Receiving }) {
				return s, d.scaled(swarmLifetime), nil
			}
		}
		return s, d.scaled(statusLifetime), nil
	})
}
