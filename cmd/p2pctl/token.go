package main

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

func newToken(a *app) *cobra.Command {
	return newGroup("token", "Create, list and remove join tokens", `A new node needs a join token to join the farm. The token contains the fingerprint
of the farm's root key, so that the node recognizes the farm, and a secret, so that the
farm accepts the node. After it has joined, the node does not need the token any more.`,
		newTokenCreate(a), newTokenList(a), newTokenRevoke(a))
}

func newTokenCreate(a *app) *cobra.Command {
	ttl, uses, trusted := time.Hour, 1, false
	cmd := &cobra.Command{
		Use:   "create",
		Short: "Create a join token and print it",
		Long: `p2pctl token create creates a join token. It prints the token on stdout, and how to
use it on stderr. The token cannot be shown again.

Anybody who has the token can join the farm until it expires. Send it to the new
host over a channel that others cannot read, and store it in a file there.

Nodes that join with a token of --trusted get the right to vote: they can change the
farm. Other nodes are ordinary members, apart from the first ones of a farm.`,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error { return a.createToken(ctx, ttl, uses, trusted) }),
	}
	cmd.Flags().DurationVar(&ttl, "ttl", ttl, "how long the token is valid")
	cmd.Flags().IntVar(&uses, "uses", uses, "how many nodes can join with it")
	cmd.Flags().BoolVar(&trusted, "trusted", false, "make these nodes trusted")
	return cmd
}

// createToken creates a token for uses new nodes, valid for ttl, and prints it to stdout. If trusted is true, these
// nodes become trusted. With table output it also prints the join command to stderr. It fails when the node does not
// answer or refuses.
func (a *app) createToken(ctx context.Context, ttl time.Duration, uses int, trusted bool) error {
	token, err := a.client.CreateToken(ctx, ttl, uses, trusted)
	if err != nil {
		return err
	}
	if err := a.print(token, printable(token.Token)+"\n"); err != nil || a.output == "json" {
		return err
	}
	address := "HOST"
	if node, err := a.client.Node(ctx, a.timeout); err == nil && node.Addresses.Gossip != "" {
		address = node.Addresses.Gossip
	}
	a.inform("token %s is valid until %s, for %s. Run on each new host:", token.ID, formatTime(token.Expires), plural(token.Uses, "node"))
	a.inform("  p2pd --join %s --token-file FILE", address)
	if trusted {
		a.inform("these nodes become trusted: they can change the farm")
	}
	return nil
}

func newTokenList(a *app) *cobra.Command {
	return &cobra.Command{
		Use: "ls", Aliases: []string{"list"},
		Short: "List the valid join tokens, without their secrets",
		Long: `p2pctl token ls lists the valid join tokens, without their secrets.

The first nodes of a farm become trusted with any token, also with one that is listed
as ordinary. That is five nodes, unless p2pctl init --trusted has set another number.`,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error {
			list, err := a.client.Tokens(ctx, a.timeout)
			if err != nil {
				return err
			}
			return a.print(list, tokenTable(list))
		}),
	}
}

func newTokenRevoke(a *app) *cobra.Command {
	return &cobra.Command{
		Use: "rm ID", Aliases: []string{"revoke"},
		Short: "Make a join token invalid; nodes that have joined with it remain members",
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 1 && strings.HasPrefix(args[0], "p2p1.") { // a whole token, which must not appear in messages
				return errors.New("that is a token, not its id: p2pctl token ls shows the ids")
			}
			return cobra.ExactArgs(1)(cmd, args)
		},
		RunE: a.command(func(ctx context.Context, args []string) error {
			list, err := a.client.RevokeToken(ctx, args[0])
			if err != nil {
				return err
			}
			return a.print(list, tokenTable(list))
		}),
	}
}

// tokenTable returns the tokens as a table, or a text that says that there are none.
func tokenTable(list adminapi.TokenList) string {
	if len(list.Tokens) == 0 {
		return "no tokens\n"
	}
	t := newTable("TOKEN", "CREATED", "EXPIRES", ">USED", ">OF", "NODES BECOME")
	for _, token := range list.Tokens {
		kind := "ordinary"
		if token.Trusted {
			kind = "trusted"
		}
		t.add(token.ID, formatTime(token.Created), formatTime(token.Expires), strconv.Itoa(token.Used), strconv.Itoa(token.Uses), kind)
	}
	return t.String()
}
