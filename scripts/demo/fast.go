package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/test/firstrun"
	"github.com/pullonce/pullonce/test/netfarm"
)

// Minimum size of the image used by the -fast demo.
const (
	fastFiles = 25_000
	fastBytes = 500e6
)

// showFastStart builds an image in dir and measures docker run on three new hosts. The first host performs an ordinary
// pull. The other two use fast start: one before the server has unpacked the layers, and one after.
func (d *demo) showFastStart(ctx context.Context, dir string) (err error) {
	if err := firstrun.Missing(ctx); err != nil {
		return fmt.Errorf("cannot run the fast start demo here:\n  - %s",
			strings.ReplaceAll(err.Error(), "\n", "\n  - "))
	}

	image, err := firstrun.OpenImage(ctx, dir, firstrun.Size{Files: fastFiles, Bytes: fastBytes})
	if err != nil {
		return err
	}
	d.say("Built an image from local files: %s.", image)

	farm, err := firstrun.Start(ctx, firstrun.Config{
		Net:       netfarm.Config{Keep: d.keep},
		Image:     image,
		P2pd:      d.p2pd,
		P2pengine: filepath.Join(filepath.Dir(d.p2pd), "p2pengine"),
	})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, farm.Close()) }()
	d.say("Started a server that has the image. Running a container on three new Docker hosts, " +
		"one at a time:\n")

	ordinary, err := d.runOnNewHost(ctx, farm, "", "ordinary pull: Docker unpacks the layers")
	if err != nil {
		return err
	}

	first, err := d.runOnNewHost(ctx, farm, engineconfig.SkipOriginals,
		"first host with fast start: both Docker and the server unpack the layers")
	if err != nil {
		return err
	}

	if err := farm.WaitUnpacked(ctx); err != nil {
		return err
	}
	fast, err := d.runOnNewHost(ctx, farm, engineconfig.SkipOriginals,
		"fast start: the host mounts the layers that the server has unpacked")
	if err != nil {
		return err
	}

	d.printRuns(ordinary, first, fast)
	if layers := len(image.Image.Layers); fast.MountedLayers != layers {
		return fmt.Errorf("the last host mounted only %d of %d layers", fast.MountedLayers, layers)
	}
	return nil
}

func (d *demo) runOnNewHost(
	ctx context.Context, farm *firstrun.Farm, originals engineconfig.OriginalLayers, about string,
) (firstrun.Run, error) {
	d.say("  %s …", about)
	host, err := farm.AddHost(ctx, originals)
	if err != nil {
		return firstrun.Run{}, err
	}
	return host.Run(ctx)
}

func (d *demo) printRuns(ordinary, first, fast firstrun.Run) {
	row := func(name, format string, value func(firstrun.Run) any) string {
		return name + fmt.Sprintf(strings.Repeat("\t"+format, 3), value(ordinary), value(first), value(fast))
	}

	d.say("")
	printTable(d.out, []string{
		"\tordinary\tfirst host\tfast start",
		row("layers mounted", "%d", func(r firstrun.Run) any { return r.MountedLayers }),
		row("pull", "%.1f s", func(r firstrun.Run) any { return r.Pull }),
		row("create and start", "%.1f s", func(r firstrun.Run) any { return r.Start }),
		row("program", "%.1f s", func(r firstrun.Run) any { return r.Program }),
		row("ready after", "%.1f s", func(r firstrun.Run) any { return r.Seconds() }),
		row("host CPU time", "%.1f s", func(r firstrun.Run) any { return r.CPU.Host() }),
	})

	d.say("  (fast start runs with --original-layers=skip, which suits hosts that never save or push images)")
	d.say("  (all hosts share this machine's CPU, so unpacking on the server slows down the first host)\n")
	d.say("Fast start      %.1f × as fast, using %.0f%% of the CPU time",
		ordinary.Seconds()/fast.Seconds(), 100*fast.CPU.Host()/ordinary.CPU.Host())
}
