package main

import (
	"cmp"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/pullonce/pullonce/test/golden"
)

// documentedCommands returns the first shell code block in a section of docs/commands.md, or "" if there is none.
func documentedCommands(section string) string {
	text, _ := os.ReadFile("../../docs/commands.md")
	_, rest, _ := strings.Cut(string(text), "\n## "+section+"\n")
	rest, _, _ = strings.Cut(rest, "\n## ")
	_, rest, _ = strings.Cut(rest, "```sh\n")
	commands, _, _ := strings.Cut(rest, "```")
	return commands
}

// Every command needs a valid example, a man page, and a section in docs/commands.md that a test script runs.
func TestCommandsHaveExamplesAndDocs(t *testing.T) {
	man := t.TempDir()
	script, err := os.ReadFile("testdata/farm/commands.txtar")
	if code := run(t.Context(), []string{"man", man}, io.Discard, t.Output()); code != exitOK || err != nil {
		t.Fatalf("p2pctl man exited with code %d, and reading commands.txtar returned error %v; want both to succeed",
			code, err)
	}

	for queue := []*cobra.Command{newRoot(io.Discard, io.Discard)}; len(queue) > 0; queue = queue[1:] {
		cmd := queue[0]
		path := queue[0].CommandPath()
		if queue = append(queue, cmd.Commands()...); cmd.Hidden || cmd.IsAdditionalHelpTopicCommand() {
			continue
		}

		for example := range strings.SplitSeq(cmd.Example, "\n") {
			checkExample(t, path, example)
		}

		page, err := os.ReadFile(filepath.Join(man, strings.ReplaceAll(path, " ", "-")+".1"))
		if !strings.Contains(string(page), ".SH EXAMPLE") {
			t.Errorf("man page for %s has no EXAMPLE section (read error: %v)", path, err)
		}

		section := strings.TrimPrefix(path, "p2pctl ")
		if cmd.HasSubCommands() || cmd.Parent().Name() == "completion" {
			continue
		}
		if !strings.Contains(documentedCommands(section), path) {
			t.Errorf("section %q of docs/commands.md is missing or does not run its command", section)
		}

		needsHost := slices.Contains([]string{"setup", "doctor", "join"}, section) // test/e2e and test/deb run these
		if !needsHost && !strings.Contains(string(script), "\ndocumented "+section+"\n") {
			t.Errorf("commands.txtar does not run section %q of docs/commands.md", section)
		}
	}
}

// checkExample checks that example is a valid invocation of the command at path or of one of its subcommands.
func checkExample(t *testing.T, path, example string) {
	t.Helper()
	if !strings.HasPrefix(example, "  "+path) {
		t.Errorf("example for %s = %q; want an indented invocation of that command", path, example)
		return
	}

	cmd, args, err := newRoot(io.Discard,
		io.Discard).Find(strings.Fields(regexp.MustCompile("[<>|#].*").ReplaceAllString(example, ""))[1:])
	err = cmp.Or(err, cmd.ParseFlags(args), cmd.ValidateArgs(cmd.Flags().Args()), cmd.ValidateRequiredFlags())
	if err != nil {
		t.Errorf("example %q is not a valid command line: %v", example, err)
	}
}

// The golden file must list every stable command and flag, because make lint compares it with the last release to
// detect incompatible changes (P8).
func TestStableCommandsListIsUpToDate(t *testing.T) {
	const path = "testdata/stable.golden"
	experimental := []string{"proxy", "fast-start", "original-layers"}

	var list strings.Builder
	for queue := []*cobra.Command{newRoot(io.Discard, io.Discard)}; len(queue) > 0; queue = queue[1:] {
		cmd := queue[0]
		if cmd.Hidden || cmd.IsAdditionalHelpTopicCommand() {
			continue
		}

		queue = append(queue, cmd.Commands()...)
		list.WriteString(cmd.CommandPath() + "\n")
		for _, alias := range cmd.Aliases {
			list.WriteString(cmd.Parent().CommandPath() + " " + alias + "\n")
		}

		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if f.Hidden || slices.Contains(experimental, f.Name) {
				return
			}
			list.WriteString(cmd.CommandPath() + " --" + f.Name + " " + f.Value.Type() + "\n")
			if f.Shorthand != "" {
				list.WriteString(cmd.CommandPath() + " -" + f.Shorthand + "\n")
			}
		})
	}

	golden.CheckGenerated(t, path, list.String())
}
