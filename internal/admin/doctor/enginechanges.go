package doctor

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// checkOwnNames checks that the engine can pull from the node's own addresses, such as localhost:5000.
func checkOwnNames(ctx context.Context, e engineconfig.Engine, m engineconfig.Mirror) (results []Result) {
	working, err := e.CheckOwnNames(ctx, m)
	if len(working) > 0 {
		results = append(results, Result{e.Name, OK, "can pull from " + strings.Join(working, ", "), ""})
	}

	if broken, ok := errors.AsType[*engineconfig.ManualSetupError](err); ok {
		return append(results, Result{e.Name, Warning, broken.Cause, broken.Fix})
	}
	if err != nil {
		return append(results, Result{e.Name, Warning, err.Error(), ""})
	}
	return results
}

// checkVersion returns a notice if the engine is newer than any version with which this release was tested.
func checkVersion(ctx context.Context, e engineconfig.Engine) []Result {
	version := e.UntestedVersion(ctx)
	if version == "" {
		return nil
	}
	return []Result{{
		e.Name, Notice,
		fmt.Sprintf("version %s is newer than the latest tested version, %s", version, e.TestedVersion()),
		"after an engine upgrade, pull a pinned tag and check that p2pctl pulls lists it",
	}}
}
