package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/admin/doctor"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/oci"
)

const ownImagesGuide = "own-images.md"

const trustEffect = "The farm will trust %s: whoever controls an upstream and can pull on one of your hosts can read " +
	"private images that the farm has cached from other registries."

// addRegistries implements p2pctl setup --registry. It adds the registries to the node, and then sets up the named
// engine, if any.
//
// The engine's plan depends on whether the restarted node can reach the registries. It is therefore made twice: first
// as a preview, so that an error or a declined restart changes nothing, and again after the node has restarted.
func (a *app) addRegistries(ctx context.Context, name string, o setupOptions) error {
	if err := o.checkRegistries(name); err != nil {
		return err
	}
	o.proxy = o.proxy || (name == "docker" && engineconfig.UsesProxy())

	if name != "" && engineconfig.IsServiceStopped(ctx) {
		return &exitError{exitUnreachable, errors.New("p2pd is not running: run sudo systemctl start p2pd, " +
			"or p2pctl join if this host has not joined the farm yet")}
	}

	node, err := a.planNodeRegistries(ctx, o.registries)
	if err != nil {
		return err
	}
	if name == "" {
		return a.setUp(ctx, name, node, o.dryRun)
	}

	preview, warnings, err := a.previewSetup(ctx, name, o)
	if err != nil || o.dryRun {
		_, _ = io.WriteString(a.stderr, warnings)
	}
	if err != nil {
		return err
	}
	if o.dryRun {
		return a.setUp(ctx, name, preview.after(node), true)
	}

	a.describe(preview.after(node), false)
	if preview.question != "" {
		if err := a.confirm(ctx, preview.question); err != nil {
			return err
		}
		o.yes = true

		if node, err = a.planNodeRegistries(ctx, o.registries); err != nil { // the file may have changed meanwhile
			return err
		}
	}

	if err := node.apply(ctx, node.changes); err != nil {
		return err
	}

	plan, err := a.planSetup(ctx, name, o)
	if err == nil {
		err = a.applyPlan(ctx, name, plan.after(node))
	}
	if err != nil {
		return fmt.Errorf("%s now lists %s, but %s is not fully set up: %w",
			nodeConfigFile(), strings.Join(o.registries, ", "), name, err)
	}
	return nil
}

// checkRegistries returns a usage error if a --registry value is invalid or conflicts with another option.
func (o setupOptions) checkRegistries(engine string) error {
	switch {
	case inPod():
		return usageError("--registry cannot be used in a pod: add the registry to the chart value config.upstreams; "+
			"see %s#kubernetes", docsPage(ownImagesGuide))
	case o.undo:
		return usageError("--registry cannot be combined with --undo: see \"Remove a registry\" in %s",
			docsPage(ownImagesGuide))
	case o.given.Address != "" || o.hostsDir != "":
		return usageError("--registry cannot be combined with --mirror or --hosts-dir: use --upstreams instead")
	case o.fastStart || o.containers || o.originals != "":
		return usageError("--registry cannot be combined with the flags for fast start or containers: " +
			"run a separate command for each")
	case o.hosted && engine == "":
		return usageError("--hosted and --registry together need an engine, as in p2pctl setup docker")
	case o.proxy && engine != "docker":
		return usageError("--proxy is supported only for docker: run p2pctl setup docker --proxy --registry HOST")
	}

	for _, name := range o.registries {
		if err := checkRegistryName(name); err != nil {
			return usageError("--registry: %w", err)
		}
	}
	return nil
}

// checkRegistryName returns an error unless name is the registry part of an image name, and refers to the same registry
// on every host.
func checkRegistryName(name string) error {
	if strings.Contains(name, "/") { // the value is not printed, because a URL may contain a password
		return errors.New("specify only the host name and optional port, such as registry.example.com:5000, " +
			"without a scheme or path")
	}
	if err := oci.CheckUpstream(name); err != nil {
		return err
	}

	host, _, _ := strings.Cut(name, ":")
	if address, _ := netip.ParseAddr(host); address.IsLoopback() || host == "localhost" {
		return fmt.Errorf("%s is a different registry on each host: use a name that all hosts can reach", name)
	}
	if !strings.ContainsAny(name, ".:") { // the node would send pulls of Docker Hub's NAME/IMAGE to this upstream
		return fmt.Errorf("engines treat %q as a Docker Hub namespace: specify the registry's full host name", name)
	}
	return oci.CheckPath(name)
}

