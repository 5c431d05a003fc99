package netfarm

import (
	"context"
	"errors"
	"strings"

	"github.com/pullonce/pullonce/test/process"
)

// StartP2pengine runs the given p2pengine command against the host's node, and waits until p2pengine has detected the
// container engine.
func (h *Host) StartP2pengine(ctx context.Context, command ...string) (*process.Process, error) {
	p, err := h.Start(ctx, Spec{Name: "p2pengine", Args: append(command, "--socket", h.AdminSocket())})
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	return p, p.Poll(ctx, func(context.Context) error {
		if log := p.Log(); !strings.Contains(log, "engine found") {
			return errors.New("p2pengine has not detected a container engine; log: " + log)
		}
		return nil
	})
}
