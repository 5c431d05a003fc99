package dashboard

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// minPullers is the number of hosts that must download an image concurrently for the pulls to count as a deployment.
const minPullers = 2

// warmupPriority is how long a warm-up takes precedence over pulls of other images. It equals the default timeout of
// p2pctl warm, during which the engines may be unpacking the image, or the operator may be looking for a failure.
const warmupPriority = 10 * time.Minute

// A pulledImage is a deployment that began with pulls instead of a warm-up.
type pulledImage struct {
	image oci.Image // repository and digest
	seen  time.Time
}

// startTimes returns when each known deployment began, by repository and digest.
func (d *Dashboard) startTimes() map[oci.Image]time.Time {
	times := map[oci.Image]time.Time{}
	if p := d.pulled.Load(); p != nil {
		times[p.image] = p.seen
	}
	maps.Copy(times, d.deps.Images.Deployments())
	return times
}

// notePulls records the image that most hosts are downloading as a deployment, unless it was warmed, or the latest
// deployment is a recent warm-up or at least as active.
func (d *Dashboard) notePulls(images []imageapi.Image) {
	times := d.startTimes()
	current := latest(images, times)
	if warmed, ok := d.deps.Images.Deployments()[current]; ok && time.Since(warmed) < warmupPriority {
		return
	}

	most := minPullers - 1
	for _, i := range images {
		if i.Name.ByDigest() == current && !times[current].IsZero() {
			most = max(most, i.Receiving)
		}
	}

	for _, i := range images {
		if _, isKnown := times[i.Name.ByDigest()]; !isKnown && i.Receiving > most {
			most = i.Receiving
			d.pulled.Store(&pulledImage{image: i.Name.ByDigest(), seen: time.Now()})
		}
	}
}

// latest returns the repository and digest of the image whose deployment began last. Among equals, it prefers the image
// that most hosts are downloading, and then the largest. It returns the zero Image if there are no images.
func latest(images []imageapi.Image, startTimes map[oci.Image]time.Time) oci.Image {
	if len(images) == 0 {
		return oci.Image{}
	}

	return slices.MaxFunc(images, func(a, b imageapi.Image) int {
		return cmp.Or(
			startTimes[a.Name.ByDigest()].Compare(startTimes[b.Name.ByDigest()]),
			cmp.Compare(a.Receiving, b.Receiving),
			cmp.Compare(a.Bytes, b.Bytes))
	}).Name.ByDigest()
}
