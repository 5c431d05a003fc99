package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

func newBlock(a *app) *cobra.Command {
	var q imageapi.Request
	var to string
	var noRollback bool
	cmd := &cobra.Command{
		Use:     "block IMAGE@DIGEST|DIGEST",
		Short:   "Block an image on all hosts",
		Args:    cobra.ExactArgs(1),
		Example: "  p2pctl image block team/web:stable@9c1e55 --reason backdoor --no-rollback",
		Long: `p2pctl image block makes every node reject requests for a digest, regardless of the image
name. A tag alone is not enough, because it may already point to a repaired image.
Blocking a multi-platform index also blocks its platform images in that repository. The farm
also stops preloading a blocked image. The exit code is 3 if some members could not be
reached.

If the image is pinned, you must specify --to or --no-rollback. Without one of these flags,
the command shows the tag's history and blocks nothing.

When a node rejects a request, the container engine falls back to the upstream, unless a setting or
a firewall prevents it. Running containers are not stopped. To find the hosts that run them, use
p2pctl image inspect.`,
		RunE: a.command(func(ctx context.Context, args []string) error {
			q.Images = args
			q.KeepPins = !noRollback
			return a.block(ctx, q, to)
		}),
	}

	cmd.Flags().StringVar(&q.Reason, "reason", "", "why the image is blocked; shown to every client that requests it")
	cmd.Flags().StringVar(&to, "to", "", "roll pinned tags back to this `digest` before blocking the image")
	cmd.Flags().BoolVar(&noRollback, "no-rollback", false, "unpin the image's tags instead of rolling them back")
	cmd.MarkFlagsMutuallyExclusive("to", "no-rollback")
	_ = cmd.MarkFlagRequired("reason")
	return cmd
}

var errSameDigest = errors.New("--to specifies the image that would be blocked; choose a different digest")

// block blocks an image. If any tags are pinned to the image, block first rolls them back to the digest given with
// --to. It never chooses a rollback target itself, because earlier versions may have the same problem.
func (a *app) block(ctx context.Context, q imageapi.Request, to string) error {
	r, err := a.imageCommand(ctx, imageapi.SetBlock, q)
	if err != nil {
		return err
	}

	var late error
	if len(r.Blocks) > 0 && to != "" {
		a.inform("no tag was pinned to the image, so --to has no effect; to pin a tag, use p2pctl warm IMAGE --pin")
	}
	if len(r.Blocks) == 0 {
		if to == "" {
			return a.rejectBlock(ctx, r.Pins)
		}

		if late = a.rollBackAll(ctx, r.Pins, to); late != nil && !errors.Is(late, errDegraded) {
			if errors.Is(late, errSameDigest) {
				return fmt.Errorf("the image was not blocked: %w", late)
			}
			return fmt.Errorf(
				"the image was not blocked: %w; to block it immediately, run p2pctl image block %s --no-rollback",
				late, r.Pins[0].Name.ByDigest())
		}

		if r, err = a.imageCommand(ctx, imageapi.SetBlock, q); err != nil {
			return err
		}
	}

	if len(r.Blocks) == 0 {
		return errors.New("the image was not blocked because a tag is still pinned to it")
	}
	return cmp.Or(a.print(r, blockedText(r.Result)+a.hostWarnings(r.Failed)), late, degradedIf(len(r.Failed) > 0))
}

// rejectBlock prints each pinned tag's history and returns a usage error that asks for --to or --no-rollback.
func (a *app) rejectBlock(ctx context.Context, pins []imageapi.Pin) error {
	for _, pin := range pins {
		r, err := a.imageCommand(ctx, imageapi.History, imageapi.Request{Images: []string{pin.Name.String()}})
		if err == nil {
			_, _ = io.WriteString(a.stderr, a.historyText(r.Result))
		}
	}
	return usageError("the image was not blocked because %s is pinned to it: "+
		"add --to DIGEST to switch to a good version, or --no-rollback to remove the pin", pins[0].Name.ByTag())
}

