package main

import (
	"context"
	"errors"
	"path/filepath"
	"strings"
	"time"

	"github.com/pullonce/pullonce/test/procfarm"
)

// keepRunning starts a farm, prints commands to try, and blocks until ctx is done. It keeps running if a node exits,
// because killing a node is part of the demo. s is nil when the upstream is a real registry.
func (d *demo) keepRunning(ctx context.Context, cfg procfarm.Config, s *mockHub) error {
	start := time.Now()
	processes, err := procfarm.Start(ctx, cfg)
	if err != nil {
		return err
	}

	f := &farm{processes}
	// Wait for the catalog so that the suggested p2pctl warm command works.
	if _, err := f.awaitCatalog(ctx, minNodes); err != nil {
		return errors.Join(err, f.Close())
	}

	d.say("%s.", d.introduce(f, time.Since(start)))
	dashboard, _ := f.Nodes[0].AdminAccess()
	d.say("Dashboard: %s/", dashboard)
	d.say("Admin token file, to unlock the dashboard: %s", f.Nodes[0].AdminTokenFile())
	d.say("Logs: %s", filepath.Join(cfg.Dir, "node-*", "log"))
	d.printCommands(f, s)
	d.say("\nPress Ctrl-C to stop the farm.")

	<-ctx.Done()
	d.say("\nStopping the farm …")
	return f.Close()
}

// printCommands prints example commands that the user can run from any directory.
func (d *demo) printCommands(f *farm, s *mockHub) {
	first := f.Nodes[0]
	second := f.Nodes[1]
	last := f.Nodes[len(f.Nodes)-1]

	d.say("\nIn another terminal, check the farm's status:")
	d.say(`  export PATH=%s:"$PATH"`, shellQuote(filepath.Dir(d.p2pd)))
	d.say("  export P2PCTL_ADDRESS=%s", first.Admin().Address())
	d.say("  p2pctl status")

	// Request the manifest first, because a node records a pull only if it begins with a manifest. With a real
	// registry, the layer digests are not known yet.
	what := "the manifest"
	paths := []string{"manifests/" + d.image.reference}
	if s != nil {
		what = "a layer"
		paths = append(paths, "blobs/"+s.image.Layers[0].Digest.String())
	}
	d.say("\nPull %s of %s through two nodes. The upstream sends it only once:", what, d.image)
	for _, n := range []*procfarm.Node{first, second} {
		for _, path := range paths {
			d.say("  curl -f -o /dev/null %s/v2/%s/%s", n.Registry, d.image.repository, path)
		}
	}

	d.say("\nOr pull the whole image, if Docker Engine is running on this machine:")
	d.say("  docker pull %s/%s", strings.TrimPrefix(first.Registry, "http://"), d.image)

	d.say("\nPreload the image on all nodes:")
	d.say("  p2pctl warm %s", d.image)

	d.say("\nTo simulate a failure, kill %s (%s), then check the status and pull again:",
		last.HostName, last.Registry)
	d.say("  kill -9 %d", last.PID())
}

func shellQuote(text string) string {
	return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
}
