// Package helptext adjusts the help text that the programs generate from their flags.
package helptext

import (
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// HideBooleanValues makes root and its subcommands list a boolean flag as --name. pflag would append [=true|false].
func HideBooleanValues(root *cobra.Command) {
	printUsage := root.UsageFunc()
	root.SetUsageFunc(func(cmd *cobra.Command) error {
		for _, flags := range []*pflag.FlagSet{cmd.LocalFlags(), cmd.InheritedFlags()} {
			flags.VisitAll(func(f *pflag.Flag) {
				if f.Value.Type() == "bool" {
					f.Value = plainValue{f.Value}
				}
			})
		}
		return printUsage(cmd)
	})
}

// A plainValue hides the IsBoolFlag method, by which pflag decides to append the values.
type plainValue struct{ pflag.Value }