// rollBackAll moves pins to the given digest. It returns errDegraded if the change has not reached every host.
func (a *app) rollBackAll(ctx context.Context, pins []imageapi.Pin, to string) (late error) {
	for _, pin := range pins { // validate all targets before moving any pin
		target := imageapi.Request{Images: []string{withDigest(pin.Name.ByTag().String(), to)}}
		r, err := a.imageCommand(ctx, imageapi.Previous, target)
		if err != nil {
			return err
		}
		if r.Images[0].Name.Digest == pin.Name.Digest {
			return errSameDigest
		}
	}

	steps := *a
	steps.stdout = a.stderr
	steps.output = "table"

	o := warmOptions{pin: true}
	defaults := pflag.NewFlagSet("rollback", pflag.ContinueOnError)
	o.addFlags(defaults)

	for _, pin := range pins {
		err := steps.rollBack(ctx, withDigest(pin.Name.ByTag().String(), to), o, defaults.Changed)
		if err != nil && !errors.Is(err, errDegraded) {
			return err
		}
		late = cmp.Or(late, err)
	}
	return late
}

func blockedText(r imageapi.Result) string {
	b := r.Blocks[0]
	var out strings.Builder
	fmt.Fprintf(&out, "blocked %s\n", b.Digest)
	for _, d := range b.Manifests {
		fmt.Fprintf(&out, "blocked %s (listed in the index) in %s\n", d, strings.Join(b.Repositories, ", "))
	}
	if b.Incomplete {
		out.WriteString("The block may be incomplete. " +
			"If this is a multi-platform image, also block each platform's digest.\n")
	}

	for _, pin := range r.Unpinned {
		fmt.Fprintf(&out, "%s is no longer pinned, so the tag can move. Engines that already have the blocked "+
			"image can still run it, and other engines can pull it from the upstream.\n", pin.ByTag())
	}
	if len(r.Failed) > 0 {
		fmt.Fprintf(&out, "The block is not yet in effect on %s; see the warnings.\n", plural(len(r.Failed), "member"))
	}

	out.WriteString(
		"\nIf the image came from an upstream registry, " +
			"container engines will now pull it directly from there, unless a setting or firewall stops them.\n")
	out.WriteString("Running containers are not stopped. To list the hosts that are running this image, run:\n")
	fmt.Fprintf(&out, "    p2pctl image inspect %s\n", b.Digest)
	return out.String()
}

func newUnblock(a *app) *cobra.Command {
	return &cobra.Command{
		Use:     "unblock IMAGE|DIGEST",
		Short:   "Unblock an image",
		Args:    cobra.ExactArgs(1),
		Example: "  p2pctl image unblock team/web:stable",
		Long: `p2pctl image unblock removes a block. If you specify a tag, it unblocks the digest that the
tag pointed to when you blocked it. To unblock a single platform of a multi-platform image,
specify that platform's digest. Unblocking does not pin or warm the image again. To list
blocks, use p2pctl image ls.`,
		RunE: a.runForImage(imageapi.Unblock, func(r imageapi.Result) string {
			return fmt.Sprintf("unblocked %s\n", r.Blocks[0].Digest)
		}),
	}
}

// blocksText formats blocks as a table preceded by a blank line. It returns "" if there are none.
func (a *app) blocksText(blocks []imageapi.Block) string {
	if len(blocks) == 0 {
		return ""
	}

	t := newTable("BLOCKED", "AS", "SINCE", "REASON")
	for _, b := range blocks {
		name := ""
		if b.Name != (oci.Image{}) {
			name = b.Name.String()
		}
		t.add(a.digestText(b.Digest), name, formatTime(b.Since), b.Reason)
	}
	return "\n" + t.String()
}

// inspectedBlockText formats the block details for p2pctl image inspect, or returns "" if the image is not blocked. The
// host list is never truncated, because the operator must act on every host that runs the image.
func (a *app) inspectedBlockText(r imageapi.Result) string {
	if len(r.Blocks) == 0 {
		return ""
	}

	var out strings.Builder
	for _, b := range r.Blocks {
		fmt.Fprintf(&out, "block  %s since %s: %s\n", b.Digest, formatTime(b.Since), printable(b.Reason))
	}

	var hosts []string
	for _, id := range r.RunsOn {
		hosts = append(hosts, printable(a.withHostNames(id)))
	}
	slices.Sort(hosts)

	if len(hosts) == 0 {
		return out.String() + "runs   on none of the checked hosts (only hosts with p2pengine are checked)\n"
	}
	return out.String() + "runs   on " + strings.Join(hosts, ", ") + "\n"
}
