//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/test/firstrun"
	"github.com/pullonce/pullonce/test/procfarm"
)

// The minimum file count and size of the benchmark image.
const (
	appFiles = 25_000
	appBytes = 500e6
	// appMemory is an upper bound on the page cache used by one pull.
	appMemory = 4 * appBytes
)

// withDockerFarm starts a farm whose server has cached the benchmark image, and passes it to the use function.
func (b *bench) withDockerFarm(ctx context.Context, use func(*firstrun.Farm, *firstrun.Image) error) error {
	image, err := firstrun.OpenImage(ctx, ".cache/bench",
		firstrun.Size{Files: int(b.size(appFiles)), Bytes: b.size(appBytes)})
	if err != nil {
		return err
	}

	p2pengine, err := procfarm.BuildCommand(ctx, b.workDir, "p2pengine")
	if err != nil {
		return err
	}

	farm, err := firstrun.Start(ctx,
		firstrun.Config{Net: b.netConfig(), Image: image, P2pd: b.p2pd, P2pengine: p2pengine})
	if err != nil {
		return err
	}

	err = use(farm, image)
	return errors.Join(err, farm.Close())
}

func measureDockerPull(ctx context.Context, b *bench, r *result) error {
	return b.withDockerFarm(ctx, func(farm *firstrun.Farm, image *firstrun.Image) error {
		var fromPeer, fromFiles float64
		var cpu firstrun.CPU
		err := b.alternate(func() error {
			h, err := farm.AddHost(ctx, "")
			if err != nil {
				return err
			}

			touchMemory(b.size(appMemory))
			defer b.startProfiles(ctx, "peer", h.AdminSocket())()
			fromPeer, cpu, err = h.Pull(ctx)
			return err
		}, func() error {
			h, err := farm.AddFileServerHost(ctx)
			if err != nil {
				return err
			}

			touchMemory(b.size(appMemory))
			fromFiles, _, err = h.Pull(ctx)
			return err
		})
		if err != nil {
			return err
		}

		what := fmt.Sprintf("Time for `docker pull` to get a %s image (%d files, %s compressed) from a peer's cache",
			megabytes(image.Size.Bytes), image.Size.Files, megabytes(image.Image.UniqueBytes()))
		r.add(what, "s", fromPeer).compare("from a file server on the same host", fromFiles)
		r.add("Share of the host's CPU time used by `p2pd` during `docker pull`", "%", 100*cpu.P2pd/cpu.Host())
		return nil
	})
}

// A newHost describes how to prepare a host for its first "docker run".
type newHost struct {
	name      string
	what      string                      // row label; empty for the baseline pull
	originals engineconfig.OriginalLayers // "" turns fast start off
	warmed    bool
	mounts    bool // wait for the server to unpack all layers, and expect to mount them
}

// newHosts returns the hosts in the order in which they join the farm. The order matters because the first host that
// uses fast start causes the server to unpack the image.
func newHosts() []newHost {
	return []newHost{
		{name: "ordinary"},
		{name: "warmed", what: "First `docker run` after preloading with `p2pctl warm --engine`", warmed: true},
		{
			name:      "first",
			what:      "First `docker run` with fast start, before a server has unpacked the image",
			originals: engineconfig.SkipOriginals,
		},
		{
			name:      "keep",
			what:      "First `docker run` with fast start",
			originals: engineconfig.KeepOriginals,
			mounts:    true,
		},
		{
			name:      "skip",
			what:      "First `docker run` with fast start and `--original-layers=skip`",
			originals: engineconfig.SkipOriginals,
			mounts:    true,
		},
	}
}

func measureFirstRun(ctx context.Context, b *bench, r *result) error {
	return b.withDockerFarm(ctx, func(farm *firstrun.Farm, image *firstrun.Image) error {
		var ordinary float64
		for _, h := range newHosts() {
			run, err := b.runOnNewHost(ctx, farm, h)
			if err != nil {
				return fmt.Errorf("host %q: %w", h.name, err)
			}
			if layers := len(image.Image.Layers); h.mounts && run.MountedLayers != layers {
				return fmt.Errorf("host %q has mounted %d of %d layers", h.name, run.MountedLayers, layers)
			}

			if h.what == "" {
				ordinary = run.Seconds()
				continue
			}
			r.add(h.what, "s", run.Seconds()).compare("with an ordinary pull", ordinary)
		}

		return nil
	})
}

func (b *bench) runOnNewHost(ctx context.Context, farm *firstrun.Farm, spec newHost) (firstrun.Run, error) {
	if spec.mounts {
		if err := farm.WaitUnpacked(ctx); err != nil {
			return firstrun.Run{}, err
		}
	}

	h, err := farm.AddHost(ctx, spec.originals)
	if err != nil {
		return firstrun.Run{}, err
	}
	if spec.warmed {
		if err := h.WarmEngine(ctx); err != nil {
			return firstrun.Run{}, err
		}
	}

	touchMemory(b.size(appMemory))
	defer b.startProfiles(ctx, spec.name, h.AdminSocket())()
	return h.Run(ctx)
}
