package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// afterReplacing is the part of the help that all commands that replace the catalog share.
const afterReplacing = `The node first asks all nodes that it knows for revocations that it has missed. If a
trusted node does not answer, nothing is changed. Start it, or name it with --lost.

The other members then use the new catalog. A node that was down and still has the
old catalog keeps it: run p2pctl leave there, and let the node join the farm again.`

// addLostFlag adds the flag --lost to a command that replaces the catalog.
func addLostFlag(cmd *cobra.Command, lost *[]string) {
	cmd.Flags().StringSliceVar(lost, "lost", nil, "`id` of a trusted node that never comes back")
}

func newRecover(a *app) *cobra.Command {
	how := adminapi.Recovery{}
	var lost []string
	cmd := &cobra.Command{
		Use:   "recover",
		Short: "Rebuild a lost catalog from the hosted manifests on all members",
		Long: `p2pctl catalog recover creates a new catalog on the node that p2pctl asks. All
members report the hosted manifests that they store, with their repositories and
tags. Pins are lost, and so is what only members have that do not answer. So first
start all nodes that still exist, and check with p2pctl node ls that they are up.

A tag counts when a trusted node reports it. If no trusted node knows it, three other
members must report it: one attacker could have broken into two. The command lists what
it leaves out. If you trust the member that reports it, run it again with --accept.

Users and rights are kept if the node, or another one that it reaches, still has a
replica of the catalog. Otherwise nothing is changed, because anybody could push to
the new catalog. With --without-users it is created all the same.

` + afterReplacing,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error { return a.recover(ctx, how, lost) }),
	}
	cmd.Flags().BoolVar(&how.Force, "force", false, "replace a catalog that works")
	cmd.Flags().BoolVar(&how.WithoutUsers, "without-users", false, "create a catalog without users and rights if no node knows them")
	cmd.Flags().StringSliceVar(&how.Accept, "accept", nil, "`id` of a member whose reports count like those of trusted nodes")
	addLostFlag(cmd, &lost)
	return cmd
}

// recover rebuilds the catalog from the hosted manifests on all nodes, and prints a report. Pins are lost. It returns
// errDegraded, after printing, when members did not answer or content was left out. It fails when the node does not answer, or
// refuses because how does not allow it.
func (a *app) recover(ctx context.Context, how adminapi.Recovery, lost []string) error {
	a.inform("rebuilding the catalog on the node at %s from the hosted manifests: pins are lost", a.client.Address())
	stop := a.progress("recovering", nil)
	r, err := a.client.RecoverCatalog(ctx, how, lost...)
	stop()
	if refused, ok := errors.AsType[*adminapi.Error](err); ok && refused.Status == http.StatusPreconditionFailed {
		return fmt.Errorf("%w: run the command on a node that was a voter; with --without-users the farm has none, and anybody can push", err)
	}
	if err != nil {
		return suggestForce(err, "it is replaced anyway, but pins are lost")
	}
	if err := a.print(r, recoveryText(r, useColour(a.stdout))); err != nil {
		return err
	}
	if len(r.Incomplete)+len(r.Unconfirmed)+len(r.Silent) > 0 {
		return errDegraded
	}
	return nil
}

// recoveryText returns the result of rebuilding the catalog as text for people: a summary, a warning for each member
// that did not answer, and one for each name that could not be recovered. colour highlights the warnings.
func recoveryText(r adminapi.RecoveryReport, colour bool) string {
	var out strings.Builder
	fmt.Fprintf(&out, "recovered %s and %s from %d of %s\n", plural(r.Manifests, "manifest"), plural(r.Tags, "tag"),
		r.Asked-len(r.Silent), plural(r.Asked, "member"))
	if len(r.Incomplete)+len(r.Unconfirmed)+len(r.Silent) > 0 {
		out.WriteByte('\n')
	}
	for _, id := range r.Silent {
		out.WriteString(warningText(id+" did not answer: content that only this member has is missing", colour))
	}
	for _, name := range r.Incomplete {
		out.WriteString(warningText(name+" is missing, because manifests that it lists were not found", colour))
	}
	for _, u := range r.Unconfirmed {
		out.WriteString(warningText(u.Name+" was left out, because only "+u.Node+" has it", colour))
	}
	if len(r.Unconfirmed) > 0 {
		out.WriteString("what to do: if you trust such a member, run the command again with --force --accept ID\n")
	}
	if len(r.Silent) > 0 {
		out.WriteString("what to do: start the members that did not answer, and run the command again with --force\n")
	}
	return out.String()
}

func newBootstrap(a *app) *cobra.Command {
	force := false
	var lost []string
	cmd := &cobra.Command{
		Use:   "bootstrap",
		Short: "Continue with the catalog of one node after most voters are lost",
		Long: `p2pctl catalog bootstrap --force creates a new catalog from the replica of the node
that p2pctl asks. Use it only when most voters will never come back. Changes that
this node has not received are lost, so choose the voter that is least behind, and
run the command on one node only.

` + afterReplacing,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error { return a.bootstrap(ctx, force, lost) }),
	}
	cmd.Flags().BoolVar(&force, "force", false, "confirm that the missing voters never come back")
	addLostFlag(cmd, &lost)
	return cmd
}

// bootstrap replaces the farm's catalog by the replica on one node, and prints the new state. Without force it changes
// nothing, and returns a usage error that explains which changes would be lost. It also fails when the node does not
// answer or refuses.
func (a *app) bootstrap(ctx context.Context, force bool, lost []string) error {
	if !force {
		s, err := a.client.CatalogStatus(ctx, a.timeout)
		if err != nil {
			return err
		}
		if s.Applied == 0 {
			return usageError("node %s has no replica of the catalog: use a voter, or p2pctl catalog restore or recover", s.Self)
		}
		return usageError("this would create a new catalog from the replica of node %s, which has the first %d changes; later "+
			"changes are lost. --force confirms that the other voters never come back", s.Self, s.Applied)
	}
	a.inform("replacing the catalog on the node at %s by its own replica", a.client.Address())
	stop := a.progress("replacing", nil)
	s, err := a.client.BootstrapCatalog(ctx, lost...)
	stop()
	if err != nil {
		return err
	}
	return a.printCatalog(s)
}

// suggestForce adds to err what --force would do, if the node refused because the state of the farm speaks against it.
func suggestForce(err error, effect string) error {
	if refused, ok := errors.AsType[*adminapi.Error](err); ok && refused.Status == http.StatusConflict {
		return fmt.Errorf("%w; with --force %s", err, effect)
	}
	return err
}
