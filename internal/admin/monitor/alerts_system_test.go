//go:build system

package monitor_test

import (
	"os/exec"
	"testing"

	"github.com/pullonce/pullonce/test/needs"
)

func TestSystemPromtoolAcceptsAlerts(t *testing.T) {
	promtool := needs.Program(t, "promtool")
	for _, args := range [][]string{{"check", "rules", alerts}, {"test", "rules", alertTests}} {
		if out, err := exec.CommandContext(t.Context(), promtool, args...).CombinedOutput(); err != nil {
			t.Errorf("promtool %v: %v\n%s", args, err, out)
		}
	}
}
