package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/sleep"
)

const (
	// drainPoll is the time between two questions to a node that drains, or that waits for its turn.
	drainPoll = time.Second
	// drainSilence is how long a node that drains may not answer before the command fails.
	drainSilence = 30 * time.Second
)

func newNodeDrain(a *app) *cobra.Command {
	wait, cancel := false, false
	cmd := &cobra.Command{
		Use:   "drain [ID]",
		Short: "Take a node out of service, so that its host can be switched off",
		Long: `p2pctl node drain takes a node out of service. Without ID, it is the node of this host.
Another node takes over its vote, other nodes get copies of the hosted content that too
few of them have, and running transfers end. Exit code 0 means that the host can be
switched off. No pull or push on another host fails.

The node still serves the container engine of its own host. It is in service again when
p2pd next starts, or with --cancel.

Only one node may be out of service at a time; p2pctl node max-unavailable changes that.
When it is not this node's turn, the command fails and names the other node. With --wait
it waits. To update the kernel of all hosts, run this on one host after the other:

  p2pctl node drain --wait && reboot

If the command is interrupted, the node continues to drain. Run it again to wait for the
end.`,
		Args: cobra.MaximumNArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error {
			id, err := a.resolveNode(ctx, strings.Join(args, ""))
			if err != nil {
				return err
			}
			if cancel {
				return a.cancelDrain(ctx, id)
			}
			return a.drainNode(ctx, id, wait)
		}),
	}
	cmd.Flags().BoolVar(&wait, "wait", false, "wait while other nodes are out of service")
	cmd.Flags().BoolVar(&cancel, "cancel", false, "put the node back into service")
	cmd.MarkFlagsMutuallyExclusive("wait", "cancel")
	return cmd
}

// cancelDrain puts a node back into service and prints that. "" is the node at a.client.
func (a *app) cancelDrain(ctx context.Context, id string) error {
	d, err := a.client.DrainNode(ctx, id, true)
	if err != nil {
		return err
	}
	return a.print(d, printable(fmt.Sprintf("node %s is in service", d.Node))+"\n")
}

// drainNode makes a node drain, blocks until its host can be switched off, and prints that. An id of "" means the node
// at a.client. With wait, drainNode first waits until fewer other nodes are out of service. It fails when the node
// refuses or does not answer for drainSilence, and when ctx ends. It also fails when the node returns to service
// because the drain was cancelled or p2pd restarted.
func (a *app) drainNode(ctx context.Context, id string, wait bool) error {
	stop := a.progress("draining", nil)
	defer stop()
	d, err := a.startDrain(ctx, id, wait)
	told, answered := "", time.Now()
	for err == nil && !d.Drained {
		if d.Waiting != told {
			told = d.Waiting
			a.inform("waiting until %s", told)
		}
		if err := sleep.For(ctx, drainPoll); err != nil {
			return err
		}
		next, failure := a.client.Drained(ctx, id, a.timeout)
		switch {
		case failure == nil && next.Waiting == "" && !next.Drained:
			return fmt.Errorf("node %s is in service again: somebody has cancelled the drain, or p2pd has restarted", d.Node)
		case failure == nil:
			d, answered = next, time.Now()
		case time.Since(answered) > drainSilence:
			err = failure
		}
	}
	stop()
	if err != nil {
		return err
	}
	return a.print(d, printable(fmt.Sprintf("node %s is out of service: its host can be switched off", d.Node))+"\n")
}

// startDrain makes a node drain and returns its progress. While too many other nodes are out of service, it waits if wait is
// set, and fails otherwise. It also fails when the node does not answer or refuses for another reason, and when ctx ends.
func (a *app) startDrain(ctx context.Context, id string, wait bool) (adminapi.NodeDrain, error) {
	told := ""
	for {
		d, err := a.client.DrainNode(ctx, id, false)
		refused, ok := errors.AsType[*adminapi.Error](err)
		if !ok || refused.Code != "drain_limit" {
			return d, err
		}
		if !wait {
			return d, fmt.Errorf("%w: --wait waits", err)
		}
		if told != refused.Message {
			told = refused.Message
			a.inform("waiting: %s", told)
		}
		if err := sleep.For(ctx, drainPoll); err != nil {
			return d, err
		}
	}
}

func newNodeRemove(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "rm ID",
		Short: "Remove a node whose host is gone for good",
		Long: `p2pctl node rm removes a node whose host does not come back. Other nodes copy the hosted
content that it had, and another node takes over its vote, both at once. ID may be the
name of the host, if only one node has that name.

The certificate of the node becomes void. If the host comes back after all, run p2pctl
leave --force on it, and start p2pd with a new join token.

Use p2pctl node revoke for a host that was stolen or broken into: it also replaces what
the node knows, such as join tokens and the gossip key.`,
		Args: cobra.ExactArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error {
			id, err := a.resolveNode(ctx, args[0])
			if err != nil {
				return err
			}
			stop := a.progress("removing", nil)
			list, err := a.client.RemoveNode(ctx, id)
			stop()
			if err != nil {
				return err
			}
			return a.print(list, printable("removed node "+id)+"\n")
		}),
	}
}

func newNodeUnavailable(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "max-unavailable [COUNT]",
		Short: "Show or set how many nodes may be drained at the same time",
		Args:  cobra.MaximumNArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error {
			if len(args) == 0 {
				u, err := a.client.MaxUnavailable(ctx, a.timeout)
				if err != nil {
					return err
				}
				return a.print(u, strconv.Itoa(u.MaxUnavailable)+"\n")
			}
			n, err := strconv.Atoi(args[0])
			if err != nil || n < 1 {
				return usageError("%q: want a number from 1 on", args[0])
			}
			u, err := a.client.SetMaxUnavailable(ctx, n)
			if err != nil {
				return err
			}
			return a.print(u, fmt.Sprintf("%s may be drained at the same time\n", plural(n, "node")))
		}),
	}
}
