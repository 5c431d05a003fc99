package main

import (
	"context"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// withRestart adds the effects of a Docker restart to plan. If the restart requires confirmation, the returned plan
// prompts the user before changing anything, unless --yes is set.
func (a *app) withRestart(plan setupPlan, restart engineconfig.Restart, yes bool) setupPlan {
	plan.effects = append(plan.effects, restart.Effects...)
	plan.restartsDocker = len(restart.Effects) > 0
	if yes || !restart.NeedsConsent {
		return plan
	}
	return a.withConfirmation(plan, "Docker 29.0 to 29.2 cannot reload safely. Restart Docker now?")
}

// withConfirmation returns a plan that changes nothing unless the user answers yes to question.
func (a *app) withConfirmation(plan setupPlan, question string) setupPlan {
	apply := plan.apply
	plan.apply = func(ctx context.Context, changes []engineconfig.Change) error {
		if err := a.confirm(ctx, question); err != nil {
			return err
		}
		return apply(ctx, changes)
	}
	return plan
}
