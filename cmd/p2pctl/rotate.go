package main

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
)

// caBundleFile is the file to which p2pctl token rotate --dir writes both CA certificates.
const caBundleFile = "ca-bundle.pem"

func newTokenRotate(a *app) *cobra.Command {
	dir := ""
	cmd := &cobra.Command{
		Use:   "rotate --dir DIR",
		Short: "Create tokens that replace the farm's tokens without an outage",
		Long: `p2pctl token rotate creates a new server token and a new agent token for this farm. It writes
them to server.token and agent.token in DIR, and writes the old and the new CA certificate to
ca-bundle.pem. With -o json, it also prints all three, and --dir is optional.

The command does not change the farm. Give each host its new token with p2pctl join, in any
order, and then run p2pctl token finish. The old tokens remain valid until then. To abort the
rotation, give the hosts their old tokens again.

The command fails if a rotation is already open, or if a host is unreachable or runs a release
that cannot rotate tokens. If DIR has tokens from an earlier run, they are kept. Otherwise,
each run creates different tokens, and all hosts must use tokens from the same run.

If an attacker may have used the server token, create a new farm with p2pctl init instead.`,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error { return a.rotateTokens(ctx, dir) }),
	}

	cmd.Flags().StringVar(&dir, "dir", "", "write the new tokens and the CA bundle to this directory")
	return cmd
}

// rotateTokens creates successor tokens, saves them in dir unless it is empty, and prints the next steps.
func (a *app) rotateTokens(ctx context.Context, dir string) error {
	if dir == "" && a.output != "json" {
		return usageError("specify a directory for the new tokens with --dir, or use -o json to print them")
	}

	tokens, err := a.client.RotateTokens(ctx)
	if err != nil {
		return err
	}
	if dir != "" {
		if tokens, err = saveSuccessors(dir, tokens); err != nil {
			return err
		}
	}

	serverPath := filepath.Join(dir, serverTokenFile)
	agentPath := filepath.Join(dir, agentTokenFile)
	return a.print(tokens, fmt.Sprintf(`server token: %s
agent token:  %s
CA bundle:    %s

Nothing has changed yet. To rotate the tokens:
1. Give the CA bundle to all clients that trust the farm's CA, such as CI runners.
2. Copy one of the tokens to each host, and use the servers' addresses as the seeds.
   On each server, one at a time, run:
     sudo p2pctl join SEED... --server --token-file %s
   On all other hosts, run:
     sudo p2pctl join SEED... --token-file %s
3. When p2pctl status reports that all hosts have switched, run on a server:
     sudo p2pctl token finish
`, serverPath, agentPath, filepath.Join(dir, caBundleFile), shellWord(serverPath), shellWord(agentPath)))
}

// saveSuccessors writes fresh to dir. If dir already has successors of the same tokens, it keeps and returns those
// instead, because they may have been distributed.
func saveSuccessors(dir string, fresh adminapi.SuccessorTokens) (adminapi.SuccessorTokens, error) {
	server, err := token.Parse(fresh.ServerToken)
	if err != nil {
		return fresh, err
	}

	server, agent, err := loadOrCreateTokens(dir, server)
	if err != nil {
		return fresh, err
	}
	if server.Previous() != fresh.PreviousCA {
		return fresh, fmt.Errorf("%s contains tokens that do not replace the farm's current tokens: "+
			"use an empty directory", dir)
	}

	kept := fresh
	kept.ServerToken = server.Text()
	kept.AgentToken = agent.Text()
	kept.CA = server.Farm()
	if kept.CABundle, err = trust.CABundle(server.Secret()); err != nil {
		return kept, err
	}
	return kept, atomicfile.WriteDurable(filepath.Join(dir, caBundleFile), []byte(kept.CABundle), 0o644)
}

func newTokenFinish(a *app) *cobra.Command {
	force := false
	cmd := &cobra.Command{
		Use:   "finish",
		Short: "Finish a token rotation, so that the old tokens stop working",
		Long: `p2pctl token finish permanently retires the tokens that p2pctl token rotate replaced, along
with their CA and gossip key. Run it on a server that has the new server token.

The command first connects to every host, and fails without making changes if a host is
unreachable or has not switched to its new token. With --force, it finishes anyway. A host
that has its new token then rejoins by itself. Other hosts are locked out until they get one.`,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error { return a.finishRotation(ctx, force) }),
	}

	cmd.Flags().BoolVar(&force, "force", false, "finish even if some hosts are unreachable or have not switched")
	return cmd
}

func (a *app) finishRotation(ctx context.Context, force bool) error {
	stop := a.progress("finishing the rotation", nil)
	r, err := a.client.FinishRotation(ctx, force)
	stop()
	if err != nil {
		return err
	}

	if err := a.print(r, "finished the rotation: the old tokens are no longer valid\n"); err != nil {
		return err
	}

	if len(r.Unswitched) > 0 {
		a.inform("these hosts are locked out until they run with a new token: %s", strings.Join(r.Unswitched, ", "))
	}
	a.reportMissed(r.UnnotifiedMembers)
	a.inform("on clients that use the CA bundle, replace it with the output of p2pctl ca")
	return nil
}
