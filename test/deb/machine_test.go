//go:build system

package deb

import (
	"context"
	"testing"
	"time"
)

// systemd stops and continues all processes when it shuts down, also a script that waits for the reboot.
func TestAScriptEndsAfterItWasStoppedAndContinued(t *testing.T) {
	t.Parallel()
	h := newHosts(t, "machine")[0]
	// The pause gives the parent of the script time to notice the stop.
	const script = `{ until grep -q '^State:.T' /proc/$$/status; do sleep 0.1; done; sleep 0.5; kill -CONT $$; } &
		kill -STOP $$`
	ctx, cancel := context.WithTimeout(h.ctx, 2*time.Minute) // ends a script that hangs
	defer cancel()
	_, err := h.machine.Run(ctx, script)
	check(t, err)
}
