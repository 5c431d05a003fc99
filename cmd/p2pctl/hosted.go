package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// setUpAllHosted implements p2pctl setup --hosted without an engine. It sets up every installed engine. If none of them
// needs the name in /etc/hosts, it adds the name for other clients. With --undo, it covers engines that are no longer
// installed too.
func (a *app) setUpAllHosted(ctx context.Context, o setupOptions) error {
	others := engineconfig.OtherClients()
	if o.proxy || o.containers {
		return usageError("--proxy and --containers need an engine, as in p2pctl setup docker")
	}
	if o.undo {
		plan, err := hostedUndo(append(engineconfig.Engines(), others)...)
		if err != nil {
			return err
		}
		return a.setUp(ctx, "", plan, o.dryRun)
	}

	if _, err := a.mirror(ctx, o.given); err != nil { // report this once, rather than for each engine
		return err
	}
	engines, err := selectEngines(nil)
	if err != nil {
		return err
	}

	steps := hostedSteps{app: a, dryRun: o.dryRun, result: setupResult{Document: header}}
	for _, e := range engines {
		plan, err := a.planSetup(ctx, e.Name, o)
		steps.run(ctx, e.Name, plan, err)
	}

	if !slices.ContainsFunc(engines, engineconfig.Engine.ResolvesHostedPrefix) {
		if plan, err := a.nameSetup(ctx, others); err != nil && len(engines) > 0 { // the engines work without the name
			a.inform("clients such as crane were not set up, because %v", err)
		} else {
			steps.run(ctx, others.Name, plan, err)
		}
	}
	return cmp.Or(a.print(steps.result, ""), steps.failure)
}

// hostedSteps applies one plan for each engine, and combines their results. It continues after a failure.
type hostedSteps struct {
	*app
	dryRun  bool
	result  setupResult
	failure error
}

// run applies a plan, unless err reports that it could not be made.
func (s *hostedSteps) run(ctx context.Context, name string, plan setupPlan, err error) {
	if err == nil {
		s.say(name + ":\n")
		s.describe(plan, s.dryRun)

		result, text := plan.result(name), plan.dryRunSummary()
		if err = plan.failure; !s.dryRun {
			result, text, err = s.runPlan(ctx, name, plan)
		}
		s.say(text)

		s.result.Changed = s.result.Changed || result.Changed
		s.result.Diff += result.Diff
		s.result.Effects = append(s.result.Effects, result.Effects...)
		s.result.Registries = append(s.result.Registries, result.Registries...)
		s.result.Addresses = append(s.result.Addresses, result.Addresses...)
	}

	switch {
	case err == nil:
	case s.failure == nil:
		s.failure = fmt.Errorf("%s: %w", name, err)
	default:
		s.failure = fmt.Errorf("%w; %s: %w", s.failure, name, err)
	}
}

func (s *hostedSteps) say(text string) {
	if s.output != "json" {
		_, _ = fmt.Fprint(s.stdout, text)
	}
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
			return engineconfig.WriteHosted(ctx, changes)
		},
	}
	plan.changes, err = clients.PlanName(ctx, m)
	return plan, err
}

// hostedUndo returns a plan that removes the engines' settings for hosted images, but keeps their mirrors.
func hostedUndo(engines ...engineconfig.Engine) (setupPlan, error) {
	changes, err := engineconfig.PlanHostedUndo(engines...)
	return setupPlan{changes: changes, apply: engineconfig.WriteHosted, done: "The --hosted option is now off."}, err
}

// checkHosted returns the engine with which to plan its setup. If hosted images cannot be set up, it records the reason
// in p.failure, so that the engine still gets its mirror.
func (p *setupPlan) checkHosted(ctx context.Context, e engineconfig.Engine, m engineconfig.Mirror) engineconfig.Engine {
	if !e.Hosted {
		return e
	}

	if err := e.CheckHosted(ctx, m); err != nil {
		p.failure = cmp.Or(p.failure, fmt.Errorf("hosted images were not set up, because %w", err))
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
