package main

import (
	"encoding/json"
	"fmt"
	"io"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/config"
	"github.com/pullonce/pullonce/node"
)

// newInit returns the hidden command "p2pd init", which p2pctl init --offline runs. It founds a farm in the data directory
// of a node that is not running, and prints an adminapi.Invitation as JSON. Its optional argument is the number of nodes that become
// trusted. It is no flag, because each flag of p2pd is a configuration key.
func newInit(stdout, stderr io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:    "init [TRUSTED]",
		Short:  "Found a farm in the data directory, without starting the node",
		Args:   cobra.MaximumNArgs(1),
		Hidden: true,
		RunE: func(cmd *cobra.Command, args []string) error {
			trusted := 0
			if len(args) > 0 {
				var err error
				if trusted, err = strconv.Atoi(args[0]); err != nil {
					return fmt.Errorf("number of trusted nodes: %w", err)
				}
			}
			cfg, err := load(cmd)
			if err != nil {
				return err
			}
			invitation, err := node.InitOffline(cmd.Context(), cfg.Node, trusted, newLogger(cfg.Log, stderr))
			if err != nil {
				return err
			}
			document := invitation.Document()
			document.SchemaVersion = adminapi.SchemaVersion
			return json.NewEncoder(stdout).Encode(document)
		},
	}
	config.AddFlags(cmd.Flags())
	return cmd
}