// planNodeRegistries returns a plan that lists the registries in the node's configuration file, and restarts a running
// node unless it already uses that list.
func (a *app) planNodeRegistries(ctx context.Context, registries []string) (setupPlan, error) {
	change, err := engineconfig.PlanUpstreams(nodeConfigFile(), registries)
	if err != nil {
		return setupPlan{}, err
	}
	if err := a.checkConfigText(ctx, change.After.Text); err != nil {
		return setupPlan{}, fmt.Errorf("p2pd would not start with the new configuration: %w", err)
	}

	isApplied, err := a.listsUpstreams(ctx, registries)
	isStopped := err != nil && engineconfig.IsServiceStopped(ctx)
	if err != nil && !isStopped {
		return setupPlan{}, err
	}

	names := strings.Join(registries, ", ")
	next := ` To configure an engine, repeat this command with its name, such as "containerd" or "docker --proxy".`
	plan := setupPlan{
		apply: func(context.Context, []engineconfig.Change) error { return nil },
		done:  "The node mirrors " + names + "." + next,
	}
	if change.Before != change.After {
		plan.changes = []engineconfig.Change{change}
		plan.effects = append(unresolvedWarnings(ctx, registries), fmt.Sprintf(trustEffect, names))
	}

	check := func(ctx context.Context) error {
		isApplied, err := a.listsUpstreams(ctx, registries)
		if err == nil && !isApplied {
			return fmt.Errorf("the node has not applied the upstreams setting in %s", change.Path)
		}
		return err
	}

	switch {
	case isStopped:
		plan.done = "The node will mirror " + names + " when p2pd starts."
		plan.apply = func(context.Context, []engineconfig.Change) error { return engineconfig.WriteNodeConfig(change) }
	case len(plan.changes) > 0 || !isApplied:
		plan.effects = append(plan.effects, "p2pd restarts.")
		plan.restarts = true
		plan.apply = func(ctx context.Context, _ []engineconfig.Change) error {
			return engineconfig.ApplyToNode(ctx, change, check)
		}
	}
	return plan, nil
}

// listsUpstreams reports whether all the registries are in the running node's upstreams setting.
func (a *app) listsUpstreams(ctx context.Context, registries []string) (bool, error) {
	if err := a.client.RequireSocket(); err != nil {
		return false, err
	}
	n, err := a.client.Node(ctx, a.queryTimeout())

	isMissing := func(name string) bool {
		_, isKnown := n.Upstream.Upstreams[name]
		return !isKnown || slices.Contains(n.Upstream.Builtin, name)
	}
	return !slices.ContainsFunc(registries, isMissing), err
}

// resolveTimeout limits the DNS lookups of unresolvedWarnings.
const resolveTimeout = 3 * time.Second

// unresolvedWarnings returns a warning for each registry whose name this host cannot resolve. This suggests a typing
// error, but is normal at an offline site or behind an HTTP proxy.
func unresolvedWarnings(ctx context.Context, registries []string) (warnings []string) {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()

	for _, registry := range registries {
		host, _, _ := strings.Cut(registry, ":")
		if _, err := net.DefaultResolver.LookupHost(ctx, host); err != nil {
			warnings = append(warnings, "Warning: this host cannot resolve "+host+". Check the spelling, "+
				"unless the host is offline or uses an HTTP proxy.")
		}
	}
	return warnings
}

// previewSetup plans an engine's setup as if the node already mirrored o.registries. It returns warnings instead of
// printing them.
func (a *app) previewSetup(ctx context.Context, name string, o setupOptions) (_ setupPlan, warnings string, _ error) {
	var stderr strings.Builder
	preview := *a
	preview.stderr = &stderr
	o.given.Pending = o.registries

	plan, err := preview.planSetup(ctx, name, o)
	return plan, stderr.String(), err
}

// after returns a plan that also reports the changes and effects of first, but applies only those of p.
func (p setupPlan) after(first setupPlan) setupPlan {
	plan := p
	plan.changes = slices.Concat(first.changes, p.changes)
	plan.effects = slices.Concat(first.effects, p.effects)
	plan.restarts = first.restarts || p.restarts
	plan.apply = func(ctx context.Context, _ []engineconfig.Change) error { return p.apply(ctx, p.changes) }
	return plan
}

// reportUnmirrored lists the registries from which the engine has images that bypass the farm, and explains how to add
// them. It omits the registries in o, which a dry run has not added. It ignores errors, because the report is only
// advice.
func (a *app) reportUnmirrored(ctx context.Context, name string, o setupOptions) {
	m, err := a.mirror(ctx, engineconfig.Mirror{Pending: o.registries})
	if err != nil {
		return
	}

	e, _ := o.engine(name) // planSetup has checked the options
	inUse, _ := e.ImageRegistries(ctx)

	var hints []string
	registries := map[string][]string{} // by hint
	for _, registry := range m.Unmirrored(inUse) {
		hint := doctor.UnmirroredHint(e.Name, m, registry)
		if registries[hint] == nil {
			hints = append(hints, hint)
		}
		registries[hint] = append(registries[hint], registry)
	}

	for _, hint := range hints {
		a.inform("%s has images from %s, which the farm does not mirror", e.Name, strings.Join(registries[hint], ", "))
		a.inform("%s", hint)
	}
}
