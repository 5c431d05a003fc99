//go:build system

package deb

import (
	"context"
	"testing"
	"time"
)

// During shutdown, systemd sends SIGSTOP and SIGCONT to all processes, including any script that is waiting for the
// reboot. Machine.Run must still return when that script exits.
func TestMachineRunSurvivesSIGSTOP(t *testing.T) {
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
