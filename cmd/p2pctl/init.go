package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

func newInit(a *app) *cobra.Command {
	dir, trusted := "", 0
	cmd := &cobra.Command{
		Use:   "init",
		Short: "Found a farm, with this node as its first member",
		Long: `p2pctl init makes the node the first member of a new farm, and prints the command with
which other hosts join. Their join token is valid for one hour and ten nodes; p2pctl
token create makes further ones.

Run it once, on one host. A node whose configuration has join never founds a farm by
itself, so all hosts can have the same configuration file. Hosted content stays. The
node refuses when a host in join already belongs to a farm.

The first five nodes of the farm become trusted, this one included: they have the right
to vote and can change the farm. --trusted sets another number. p2pctl node trust
changes it for a single node.

With --offline, the command prepares the data directory of a node that does not run
yet, for Docker Compose and Helm. It needs the program p2pd.`,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error {
			if dir != "" {
				return a.initOffline(ctx, dir, trusted)
			}
			return a.initFarm(ctx, trusted)
		}),
	}
	cmd.Flags().IntVar(&trusted, "trusted", 0, "how many nodes become trusted, this one included (default 5)")
	cmd.Flags().StringVar(&dir, "offline", "", "data directory of a node that does not run yet")
	return cmd
}

// initFarm founds a farm on the running node, and prints how other hosts join it. The first nodes become trusted;
// trusted is their number, or 0 for the default. It fails when the node does not answer or refuses.
func (a *app) initFarm(ctx context.Context, trusted int) error {
	stop := a.progress("founding a farm", nil)
	invitation, err := a.client.InitFarm(ctx, trusted)
	stop()
	if err != nil {
		return err
	}
	return a.print(invitation, invitationText("This node is now the first member of its farm.", invitation))
}

// initOffline creates a new farm in the data directory dir, which no running node may use, and prints how other hosts
// join it. trusted is the number of the farm's first nodes that become trusted, or 0 for the default. It runs the program
// p2pd, because only that can write a data directory. It fails when p2pd is not found or fails.
func (a *app) initOffline(ctx context.Context, dir string, trusted int) error {
	p2pd, err := findP2pd()
	if err != nil {
		return err
	}
	var stdout bytes.Buffer
	cmd := exec.CommandContext(ctx, p2pd, "init", "--data-dir", dir, strconv.Itoa(trusted))
	cmd.Stdout, cmd.Stderr = &stdout, a.stderr
	stop := a.progress("founding a farm", nil)
	err = cmd.Run()
	stop()
	if err != nil {
		return fmt.Errorf("%s init: %w", p2pd, err)
	}
	var invitation adminapi.Invitation
	if err := json.Unmarshal(stdout.Bytes(), &invitation); err != nil {
		return fmt.Errorf("result of %s init: %w", p2pd, err)
	}
	return a.print(invitation, invitationText(dir+" now holds the first member of a farm. Start p2pd with this data directory.", invitation))
}

// findP2pd returns the path of the program p2pd. It looks in the directory of this program, and then in PATH. It fails
// when p2pd is in neither.
func findP2pd() (string, error) {
	if self, err := os.Executable(); err == nil {
		path := filepath.Join(filepath.Dir(self), "p2pd")
		if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
			return path, nil
		}
	}
	path, err := exec.LookPath("p2pd")
	if err != nil {
		return "", errors.New("the program p2pd is missing: it must be beside p2pctl or in PATH")
	}
	return path, nil
}

// invitationText returns the text that tells the operator how to add nodes to a farm: the line first, then the command to run
// on a new host, and, if the farm needs a join token, where else to put the token and how long it is valid. With a token, it
// also asks to move the file i.RootKey, if any, to a safe place.
func invitationText(first string, i adminapi.Invitation) string {
	host := i.Join
	if host == "" {
		host = "HOST:5946"
	}
	var out strings.Builder
	out.WriteString(printable(first) + "\n\nTo add a node to the farm, run on its host:\n\n")
	if i.Token == "" {
		fmt.Fprintf(&out, "    p2pd --join %s\n", printable(host))
		return out.String()
	}
	fmt.Fprintf(&out, "    p2pd --join %s --token %s\n\n", printable(host), printable(i.Token))
	out.WriteString("If the configuration of that host has join, write the token to the file that trust.token_file\n" +
		"names instead. p2pd reads it within seconds.\n\n")
	fmt.Fprintf(&out, "The token is valid for %s until %s. p2pctl token create makes further ones.\n", plural(i.Uses, "node"), formatTime(i.Expires))
	if i.RootKey != "" {
		fmt.Fprintf(&out, "\nThe farm's root key is in %s.\nMove it to a safe place that is no host of the farm. If a host is stolen, p2pctl trust\n"+
			"rotate-ca needs the key to shut the thief out. Whoever else has the key controls the farm.\n", printable(i.RootKey))
	}
	return out.String()
}
