package rollout

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// maxWatched limits the number of blobs per Watch call.
const maxWatched = 1024

// Layers returns an image's layers for every platform whose manifest is stored in the farm. It does not query the
// upstream. It returns oci.ErrTooLarge if the image has more than maxWatched blobs.
func (o *Operator) Layers(ctx context.Context, image oci.Image) (imageapi.Swarm, error) {
	deps := o.deps
	s := imageapi.Swarm{Image: image}

	c, _ := readContent(func(d oci.Digest) (string, []byte, error) { // some platforms may not be cached
		if mediaType, raw, err := deps.Store.PeekManifest(d); err == nil {
			return mediaType, raw, nil
		}
		return deps.Images.HeldManifest(ctx, d)
	}, image.Digest, nil)
	if len(c.blobs) == 0 {
		return s, fmt.Errorf("list the layers of %s: %w", image, oci.ErrNotFound)
	}
	if len(c.blobs) > maxWatched {
		return s, fmt.Errorf("list the layers of %s: %w", image, oci.ErrTooLarge)
	}

	indexes := map[oci.Digest]int{}
	for i, b := range c.blobs {
		indexes[b.Digest] = i
		s.Layers = append(s.Layers, imageapi.Layer{Digest: b.Digest, Size: c.sizes[b.Digest]})
	}

	for _, blobs := range c.images {
		platform := []int{}
		for _, b := range blobs {
			if !slices.Contains(platform, indexes[b.Digest]) {
				platform = append(platform, indexes[b.Digest])
			}
		}
		s.Platforms = append(s.Platforms, platform)
	}

	return s, nil
}

// Watch asks all members for their download progress on the layers in s, and returns a copy of s that contains their
// reports. If a member does not respond, its report contains only an error. deployment is the record that defines
// which hosts are counted and ready. If it is zero, every host that has the layers is ready.
func (o *Operator) Watch(ctx context.Context, s imageapi.Swarm, deployment audit.Event) imageapi.Swarm {
	q := &rolloutpb.WatchRequest{Image: s.Image.String()}
	for _, l := range s.Layers {
		q.Digests = append(q.Digests, l.Digest.String())
	}

	members := o.members(nil)
	known := map[string]bool{}
	for _, m := range members {
		known[m.ID] = true
	}

	s.At = time.Now()
	s.Hosts = nil
	outcomes := invokeAll(ctx, o.client, members, callWatch, q)
	for _, r := range outcomes {
		s.Hosts = append(s.Hosts, checkedReport(r, s.Layers, known))
	}

	o.addReadiness(ctx, s, deployment, outcomes)
	return s
}

// checkedReport converts a member's untrusted reply. It clamps progress to the layer sizes and drops unknown senders.
func checkedReport(
	o outcome[*rolloutpb.WatchReply], layers []imageapi.Layer, known map[string]bool,
) imageapi.SwarmHost {
	r := o.reply
	if o.err != nil {
		return imageapi.SwarmHost{ID: o.member.ID, Error: o.err.Error()}
	}
	if len(r.GetLayers()) != len(layers) {
		return imageapi.SwarmHost{ID: o.member.ID, Error: "sent an invalid report"}
	}

	h := imageapi.SwarmHost{
		ID:           o.member.ID,
		FromPeers:    r.GetFromPeers(),
		FromUpstream: max(0, r.GetFromUpstream()),
		Limit:        r.GetLimit(),
		Error:        fmt.Sprintf("%.300s", r.GetError()),
		Engine:       decodeEngine(r.GetEngine()),
	}

	for i, l := range r.GetLayers() {
		h.Layers = append(h.Layers, imageapi.LayerProgress{
			Bytes:     max(0, min(l.GetBytes(), layers[i].Size)),
			Receiving: l.GetReceiving(),
			Pieces:    fmt.Sprintf("%.*s", imageapi.MaxSections, l.GetPieces()),
		})
	}

	maps.DeleteFunc(h.FromPeers, func(id string, bytes int64) bool { return !known[id] || id == h.ID || bytes <= 0 })
	return h
}
