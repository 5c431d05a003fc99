package main

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// explainArgumentErrors replaces cobra's errors about the number of arguments in cmd and all its subcommands.
func explainArgumentErrors(cmd *cobra.Command) {
	for _, sub := range cmd.Commands() {
		explainArgumentErrors(sub)
	}

	usage, _, _ := strings.Cut(cmd.Use, " --")
	names := strings.Fields(strings.ReplaceAll(usage, "...", ""))[1:]
	validate := cmd.Args
	if validate == nil || len(names) == 0 {
		return
	}
	required := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return strings.HasPrefix(name, "[") })

	cmd.Args = func(cmd *cobra.Command, args []string) error {
		err := validate(cmd, args)
		missing := required[min(len(args), len(required)):]
		switch {
		case err == nil:
			return nil
		case len(missing) == 1:
			return fmt.Errorf("missing argument: %s", missing[0])
		case len(missing) > 1:
			return fmt.Errorf("missing arguments: %s", strings.Join(missing, " "))
		case len(args) > len(names):
			return fmt.Errorf("too many arguments: expected at most %d, got %d", len(names), len(args))
		}
		return err
	}
}

// explainFlagError replaces an error about an invalid duration with one that suggests a valid value.
func explainFlagError(_ *cobra.Command, err error) error {
	invalid, ok := errors.AsType[*pflag.InvalidValueError](err)
	if !ok || invalid.GetFlag().Value.Type() != "duration" {
		return err
	}
	value := invalid.GetValue()
	hint := cmp.Or(daysHint(value), "expected a duration such as 30s, 10m or 24h")
	return fmt.Errorf("invalid argument %q for --%s: %s", value, invalid.GetFlag().Name, hint)
}

// daysHint suggests the equivalent in hours for a number of days. It returns "" for any other value.
func daysHint(value string) string {
	number, isInDays := strings.CutSuffix(value, "d")
	if days, err := strconv.ParseFloat(number, 64); isInDays && err == nil {
		return fmt.Sprintf("the largest unit is hours, so use %.10gh", 24*days)
	}
	return ""
}
