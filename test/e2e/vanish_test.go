//go:build system

package e2e

import (
	"context"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

const (
	// vanishRate is the rate of the upstream link in bytes a second, so that the pull takes some seconds.
	vanishRate = 12 * mib
	// maxVanishRatio limits the bytes on the upstream link, divided by the size of the image. The bytes on their way to
	// the lost host are downloaded again.
	maxVanishRatio = 1.3
)

// One of four hosts loses its power or its network during a pull. It owns some of the layers. The other hosts must
// complete the pull, and must not download again what they have.
func TestAHostThatVanishesStopsNobody(t *testing.T) {
	systemtest.OnlyLong(t, "transfer/farmtest cuts off owners")
	t.Parallel()
	for name, vanish := range map[string]func(context.Context, *netfarm.Host, ...*process.Process) error{
		"power": func(_ context.Context, _ *netfarm.Host, running ...*process.Process) error {
			for _, p := range running {
				p.Kill()
			}
			return nil
		},
		"cable": func(ctx context.Context, h *netfarm.Host, _ ...*process.Process) error { return h.Disconnect(ctx) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newWorld(t, "dockerd", "docker")
			hosts := w.hosts(t, "h", 4)
			docker := w.dockerds(t, hosts)
			nodes := w.nodes(t, hosts, "")
			image := w.image(t, w.hub, "library/app", "1", images.Spec{
				Compression: images.GzipStored,
				Layers:      images.RandomLayers(51, 6*mib, 6*mib, 6*mib, 6*mib, 6*mib, 6*mib, 6*mib, 6*mib),
			})
			w.hub.SetRate(vanishRate)

			last := len(hosts) - 1
			go func() { _ = docker[last].Pull(w.ctx, "app:1") }()
			var group errgroup.Group
			for _, d := range docker[:last] {
				group.Go(func() error { return d.Pull(w.ctx, "app:1") })
			}
			err := process.Poll(w.ctx, func(context.Context) error {
				if w.hub.Stats().BlobBytes < image.UniqueBytes()/3 {
					return errNotYet
				}
				return nil
			})
			if err == nil {
				err = vanish(w.ctx, hosts[last], docker[last].Process, nodes[last].Process)
			}
			if err != nil {
				t.Fatal(err)
			}
			w.within(t, pullTime, "the others' pull", func(context.Context) error { return group.Wait() })
			for i, d := range docker[:last] {
				if id, err := d.ImageID(w.ctx, "app:1"); err != nil || id != image.Config.Digest.String() {
					t.Errorf("host %d has image id %q, %v; want %s", i+1, id, err, image.Config.Digest)
				}
			}
			ratio := float64(w.hub.Stats().BlobBytes) / float64(image.UniqueBytes())
			systemtest.Notef(t, "%.3f bytes crossed the upstream link for each of the image's", ratio)
			if ratio > maxVanishRatio {
				t.Errorf("%.3f bytes crossed the upstream link for each of the image's; want at most %v",
					ratio, maxVanishRatio)
			}
		})
	}
}
