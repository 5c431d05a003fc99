//go:build system

package deb

import (
	"context"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/systemtest"
)

// Machine.Run must return when its script exits, even if the script was paused and resumed. This happens during a
// reboot, when systemd sends SIGSTOP and SIGCONT to all processes.
func TestMachineRunSurvivesSIGSTOP(t *testing.T) {
	systemtest.OnlyLong(t, "the other tests in this package also use Machine.Run")
	t.Parallel()
	h := newHosts(t, "machine")[0]

	// The 0.5s sleep gives the parent process time to notice that the script has stopped.
	const script = `{ until grep -q '^State:.T' /proc/$$/status; do sleep 0.1; done; sleep 0.5; kill -CONT $$; } &
		kill -STOP $$`

	ctx, cancel := context.WithTimeout(h.ctx, 2*time.Minute) // kills the script if it hangs
	defer cancel()
	_, err := h.machine.Run(ctx, script)
	check(t, err)
}
