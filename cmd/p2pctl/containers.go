package main

import (
	"context"
	"fmt"
	"io/fs"
	"net"
	"os"
	"regexp"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// containersSetup returns a plan that configures the engine's mirror and opens a port through which local containers
// can pull from the node. If undo is set, the plan closes the port but keeps the mirror.
func (a *app) containersSetup(ctx context.Context, e engineconfig.Engine, undo, yes bool) (setupPlan, error) {
	path := nodeConfigFile()
	if undo {
		change, err := engineconfig.PlanContainersUndo(path)
		plan := setupPlan{done: "The port that lets containers pull through the node is now closed."}
		plan.apply = func(context.Context, []engineconfig.Change) error { return nil }
		if change.Before != change.After {
			plan = withNodeChange(plan, change, func(context.Context) error { return nil })
		}
		return plan, err
	}

	plan, err := a.mirrorSetup(ctx, e, engineconfig.Mirror{}, false, yes)
	if err != nil {
		return plan, err
	}
	plan.done += " Containers can pull through the node: see " + docsDir + "/ci.md."

	port := engineconfig.ContainerPort
	checkPort := func(ctx context.Context) error {
		n, err := a.client.Node(ctx, a.queryTimeout())
		if err != nil {
			return err
		}
		if n.Addresses.Containers == "" {
			return fmt.Errorf("the node has not applied the registry.container_port setting in %s", path)
		}
		_, port, err = net.SplitHostPort(n.Addresses.Containers)
		return err
	}

	isOpen := checkPort(ctx) == nil
	plan.done += ufwAdvice(os.DirFS("/"), e.Name, port)
	if isOpen {
		return plan, nil
	}

	change, err := engineconfig.PlanContainers(path)
	return withNodeChange(plan, change, checkPort), err
}

var ufwEnabled = regexp.MustCompile(`(?m)^ENABLED=["']?yes`)

// ufwAdvice returns the commands that let containers connect to port, or "" if ufw is not enabled. By default, ufw
// drops these connections, so an engine in a container would wait for timeouts before it falls back to the registry.
// The rules match interfaces, because no address range covers all Docker networks without admitting other hosts.
func ufwAdvice(root fs.FS, engine, port string) string {
	settings, _ := fs.ReadFile(root, "etc/ufw/ufw.conf") // missing unless ufw is installed
	if !ufwEnabled.Match(settings) {
		return ""
	}

	const intro = "\nufw is enabled, and blocks containers unless you allow them to connect"
	rule := func(bridge string) string {
		return "\n  sudo ufw allow in on " + bridge + " to any port " + port + " proto tcp"
	}
	if engine == "docker" {
		return intro + ":" + rule("docker0") + rule("br-+")
	}
	return intro + ". For each of their bridge interfaces, such as podman0, run:" + rule("INTERFACE")
}

// withNodeChange adds a p2pd configuration change to an existing plan. The new plan runs the original steps, applies
// change, restarts p2pd, and then calls check to verify the result.
func withNodeChange(first setupPlan, change engineconfig.Change, check func(context.Context) error) setupPlan {
	plan := first
	plan.changes = append(plan.changes, change)
	plan.effects = append(plan.effects, "p2pd restarts.")

	plan.apply = func(ctx context.Context, _ []engineconfig.Change) error {
		if err := first.apply(ctx, first.changes); err != nil {
			return err
		}
		return engineconfig.ApplyToNode(ctx, change, check)
	}
	return plan
}
