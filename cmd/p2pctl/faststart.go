package main

import (
	"context"
	"fmt"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// fastStartSetup returns a plan that enables fast start, or disables it if undo is set. If reload is not empty, the
// plan runs that command instead of systemctl.
func (a *app) fastStartSetup(ctx context.Context, e engineconfig.Engine, given engineconfig.Mirror, reload string,
	originals engineconfig.OriginalLayers, undo bool,
) (setupPlan, error) {
	f, ok := e.FastStart()
	if !ok {
		return setupPlan{}, usageError("--fast-start requires docker or containerd and cannot be used with --hosts-dir")
	}

	f.OriginalLayers = originals
	if reload != "" {
		f.Engine.Reload = reload
	}

	if undo {
		changes, err := f.PlanUndo()
		done := "Fast start is off for " + e.Name + "."
		return setupPlan{changes: changes, apply: f.Undo, effects: f.UndoEffects(), done: done}, err
	}

	if err := f.CheckSupport(ctx); err != nil {
		return setupPlan{}, err
	}

	// Check that the engine already uses the mirror. Skip the check for containerd, because a new Kubernetes node
	// enables fast start before its agent is running or its mirror is configured.
	if e.Name != "containerd" {
		m, err := a.mirror(ctx, given)
		if err != nil {
			return setupPlan{}, err
		}
		if err := e.Check(ctx, m); err != nil {
			return setupPlan{}, fmt.Errorf("run p2pctl setup %s first: %w", e.Name, err)
		}
	}

	changes, err := f.Plan()
	return setupPlan{changes: changes, apply: f.Apply, effects: f.Effects(), done: "Fast start is on."}, err
}
