package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/test/messages"
)

// Every p2pctl command in a message must exist and have the given flags. If the message tells the operator to run it,
// it must also have its arguments.
func TestMessagesSuggestValidCommands(t *testing.T) {
	t.Parallel()
	root := newRoot(io.Discard, io.Discard)
	root.InitDefaultHelpCmd()
	check := func(text string) (int, error) { return checkCommands(root, text) }

	for _, wrong := range []string{
		"see p2pctl stats", "p2pctl node members shows them", "use `p2pctl warm IMAGE --pinned`",
		"run p2pctl unpin first", "run sudo p2pctl setup", "run p2pctl setup --fast-start",
		"run p2pctl setup rkt --undo",
	} {
		if _, err := check(wrong); err == nil {
			t.Errorf("checkCommands(%q) succeeded; want an error", wrong)
		}
	}
	messages.Check(t, 200, check)
}

// commandMention matches "p2pctl" and the words up to the next punctuation mark. The first group is set for an
// instruction.
var commandMention = regexp.MustCompile(
	"(\\b[Rr]un:? (?:sudo )?`?)?\\bp2pctl((?: +(?:[\\w@=/\\[\\]-]|[.:,]\\w)+)+)")

// prose lists the English words that may follow a command group or end a command. Add a word if the test mistakes it
// for a subcommand or an argument.
const prose = `after again and as because connects first for if in inspects instead is itself manages needs on or runs
	shows that to trusts under undoes uses with`

func isProse(word string) bool { return slices.Contains(strings.Fields(prose), word) }

func checkCommands(root *cobra.Command, text string) (count int, err error) {
	if !strings.Contains(text, "p2pctl ") {
		return 0, nil
	}

	for _, match := range commandMention.FindAllStringSubmatch(text, -1) {
		count++
		isInstruction := match[1] != "" && !strings.HasPrefix(text, "#") // comments in files only mention commands
		if problem := checkCommand(root, strings.Fields(match[2]), isInstruction); problem != nil {
			err = errors.Join(err, fmt.Errorf("%q: %w", match[0], problem))
		}
	}
	return count, err
}

func checkCommand(root *cobra.Command, words []string, isInstruction bool) error {
	cmd := root
	for len(words) > 0 && cmd.HasSubCommands() && !strings.HasPrefix(words[0], "-") {
		next, _, _ := cmd.Find(words[:1])
		if next == cmd && (isProse(words[0]) || words[0] == messages.Computed) {
			return nil
		}
		if next == cmd {
			return fmt.Errorf("%s has no command %q", cmd.CommandPath(), words[0])
		}
		cmd = next
		words = words[1:]
	}

	cmd.InitDefaultHelpFlag()
	var args, flags []string
	for i := 0; i < len(words) && !isProse(words[i]); i++ {
		name, _, hasValue := strings.Cut(strings.TrimLeft(words[i], "-"), "=")
		if name == "" || !strings.HasPrefix(words[i], "-") {
			args = append(args, words[i])
			continue
		}

		flag := cmd.Flag(name)
		if len(name) == 1 {
			flag = cmp.Or(cmd.Flags().ShorthandLookup(name), root.PersistentFlags().ShorthandLookup(name))
		}
		if flag == nil {
			return fmt.Errorf("%s has no flag %s", cmd.CommandPath(), words[i])
		}
		flags = append(flags, flag.Name)
		if flag.NoOptDefVal == "" && !hasValue {
			i++ // skip the flag's value
		}
	}

	if !isInstruction || slices.Contains(flags, "help") {
		return nil
	}
	needsEngine := !slices.Contains(flags, "registry") && !slices.Contains(flags, "hosted")
	if cmd.Name() == "setup" && len(args) == 0 && needsEngine {
		return errors.New("setup needs an engine, --hosted or --registry")
	}
	for i, arg := range args {
		if len(cmd.ValidArgs) > 0 && arg == strings.ToUpper(arg) { // a placeholder
			args[i] = cmd.ValidArgs[0]
		}
	}
	return cmd.ValidateArgs(args)
}
