package main

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/farm/trust/token"
)

func newToken(a *app) *cobra.Command {
	return newGroup("token", "Create, revoke and rotate tokens for a running farm",
		`A host's token makes it a server or an agent of the farm. Run these commands on a server.
They do not require a quorum. The farm does not keep a list of tokens. To see which token
each agent joined with, run p2pctl node ls -o json.`,
		newTokenCreate(a), newTokenRevoke(a), newTokenRotate(a), newTokenFinish(a))
}

func newTokenCreate(a *app) *cobra.Command {
	server := false
	expires := time.Duration(0)
	cmd := &cobra.Command{
		Use:   "create",
		Short: "Print a new agent token, or the server token",
		Long: `p2pctl token create prints a new agent token on stdout. Any number of hosts can join with it.
When the token expires (see --expires), no new hosts can join, but existing members remain.

With --server, it prints the server token, which changes only in a rotation. Anyone with that
token controls the farm.`,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error { return a.createToken(ctx, server, expires) }),
	}

	cmd.Flags().BoolVar(&server, "server", false, "print the server token")
	cmd.Flags().DurationVar(&expires, "expires", 0,
		"how long hosts can use the token to join, such as 8h (default: no expiry)")
	cmd.MarkFlagsMutuallyExclusive("server", "expires")
	return cmd
}

// createToken prints a new agent token to stdout, or the server token if server is set. It prints usage instructions to
// stderr.
func (a *app) createToken(ctx context.Context, server bool, expires time.Duration) error {
	t, err := a.client.CreateToken(ctx, server, expires)
	if err != nil {
		return err
	}

	if err := a.print(t, printable(t.Token)+"\n"); err != nil || a.output == "json" {
		return err
	}

	switch {
	case server:
		a.inform("anyone with this token controls the farm")
	case expires > 0:
		a.inform("agent token %s lets hosts join until %s", t.ID, formatTime(t.Expires))
	default:
		a.inform("agent token %s lets hosts join until you revoke it with p2pctl token revoke %[1]s", t.ID)
	}

	address := "HOST"
	if node, err := a.client.Node(ctx, a.queryTimeout()); err == nil && node.Addresses.Gossip != "" {
		address = node.Addresses.Gossip
	}
	command := "p2pctl join " + address + " --token-file FILE"
	if server {
		command += " --server"
	}
	a.inform("on each new host, save the token to a file and run: %s", command)
	return nil
}

func newTokenRevoke(a *app) *cobra.Command {
	yes := false
	cmd := &cobra.Command{
		Use:   "revoke ID",
		Short: "Revoke an agent token and all agents that joined with it",
		Long: `p2pctl token revoke permanently revokes an agent token and all certificates issued for it.
First use p2pctl join to give a new token to the hosts that you want to keep. If agents still
use the token, the command asks for confirmation.

ID is the part of the token between the first two dots. You can also pass the whole token.`,
		Args: cobra.ExactArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error { return a.revokeToken(ctx, args[0], yes) }),
	}

	cmd.Flags().BoolVarP(&yes, "yes", "y", false,
		"do not ask for confirmation, even if agents still use the token and will be locked out")
	return cmd
}

// revokeToken revokes an agent token and lists the agents that are locked out as a result. id is either the token's ID
// or the full token.
func (a *app) revokeToken(ctx context.Context, id string, yes bool) error {
	if parsed, err := token.Parse(id); err == nil {
		if parsed.IsServer() {
			return errors.New("the server token cannot be revoked: replace it with p2pctl token rotate, " +
				"or create a new farm with p2pctl init if an attacker may have used it")
		}
		id = parsed.ID()
	}
	if !token.IsID(id) { // do not echo the argument, which may be part of a secret
		return usageError("the argument is neither an agent token nor a token ID")
	}

	if !yes {
		if err := a.confirmLockout(ctx, id); err != nil {
			return err
		}
	}

	r, err := a.client.RevokeToken(ctx, id)
	if err != nil {
		return err
	}

	if err := a.print(r, "revoked token "+id+"\n"); err != nil {
		return err
	}

	if len(r.Nodes) > 0 {
		a.inform("these agents joined with the revoked token and are locked out until they get a new token: %s",
			strings.Join(r.Nodes, ", "))
	} else {
		a.inform("check that the token ID is correct: the farm keeps no list of tokens and cannot detect a typo")
	}
	a.reportMissed(r.UnnotifiedMembers)
	return nil
}

// confirmLockout asks for confirmation if any host still uses the token with the given ID.
func (a *app) confirmLockout(ctx context.Context, id string) error {
	list, err := a.client.Hosts(ctx, a.queryTimeout())
	var names []string
	for _, m := range list.Hosts {
		if m.Token == id {
			names = append(names, printable(m.Label()))
		}
	}
	if len(names) == 0 {
		return err
	}

	return a.confirm(ctx, "These agents still use the token: "+joinNames(names)+". Lock them out?")
}

func newCA(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "ca",
		Short: "Print the farm's CA certificate in PEM format",
		Long: `p2pctl ca prints the farm's CA certificate. If registry.tls.mode is farm, engines
on hosts without a node need this certificate to trust the servers' registry endpoints:

  p2pctl ca > /etc/docker/certs.d/registry.lan:5000/ca.crt

Install it only for these registry hostnames. Do not add it to the system trust store,
because every server in the farm can sign a certificate for any name.

During a token rotation, a host that has switched prints both the old and the new CA.`,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error {
			ca, err := a.client.FarmCA(ctx, a.queryTimeout())
			if err != nil {
				return err
			}
			return a.print(ca, ca.PEM)
		}),
	}
}
