package main

import (
	"context"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"

	"github.com/pullonce/pullonce/internal/support/version"
)

// examples holds the examples for commands that do not define their own.
var examples = []string{
	"setup docker --dry-run", "setup docker", "setup docker --undo", "setup docker --fast-start --dry-run",
	"doctor", "doctor --engines docker --image alpine:3 -o json",
	"version",
	"config check p2pd.yaml",
	"init", "init --dir tokens",
	"token create", "token create --expires 8h", "token create --server",
	"token revoke $TOKEN_ID",
	"token rotate --dir new-tokens", "token finish",
	"user add alice <password.txt", "user add carol --expires 168h <password.txt",
	"user passwd alice <password.txt",
	"user passwd alice --keep-old 24h <password.txt",
	"user expire alice 168h", "user expire alice never",
	"user import users.htpasswd",
	"user ls",
	"user permissions permissions.yaml", "user permissions",
	"user rm alice",
	"node ls",
	"node drain", "node drain --cancel",
	"node rm $NODE",
	"node revoke $NODE",
	"ca >farm-ca.crt",
	"catalog status",
	"catalog backup catalog.backup",
	"catalog restore",
	"completion bash >p2pctl.bash",
	"completion zsh >p2pctl.zsh",
	"completion fish >p2pctl.fish",
	"completion powershell >p2pctl.ps1",
}

// addExamples fills in the missing Example fields of cmd and all its subcommands. A command group shows the first
// example from each of its subcommands.
func addExamples(cmd *cobra.Command) {
	var lines []string
	for _, sub := range cmd.Commands() {
		addExamples(sub)
		if first, _, _ := strings.Cut(sub.Example, "\n"); !sub.Hidden {
			lines = append(lines, first)
		}
	}

	for _, example := range examples {
		if line := "p2pctl " + example; !cmd.HasSubCommands() && strings.HasPrefix(line+" ", cmd.CommandPath()+" ") {
			lines = append(lines, "  "+line)
		}
	}

	if cmd.Example == "" {
		cmd.Example = strings.Join(lines, "\n")
	}
}

// addCompletion adds the completion command, and registers completions for output formats and host names.
func addCompletion(a *app, root *cobra.Command) {
	root.InitDefaultCompletionCmd()
	_ = root.RegisterFlagCompletionFunc("output",
		cobra.FixedCompletions([]string{"table", "json"}, cobra.ShellCompDirectiveNoFileComp))
	for _, verb := range []string{"drain", "rm", "revoke"} {
		cmd, _, _ := root.Find([]string{"node", verb})
		cmd.ValidArgsFunction = a.completeHost
	}
}

// completeHost provides shell completion of host names for a command's first argument. It offers no completions if the
// node is unreachable.
func (a *app) completeHost(cmd *cobra.Command, args []string, _ string) (names []string, _ cobra.ShellCompDirective) {
	if len(args) == 0 && a.prepare() == nil {
		list, _ := a.client.Hosts(cmd.Context(), a.queryTimeout())
		for _, m := range list.Hosts {
			names = append(names, printable(m.Label()))
		}
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}

// newMan returns the hidden command that generates the man pages for "make package".
func newMan(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:    "man DIR",
		Short:  "Write a man page for each command",
		Hidden: true,
		Args:   cobra.ExactArgs(1),
	}

	cmd.RunE = a.command(func(_ context.Context, args []string) error {
		cmd.Root().DisableAutoGenTag = true
		cmd.Root().Long += "\n\n" + connectingHelp // help topics have no man page of their own
		toMarkdown(cmd.Root())
		return doc.GenManTree(cmd.Root(), &doc.GenManHeader{Source: "Pullonce " + version.String(), Manual: "Pullonce"},
			args[0])
	})
	return cmd
}

// toMarkdown converts indented help text to Markdown code blocks, so that the man pages preserve its line breaks. It
// modifies cmd and all its subcommands.
func toMarkdown(cmd *cobra.Command) {
	cmd.Long = strings.ReplaceAll(cmd.Long, "\n  ", "\n    ")
	for _, sub := range cmd.Commands() {
		toMarkdown(sub)
	}
}
