package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/support/version"
)

func newConfig(a *app) *cobra.Command {
	return newGroup("config", "Check the p2pd configuration", "", newConfigCheck(a))
}

// configCheck is the JSON output of p2pctl config check.
type configCheck struct {
	adminapi.Document
	Problems []configProblem `json:"problems"` // ordered by source
}

type configProblem struct {
	Source string `json:"source"` // a file and line, an environment variable, or a flag
	Key    string `json:"key"`    // empty if Source already identifies the key
	Text   string `json:"text"`
	// IsWarning indicates that the problem does not prevent the node from starting.
	IsWarning bool `json:"warning,omitempty"`
}

func newConfigCheck(a *app) *cobra.Command {
	asService := false
	cmd := &cobra.Command{
		Use:   "check [FILE]",
		Short: "Report all errors in a configuration without starting anything",
		Long: `p2pctl config check reports all errors in a configuration file, with line numbers. It also
reads the files that the configuration refers to, such as passwords and certificates. It
needs no running node, and it changes nothing. It runs the p2pd binary from its own directory
or from PATH, and reports an error if that binary has another version.

Without FILE, it checks the file that p2pd would read if started from this shell: P2PD_CONFIG,
or /etc/p2pd/p2pd.yaml. Environment variables such as P2PD_ZONE always apply.

The exit code is 1 if there are errors.`,
		Args: cobra.MaximumNArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error {
			if asService {
				return a.printProblems(a.serviceProblems(ctx))
			}
			return a.checkConfig(ctx, args)
		}),
	}

	cmd.Flags().BoolVar(&asService, "service", false, "check for problems that prevent p2pd.service from starting")
	_ = cmd.Flags().MarkHidden("service") // used by the packaging scripts
	return cmd
}

// checkConfig runs "p2pd check" and prints the problems it finds. If args is not empty, args[0] is the configuration
// file to check.
func (a *app) checkConfig(ctx context.Context, args []string) error {
	var flags []string
	if len(args) > 0 {
		flags = []string{"--config", args[0]}
	}

	mismatch, err := versionProblems(ctx)
	if err != nil {
		return err
	}
	problems, err := a.configProblems(ctx, nil, nil, flags...)
	return a.printProblems(append(problems, mismatch...), err)
}

// versionProblems returns a problem if p2pd belongs to another release. Before an upgrade, the installed p2pd would
// otherwise approve a configuration that the new release rejects.
func versionProblems(ctx context.Context) ([]configProblem, error) {
	p2pd, err := findP2pd()
	if err != nil {
		return nil, err
	}
	out, err := exec.CommandContext(ctx, p2pd, "--version").Output()
	if err != nil {
		return nil, fmt.Errorf("%s --version: %w", p2pd, err)
	}

	found := strings.TrimSpace(strings.TrimPrefix(string(out), "p2pd version "))
	if found == version.String() {
		return nil, nil
	}
	return []configProblem{{
		Source: p2pd,
		Text: fmt.Sprintf("the configuration was checked for version %s instead of %s: "+
			"put the p2pd of this release in the same directory as p2pctl", found, version.String()),
	}}, nil
}

// serviceProblems checks the configuration using p2pd.service's environment. It omits problems with the token file,
// because they do not prevent the node from starting.
func (a *app) serviceProblems(ctx context.Context, args ...string) ([]configProblem, error) {
	env, err := engineconfig.ServiceEnvironment(ctx)
	if err != nil {
		return nil, err
	}
	problems, err := a.configProblems(ctx, nil, env, args...)
	return slices.DeleteFunc(problems, func(p configProblem) bool { return p.Source == tokenSource }), err
}

// printProblems prints problems and returns an exitError if any of them is more severe than a warning. If err is not
// nil, it returns err without printing anything.
func (a *app) printProblems(problems []configProblem, err error) error {
	if err != nil {
		return err
	}

	result := configCheck{header, problems}
	if err := a.print(result, configText(result.Problems)); err != nil {
		return err
	}

	if slices.ContainsFunc(problems, func(p configProblem) bool { return !p.IsWarning }) {
		return &exitError{code: exitFailed}
	}
	return nil
}

// Values of configProblem.Source for problems that do not come from a configuration setting.
const (
	tokenSource = "token file" // the token in trust.token_file
	portsSource = "ports"      // a port conflict; Text ends with the configuration key
)

// configProblems runs "p2pd check" with args and returns the reported problems. If env is nil, p2pd inherits the
// current environment.
func (a *app) configProblems(
	ctx context.Context, stdin io.Reader, env []string, args ...string,
) (found []configProblem, _ error) {
	p2pd, err := findP2pd()
	if err != nil {
		return nil, err
	}

	cmd := exec.CommandContext(ctx, p2pd, append([]string{"check"}, args...)...)
	cmd.Stdin = stdin
	cmd.Stderr = a.stderr
	cmd.Env = env

	out, err := cmd.Output()
	if err == nil {
		err = json.Unmarshal(out, &found)
	}
	if err != nil {
		return nil, fmt.Errorf("%s check: %w", p2pd, err)
	}
	return found, nil
}

func configText(problems []configProblem) string {
	if len(problems) == 0 {
		return "The configuration has no errors.\n"
	}

	var out strings.Builder
	for _, p := range problems {
		line := p.Source + ": "
		if p.IsWarning {
			line += "warning: "
		}
		if p.Key != "" {
			line += p.Key + ": "
		}
		out.WriteString(printable(line+p.Text) + "\n")
	}
	return out.String()
}

// findP2pd looks for the p2pd binary next to the current executable, and then in PATH.
func findP2pd() (string, error) {
	if self, err := os.Executable(); err == nil {
		path := filepath.Join(filepath.Dir(self), "p2pd")
		if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
			return path, nil
		}
	}

	path, err := exec.LookPath("p2pd")
	if err != nil {
		return "", errors.New("p2pd not found: it must be in the same directory as p2pctl, or in PATH")
	}
	return path, nil
}
