package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	drainPollInterval = 250 * time.Millisecond
	// drainResponseTimeout is how long a draining node may be unresponsive before the command fails.
	drainResponseTimeout = 30 * time.Second
)

func newNodeDrain(a *app) *cobra.Command {
	var detach, cancel bool
	cmd := &cobra.Command{
		Use:   "drain [NAME]",
		Short: "Take a node out of service, so that its host can be shut down",
		Long: `p2pctl node drain takes a node out of service. NAME defaults to this host's node. Exit
code 0 means that the host can be shut down safely.

An agent only needs to finish its transfers. A server first hands over its catalog duties and
its hosted images to the other live servers. One of three voters keeps its vote unless a spare
server can replace it. If too few servers are available, the command fails with an
explanation, and the node stays in service. The command never waits for an offline host to
come back.

A drained node still serves its own host's container engine. It returns to service when
p2pd restarts, or when you use --cancel. To update the kernel on all hosts, run this on one
host at a time:

  p2pctl node drain && reboot

If you interrupt the command, the node keeps draining. Run it again to wait for the drain
to finish.`,
		Args: cobra.MaximumNArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error {
			id, err := a.resolveNode(ctx, strings.Join(args, ""))
			if err != nil {
				return err
			}

			if cancel {
				return a.cancelDrain(ctx, id)
			}
			return a.drainNode(ctx, id, !detach)
		}),
	}

	cmd.Flags().BoolVar(&detach, "detach", false, "start the drain without waiting for it to finish")
	cmd.Flags().BoolVar(&cancel, "cancel", false, "put the node back into service")
	return cmd
}

// cancelDrain puts a node back into service and prints a confirmation. An empty id means the local node.
func (a *app) cancelDrain(ctx context.Context, id string) error {
	d, err := a.client.DrainNode(ctx, id, true)
	if err != nil {
		return err
	}
	return a.print(d, printable(a.describeDrain(d))+"\n")
}

// drainNode starts draining a node and, if wait is set, blocks until its host can be shut down. An empty id means the
// local node.
func (a *app) drainNode(ctx context.Context, id string, wait bool) error {
	d, err := a.client.DrainNode(ctx, id, false)
	if err != nil {
		return err
	}

	if !wait {
		name := a.withHostNames(d.Node)
		text := fmt.Sprintf("node %s is draining: run p2pctl node drain %s to wait until it finishes",
			name, adminapi.HostArgument(name, d.Node))
		return a.print(d, printable(text)+"\n")
	}

	if d, err = a.awaitDrain(ctx, id, d); err != nil {
		return err
	}
	if d.Failed != "" {
		return errors.New(a.describeDrain(d))
	}
	if !d.Drained {
		return fmt.Errorf("node %s is back in service: the drain was cancelled, or p2pd restarted",
			a.withHostNames(d.Node))
	}

	return a.print(d, printable(a.describeDrain(d))+"\n")
}

func (a *app) describeDrain(d adminapi.NodeDrain) string { return a.withHostNames(d.Describe(d.Node)) }

// awaitDrain polls until the drain d completes, fails or is cancelled, and returns its final state.
func (a *app) awaitDrain(ctx context.Context, id string, d adminapi.NodeDrain) (adminapi.NodeDrain, error) {
	stop := a.progress("draining", nil)
	defer stop()

	shown := ""
	lastResponse := time.Now()
	for d.Waiting != "" {
		if d.Waiting != shown {
			shown = d.Waiting
			a.inform("%s", d.Describe(d.Node))
		}

		if err := sleep.For(ctx, drainPollInterval); err != nil {
			return d, err
		}

		next, err := a.client.DrainProgress(ctx, id, a.queryTimeout())
		if err == nil {
			d = next
			lastResponse = time.Now()
		} else if time.Since(lastResponse) > drainResponseTimeout {
			return d, err
		}
	}

	return d, nil
}
