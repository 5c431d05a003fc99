package main

import "github.com/pullonce/pullonce/internal/engine/engineconfig"

// withRestart adds the effects of a Docker restart to plan. If the restart requires confirmation, the returned plan
// prompts the user before changing anything, unless --yes is set.
func withRestart(plan setupPlan, restart engineconfig.Restart, yes bool) setupPlan {
	plan.effects = append(plan.effects, restart.Effects...)
	plan.restarts = plan.restarts || len(restart.Effects) > 0
	if yes || !restart.NeedsConsent {
		return plan
	}
	plan.question = "Docker 29.0 to 29.2 cannot reload safely. Restart Docker now?"
	return plan
}

// withManualReload adds the reload that setup leaves to the operator, if any, to the effects of plan.
func withManualReload(plan setupPlan, e engineconfig.Engine) setupPlan {
	if step := e.ManualReload(); step != "" {
		plan.effects = append(plan.effects, step)
	}
	return plan
}
