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
	// hostLossRate limits the upstream bandwidth, in bytes per second, so that the pull takes several seconds.
	hostLossRate = 12 * mib
	// maxHostLossRatio is the maximum ratio of upstream traffic to image size. It allows for data that was in transit
	// to the failed host and must be downloaded again.
	maxHostLossRatio = 1.3
)

// If one of four hosts crashes or is disconnected during a pull, the other hosts must complete the pull without
// downloading the same data from the upstream again.
func TestPullSurvivesHostLoss(t *testing.T) {
	systemtest.OnlyLong(t, "transfer/farmtest covers unreachable layer owners")
	t.Parallel()
	for name, failHost := range map[string]func(context.Context, *netfarm.Host, ...*process.Process) error{
		"crash": func(_ context.Context, _ *netfarm.Host, running ...*process.Process) error {
			for _, p := range running {
				p.Kill()
			}
			return nil
		},
		"disconnect": func(ctx context.Context, h *netfarm.Host, _ ...*process.Process) error {
			return h.Disconnect(ctx)
		},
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
			w.hub.SetRate(hostLossRate)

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
				err = failHost(w.ctx, hosts[last], docker[last].Process, nodes[last].Process)
			}
			if err != nil {
				t.Fatal(err)
			}

			w.within(t, pullTime, "pull on the remaining hosts", func(context.Context) error { return group.Wait() })
			for i, d := range docker[:last] {
				if id, err := d.ImageID(w.ctx, "app:1"); err != nil || id != image.Config.Digest.String() {
					t.Errorf("image ID on surviving host %d = %q, %v; want %s", i+1, id, err, image.Config.Digest)
				}
			}

			ratio := float64(w.hub.Stats().BlobBytes) / float64(image.UniqueBytes())
			systemtest.Notef(t, "upstream traffic was %.3f times the image size", ratio)
			if ratio > maxHostLossRatio {
				t.Errorf("upstream traffic = %.3f times the image size; want at most %v", ratio, maxHostLossRatio)
			}
		})
	}
}
