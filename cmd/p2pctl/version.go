package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/support/version"
)

// versions is the JSON output of p2pctl version.
type versions struct {
	adminapi.Document
	Client *adminapi.Version `json:"client"`
	Node   *adminapi.Version `json:"node"` // nil when the node was not queried or did not respond
}

func newVersion(a *app) *cobra.Command {
	clientOnly := false
	cmd := &cobra.Command{
		Use:   "version",
		Short: "Show the versions of p2pctl and the node",
		Args:  cobra.NoArgs,
		RunE:  a.command(func(ctx context.Context, _ []string) error { return a.version(ctx, clientOnly) }),
	}
	cmd.Flags().BoolVar(&clientOnly, "client", false, "show only the version of p2pctl")
	return cmd
}

// version prints the p2pctl version and, unless clientOnly is set, the node version. If the node does not respond, it
// still prints the p2pctl version before returning the error.
func (a *app) version(ctx context.Context, clientOnly bool) error {
	v := versions{Document: header, Client: adminapi.VersionOf(version.String())}
	text := "p2pctl " + versionLine(*v.Client)

	var failed error
	if !clientOnly {
		node, err := a.client.Version(ctx, a.queryTimeout())
		failed = err
		if err == nil {
			v.Node = &node
			text += "p2pd   " + versionLine(node)
		}
	}

	if err := a.print(v, text); err != nil {
		return err
	}
	return failed
}

func versionLine(v adminapi.Version) string {
	return printable(fmt.Sprintf("%s, peer protocol %d, %s", v.Version, v.Protocol, v.Go)) + "\n"
}
