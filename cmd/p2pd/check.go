package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/config"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/textfile"
)

// newCheck returns the hidden command "p2pd check", which p2pctl config check runs. The command validates the
// configuration and prints a JSON array of config.Problem values. It exits with code 0 even if it finds problems.
func newCheck(stdout io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:       "check [ports]",
		Short:     "Check the configuration without starting the node",
		Args:      cobra.OnlyValidArgs,
		ValidArgs: []string{"ports"},
		Hidden:    true,
		RunE: func(cmd *cobra.Command, args []string) error {
			problems := []config.Problem{}
			loaded, err := load(cmd)
			if err != nil {
				bad, ok := errors.AsType[*config.Error](err)
				if !ok {
					return err
				}
				problems = bad.Problems
			} else if err := checkTokenFile(loaded.Node.Trust.TokenFile); err != nil {
				problems = append(problems, config.Problem{Source: "token file", Text: err.Error()})
			}

			if slices.Contains(args, "ports") && err == nil {
				problems = append(problems, readForeignSockets(loaded.Node).conflicts(loaded.Node)...)
			}
			return json.NewEncoder(stdout).Encode(problems)
		},
	}

	config.AddFlags(cmd.Flags())
	return cmd
}

// checkTokenFile returns an error if the file contains an invalid token. A missing token is not an error, because it
// can be added later. The node starts in either case, so that pulls keep working.
func checkTokenFile(path string) error {
	raw, _ := textfile.Read(path)
	if len(bytes.TrimSpace(raw)) == 0 {
		return nil
	}
	if _, err := token.Parse(string(raw)); err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	return nil
}
