package main

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/support/helptext"
	"github.com/pullonce/pullonce/internal/support/version"
)

const connectingHelp = `Select the node with --socket, --address or the environment variable ` + addressEnv + `.
By default, p2pctl uses the first of these addresses where a node is listening:
/run/p2pd/p2pd.sock, /var/lib/p2pd/p2pd.sock, ./.p2pd/p2pd.sock,
` + defaultHTTP + `.

Over HTTP, p2pctl runs only read-only commands, because any local user could impersonate a
node by listening on an unused port. Over a Unix socket, p2pctl trusts the node only if the
node runs as root, as you, or as the owner of /run/p2pd or /var/lib/p2pd.

To connect from outside the farm, you need the "deploy" permission. Set --address to a
comma-separated list of servers in the form https://host:port, and set the environment
variables ` + caFileEnv + `, ` + userEnv + `, and ` + passwordEnv + ` or
` + passwordFileEnv + `. See ` + docsDir + `/ci.md.`

func newRoot(stdout, stderr io.Writer) *cobra.Command {
	a := &app{stdout: stdout, stderr: stderr}
	root := newGroup("p2pctl", "Inspect and manage a farm",
		`p2pctl inspects and manages a farm. It connects to one node, which queries the others.
To connect to a node on another host, see "p2pctl help connecting".

Exit codes: 0 success, 1 failure, 2 usage error, 3 success but the farm has a
problem that needs attention, 4 no node is reachable.`,
		newMan(a), newKube(a))
	addCommands(a, root)

	root.Version = versionLine(*adminapi.VersionOf(version.String()))
	root.SetVersionTemplate("p2pctl {{.Version}}")
	root.SilenceUsage = true
	root.SilenceErrors = true

	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		if cmd.Name() == "help" { // help must work even if the address is invalid
			return nil
		}
		return a.prepare()
	}

	flags := root.PersistentFlags()
	flags.StringVar(&a.socket, "socket", "", "path of the node's unix socket")
	flags.StringVar(&a.address, "address", "",
		"address of the node: unix:///path, http://host:port or https://host:port")
	flags.StringVarP(&a.output, "output", "o", "table", "output format: table or json")
	flags.DurationVar(&a.timeout, "timeout", 0, "time limit for the whole command, such as 30s (default: none)")
	root.MarkFlagsMutuallyExclusive("socket", "address")

	root.Example = "  p2pctl setup docker\n  p2pctl doctor\n  p2pctl status"
	root.SetOut(stdout)
	addCompletion(a, root)
	addExamples(root)
	explainArgumentErrors(root)
	helptext.HideBooleanValues(root)
	root.SetFlagErrorFunc(explainFlagError)
	return root
}

// addCommands adds the visible commands and help topics to root. The help lists the sections in this order.
func addCommands(a *app, root *cobra.Command) {
	section := func(title string, commands ...*cobra.Command) {
		root.AddGroup(&cobra.Group{ID: title, Title: title + ":"})
		for _, cmd := range commands {
			cmd.GroupID = title
			root.AddCommand(cmd)
		}
	}

	section("Monitor the farm", newStatus(a), newPulls(a), newAudit(a), newDoctor(a))
	section("Set up hosts", newSetup(a), newInit(a), newJoin(a), newConfig(a))
	section("Deploy and manage images", newWarm(a), newUnkeep(a), newPin(a), newUnpin(a), newRollback(a), newImage(a))
	section("Administer the farm", newNode(a), newCatalog(a), newToken(a), newUser(a), newCA(a))

	const other = "Other commands"
	section(other, newVersion(a))
	root.SetHelpCommandGroupID(other)
	root.SetCompletionCommandGroupID(other)

	root.AddCommand(&cobra.Command{Use: "connecting", Short: "How p2pctl connects to a node", Long: connectingHelp})
}

// newGroup returns a command that groups subcommands. Running it without a subcommand is a usage error.
func newGroup(name, short, long string, commands ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{
		Use:                        name,
		Short:                      short,
		Long:                       long,
		Args:                       rejectUnknownCommand,
		SuggestionsMinimumDistance: 2,
		RunE: func(*cobra.Command, []string) error {
			return fmt.Errorf("%s needs a subcommand", name)
		},
	}
	cmd.AddCommand(commands...)
	return cmd
}

// rejectUnknownCommand is like cobra.NoArgs but adds suggestions, which cobra offers only for the root command.
func rejectUnknownCommand(group *cobra.Command, args []string) error {
	err := cobra.NoArgs(group, args)
	if err == nil {
		return nil
	}

	if len(args[0]) <= group.SuggestionsMinimumDistance { // very short input would match every short command
		return err
	}
	if similar := group.SuggestionsFor(args[0]); len(similar) > 0 {
		return fmt.Errorf("%w; did you mean %s?", err, strings.Join(similar, " or "))
	}
	return err
}
