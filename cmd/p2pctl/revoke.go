package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
)

func newNodeRevoke(a *app) *cobra.Command {
	force := false
	cmd := &cobra.Command{
		Use:   "revoke NODE",
		Short: "Revoke a compromised agent",
		Long: `p2pctl node revoke permanently bans an agent from the farm. NODE is its name or ID. Run the
command on a server; it does not require a quorum. When it returns, all reachable members have
closed their connections to the agent. Other members apply the revocation when they reconnect.

An attacker who also has the agent's token can rejoin under a new ID. To prevent that, give
all hosts a new agent token and revoke the old one with p2pctl token revoke.

A server cannot be revoked, because it has the farm's secret. If a server is compromised,
generate new tokens with p2pctl init and give them to all hosts.

To remove a host that is permanently offline but not compromised, use p2pctl node rm.`,
		Args: cobra.ExactArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error { return a.revokeNode(ctx, args[0], force) }),
	}

	cmd.Flags().BoolVar(&force, "force", false,
		"revoke the node even if it is no longer in the member list, or if it is an agent impersonating a server")
	return cmd
}

// revokeNode revokes the agent with the given name or ID, and tells the operator which token and passwords to replace.
func (a *app) revokeNode(ctx context.Context, node string, force bool) error {
	id, err := a.resolveNode(ctx, node)
	if err != nil {
		return err
	}

	stop := a.progress("revoking", nil)
	r, err := a.client.RevokeNode(ctx, id, force)
	stop()
	if err != nil {
		return err
	}

	text := "revoked node " + r.ID
	if len(r.Nodes) > 0 {
		text = fmt.Sprintf("revoked node %s (%s)", r.Nodes[0], r.ID)
	}
	if err := a.print(r, printable(text)+"\n"); err != nil {
		return err
	}

	if r.UnrevokedTokenID != "" {
		a.inform("an attacker can still rejoin with this node's token: give the remaining hosts a new token from "+
			"p2pctl token create, then run p2pctl token revoke %s", r.UnrevokedTokenID)
	}
	a.reportExposedUsers(ctx, r.ID)
	a.reportMissed(r.UnnotifiedMembers)
	return nil
}

func (a *app) reportMissed(members int) {
	if members > 0 {
		a.inform("%s did not respond and will receive the change later from other members", plural(members, "member"))
	}
}

// reportExposedUsers lists the users who have logged in through a revoked node. An attacker who compromised the node
// may have seen their passwords.
func (a *app) reportExposedUsers(ctx context.Context, id string) {
	list, err := a.client.UsersThrough(ctx, id, a.queryTimeout())
	switch {
	case err != nil: // the query needs a quorum, so it can fail after a successful revocation
		a.inform("cannot list the users who have logged in through the revoked node: %v; "+
			"to retry, run p2pctl user ls --node %s", err, id)
	case len(list.Users) > 0:
		a.inform("change the passwords of the users who have logged in through the revoked node: %s",
			strings.Join(list.Users, ", "))
	}
}
