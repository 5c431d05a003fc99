package netfarm

import (
	"context"
	"errors"
	"strings"

	"github.com/pullonce/pullonce/test/process"
)

// StartP2pengine runs the given p2pengine command against the host's node. It waits until p2pengine has detected the
// container engine and the node has received a report. If another p2pengine process ran on the host recently, that
// report may come from the earlier process.
func (h *Host) StartP2pengine(ctx context.Context, command ...string) (*process.Process, error) {
	admin, err := h.Admin()
	if err != nil {
		return nil, err
	}
	p, err := h.Start(ctx, Spec{Name: "p2pengine", Args: append(command, "--socket", h.AdminSocket())})
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	return p, p.Poll(ctx, func(ctx context.Context) error {
		if log := p.Log(); !strings.Contains(log, "engine found") {
			return errors.New("p2pengine has not detected a container engine; log: " + log)
		}

		// p2pengine sends its first report only after it has queried the engine. Until then, warm --engine fails.
		status, err := admin.Node(ctx, requestTimeout)
		if err == nil && status.Engine.Name == "" {
			return errors.New("the node has not received a report from p2pengine")
		}
		return err
	})
}
