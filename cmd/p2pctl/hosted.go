package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// setUpAllHosted implements p2pctl setup --hosted without an engine. It sets up every installed engine. If none of them
// needs the name in /etc/hosts, it adds the name for other clients. With --undo, it covers engines that are no longer
// installed too.
func (a *app) setUpAllHosted(ctx context.Context, o setupOptions) error {
	engines, err := selectEngines(nil)
	if err != nil {
		return err
	}
	if o.undo {
		engines = slices.DeleteFunc(engineconfig.Engines(), func(e engineconfig.Engine) bool { return e.Name == "crio" })
	}

	var plans []setupPlan
	var failures []error // keep going, so that the remaining engines are set up
	step := func(name string, plan setupPlan, err error) {
		if err == nil {
			plans = append(plans, plan)
			err = a.setUpStep(ctx, name, plan, o)
		}
		if err != nil {
			failures = append(failures, fmt.Errorf("%s: %w", name, o.withAdvice(name, err)))
		}
	}

	for _, e := range engines {
		plan, err := a.planSetup(ctx, e.Name, o)
		step(e.Name, plan, err)
	}

	if others := engineconfig.OtherClients(); o.undo {
		plan, err := hostedUndo(others)
		step(others.Name, plan, err)
	} else if !slices.ContainsFunc(engines, engineconfig.Engine.ResolvesHostedPrefix) {
		if plan, err := a.nameSetup(ctx, others); err != nil && len(engines) > 0 { // the engines work without the name
			a.inform("clients such as crane were not set up, because %v", err)
		} else {
			step(others.Name, plan, err)
		}
	}

	return cmp.Or(errors.Join(failures...), a.printSteps(plans, o))
}

// setUpStep applies one of several plans. In JSON mode, and for an undo without changes, it prints no result.
func (a *app) setUpStep(ctx context.Context, name string, plan setupPlan, o setupOptions) error {
	if o.undo && len(plan.changes) == 0 {
		return nil
	}

	step := *a
	if a.output == "json" {
		step.stdout = a.stderr
		step.output = "table"
	}
	return step.setUp(ctx, name, plan, o.dryRun)
}

// printSteps prints what setUpStep has omitted.
func (a *app) printSteps(plans []setupPlan, o setupOptions) error {
	var all setupPlan
	for _, plan := range plans {
		all = plan.after(all)
	}

	result := all.result("")
	result.Changed = len(all.changes) > 0 && !o.dryRun
	if o.undo && len(all.changes) == 0 {
		return a.print(result, "0 files changed. This host is not set up for hosted images.\n")
	}
	return a.print(result, "")
}

// nameSetup returns a plan that adds the farm's name to /etc/hosts, and installs the node's certificate for clients.
func (a *app) nameSetup(ctx context.Context, clients engineconfig.Engine) (setupPlan, error) {
	m, err := a.mirror(ctx, engineconfig.Mirror{})
	if err != nil {
		return setupPlan{}, err
	}
	if err := clients.CheckHosted(ctx, m); err != nil {
		return setupPlan{}, err
	}

	plan := setupPlan{
		done: fmt.Sprintf("Clients such as crane can use %s/NAME with the certificate %s.",
			m.HostedAddress(), engineconfig.HostedCertificateFile),
		apply: func(ctx context.Context, changes []engineconfig.Change) error {
			defer engineconfig.StartRefreshes(ctx)
			return clients.WriteHosted(ctx, changes)
		},
	}
	plan.changes, err = clients.PlanName(ctx, m)
	return plan, err
}

// hostedUndo returns a plan that removes the engine's settings for hosted images, but keeps the mirror.
func hostedUndo(e engineconfig.Engine) (setupPlan, error) {
	changes, err := e.PlanHostedUndo()
	plan := setupPlan{changes: changes, apply: e.WriteHosted, done: "Hosted images are not set up for " + e.Name + "."}
	return withManualReload(plan, e), err
}

// checkHosted returns the engine with which to plan its setup. If hosted images cannot be set up, it records the reason
// in p.failure, so that the engine still gets its mirror.
func (p *setupPlan) checkHosted(ctx context.Context, e engineconfig.Engine, m engineconfig.Mirror) engineconfig.Engine {
	if !e.Hosted {
		return e
	}

	if err := e.CheckHosted(ctx, m); err != nil {
		p.failure = errors.Join(p.failure, fmt.Errorf("hosted images were not set up, because %w", err))
		e.Hosted = false
	}
	return e
}

// hostedAdvice returns a line that shows how the engine refers to hosted images, or "" if they were not requested.
func hostedAdvice(e engineconfig.Engine, m engineconfig.Mirror) string {
	switch {
	case !e.Hosted:
		return ""
	case e.ResolvesHostedPrefix():
		return "\nPush and pull hosted images as " + m.HostedAddress() + "/NAME."
	}
	return "\nPush and pull hosted images as " + m.HostedPrefix + "/NAME."
}
