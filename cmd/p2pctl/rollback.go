package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/imageapi"
)

func newRollback(a *app) *cobra.Command {
	o := warmOptions{pin: true, isRollback: true}
	var to string
	cmd := &cobra.Command{
		Use:   "rollback IMAGE",
		Short: "Roll a tag back to its previous digest and pin it",
		Long: `p2pctl rollback returns a tag to its previous image, as listed by p2pctl image history. Like
p2pctl warm --pin, it preloads the image and then pins the tag to that image's digest. A
second rollback undoes the first. If the last deployment used --engine, the rollback also
updates the container engines on the same hosts. Running containers are not affected, so you
must redeploy them. While the tag stays pinned, p2pctl warm --pin returns to the version that
you left only if you specify its digest.

The exit codes are the same as for p2pctl warm.`,
		Example: "  p2pctl rollback team/web:stable\n  p2pctl rollback team/web:stable --to 4f2a9c",
		Args:    cobra.ExactArgs(1),
	}
	cmd.RunE = a.command(func(ctx context.Context, args []string) error {
		if to != "" {
			args[0] = withDigest(args[0], to)
		}
		return a.rollBack(ctx, args[0], o, cmd.Flags().Changed)
	})

	o.addFlags(cmd.Flags())
	cmd.Flags().StringVar(&to, "to", "", "digest to roll back to (at least the first six hex digits)")
	return cmd
}

// rollBack preloads an earlier version of image and pins the tag to that version. If image includes a digest, rollBack
// uses that digest instead of the tag's previous one.
//
// The --engine and --hosts flags default to the values used for the last deployment. isSet reports whether the user set
// a flag explicitly.
func (a *app) rollBack(ctx context.Context, image string, o warmOptions, isSet func(flag string) bool) error {
	if o.timeout <= 0 {
		return usageError("--timeout must be greater than 0")
	}

	deadline := time.Now().Add(o.timeout)
	limited, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()

	r, err := a.imageCommand(limited, imageapi.Previous, imageapi.Request{Images: []string{image}})
	if !time.Now().Before(deadline) {
		return fmt.Errorf("timed out after %v; %s", o.timeout, tagsUnchanged)
	}
	if err != nil {
		return err
	}

	o.timeout = time.Until(deadline)
	o.rolledBack = r.RolledBack
	current := slices.IndexFunc(r.History, func(p imageapi.Push) bool { return p.Current })
	if current >= 0 && r.History[current].EngineHosts != "" && !isSet("engine") {
		o.engine = true
		if !isSet("hosts") {
			o.hosts = r.History[current].EngineHosts
		}
	}

	return a.warm(ctx, []string{r.Images[0].Name.String()}, o)
}
