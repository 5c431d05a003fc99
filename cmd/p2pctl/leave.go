package main

import (
	"context"

	"github.com/spf13/cobra"
)

func newLeave(a *app) *cobra.Command {
	force := false
	cmd := &cobra.Command{
		Use:   "leave",
		Short: "Remove this node from its farm",
		Long: `p2pctl leave removes the node from its farm. The node deletes its certificate and its
replica of the catalog, and restarts. Then it behaves like a new node: with join and a
valid token in its configuration it joins that farm. It keeps its id and its private key:
on a cloned or stolen host, run p2pd --new-identity instead.

Cached content stays. Hosted content stays on the other members; the last member of a
farm refuses to leave while it has hosted content, unless --force is given. So does the
node that has the farm's root key: move this file to a safe place first.`,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error {
			stop := a.progress("leaving", nil)
			err := a.client.LeaveFarm(ctx, force)
			stop()
			if err != nil {
				return suggestForce(err, "it leaves anyway, and this is lost")
			}
			return a.print(header, "the node has left its farm and restarts\n")
		}),
	}
	cmd.Flags().BoolVar(&force, "force", false, "leave even if hosted content or the farm's root key is lost")
	return cmd
}
