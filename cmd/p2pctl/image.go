package main

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

func newImage(a *app) *cobra.Command {
	cmd := newGroup("image", "List, inspect, block and remove the farm's images",
		`p2pctl image manages images that were pushed to the farm (hosted images) or cached from
upstreams. It does not modify the container engines' local image stores.

IMAGE has the same format as in docker pull, such as team/web:stable, ghcr.io/org/app@sha256:4f2a…,
farm.internal/team/api:v2 or localhost:5000/farm.internal/team/api:v2. You can abbreviate a
digest to its first six hex digits.`,
		newImageList(a), newImageInspect(a), newImageHistory(a), newRetag(a), newImageRemove(a), newPrune(a),
		newImageRestore(a), newImageErase(a), newBlock(a), newUnblock(a), newExport(a), newImport(a))

	cmd.PersistentFlags().BoolVar(&a.wide, "wide", false, "show full digests in tables")
	return cmd
}

// runForImage returns a RunE function that sends command c to the node, passing the arguments as image names. The text
// callback formats the result for printing.
func (a *app) runForImage(c imageapi.Command, text func(imageapi.Result) string) func(*cobra.Command, []string) error {
	return a.command(func(ctx context.Context, args []string) error {
		return a.showImageCommand(ctx, c, imageapi.Request{Images: args}, text)
	})
}

func newImageList(a *app) *cobra.Command {
	var hosted, cached, deleted bool
	cmd := &cobra.Command{
		Use:     "ls",
		Short:   "List images and show which are pinned or blocked",
		Example: "  p2pctl image ls --hosted",
		Args:    cobra.NoArgs,
		Long: `p2pctl image ls lists the farm's images. The HOSTS column shows how many hosts have all layers for
at least one platform. The exit code is 3 if a member does not respond. If gossip.forget_after is
less than one hour, members that are gone cause only a notice, provided that another member responds.`,
		RunE: a.command(func(ctx context.Context, _ []string) error {
			var q imageapi.Request
			if deleted {
				return a.showImageCommand(ctx, imageapi.ListDeleted, q, a.deletedText)
			}
			if hosted {
				q.Kind = imageapi.Hosted
			} else if cached {
				q.Kind = imageapi.Cached
			}
			return a.showImageCommand(ctx, imageapi.List, q, a.imagesText)
		}),
	}

	cmd.Flags().BoolVar(&hosted, "hosted", false, "list only images that were pushed to the farm")
	cmd.Flags().BoolVar(&cached, "cached", false, "list only images cached from upstreams")
	cmd.Flags().BoolVar(&deleted, "deleted", false, "list the deleted images that can be restored")
	cmd.MarkFlagsMutuallyExclusive("hosted", "cached", "deleted")
	return cmd
}

func (a *app) digestText(d oci.Digest) string {
	if a.wide {
		return d.String()
	}
	return shortDigest(d)
}

func (a *app) imagesText(r imageapi.Result) string {
	t := newTable("IMAGE", "DIGEST", ">SIZE", ">HOSTS", "KEPT")
	for at, state := range r.States() {
		i := r.Images[at]
		t.add(i.Name.ByTag().String(), a.digestText(i.Name.Digest), formatSize(i.Bytes),
			strconv.Itoa(len(i.Hosts)), state.Text)
	}

	text := t.String()
	if r.Truncated {
		text += fmt.Sprintf("list truncated: each node lists at most %d images\n", imageapi.MaxListed)
	}
	return text + keepsText(r.KeepRules) + a.blocksText(r.Blocks)
}

func newImageInspect(a *app) *cobra.Command {
	return &cobra.Command{
		Use:     "inspect IMAGE|DIGEST",
		Short:   "Show an image's size and pins, and the hosts that cache or run it",
		Args:    cobra.ExactArgs(1),
		Example: "  p2pctl image inspect team/web:stable",
		RunE: a.runForImage(imageapi.Inspect, func(r imageapi.Result) string {
			if len(r.Images) == 0 { // the image is blocked and not cached on any host
				return a.inspectedBlockText(r)
			}

			i := r.Images[0]
			var tags []string
			for _, other := range r.Images {
				if other.Name.Repository == i.Name.Repository {
					tags = append(tags, cmp.Or(other.Name.Tag, "-"))
				} else {
					tags = append(tags, other.Name.ByTag().String())
				}
			}

			hosts := strings.Join(i.Hosts, ", ")
			if len(i.Hosts) > maxNamedHosts {
				hosts = fmt.Sprintf("%d hosts have all layers; use -o json to list them", len(i.Hosts))
			}

			text := fmt.Sprintf(
				"image  %s\nkind   %s\ntags   %s\nsize   %s: %s shared with other images, %s unique\nhosts  %s\n",
				i.Name.ByDigest(), i.Kind, strings.Join(tags, ", "), formatSize(i.Bytes), formatSize(i.SharedBytes),
				formatSize(i.Bytes-i.SharedBytes),
				cmp.Or(printable(a.withHostNames(hosts)), "no host has all layers"))
			if i.Kept {
				text += "warm   indefinitely\n"
			} else if !i.WarmUntil.IsZero() {
				text += "warm   until " + formatTime(i.WarmUntil) + "\n"
			}
			for line := range strings.Lines(pinLines(r.Pins)) {
				text = fmt.Sprint(text, "pin    ", line)
			}

			return text + a.inspectedBlockText(r) + a.enginesText(r)
		}),
	}
}

// enginesText returns a table that shows, for each engine, which digests of the inspected repository it is running and
// which digest its local tag points to. Hosts in the same state share a row, so that outdated hosts stand out in a
// large farm. It returns "" if no engine has reported.
func (a *app) enginesText(r imageapi.Result) string {
	type state struct{ tag, runs string }
	hosts := map[state][]string{}
	for _, e := range r.Engines {
		s := state{runs: cmp.Or(e.Error, runningText(e))}
		for _, pin := range r.Pins {
			if d, hasTag := e.Tags[pin.Name.ByTag()]; hasTag {
				s.tag = shortDigest(d)
			}
		}
		hosts[s] = append(hosts[s], a.withHostNames(e.ID))
	}
	if len(hosts) == 0 {
		return ""
	}

	t := newTable("CONTAINERS RUN", "ENGINE'S TAG", "HOSTS")
	for _, s := range slices.SortedFunc(maps.Keys(hosts), func(x, y state) int {
		return cmp.Compare(fmt.Sprint(x), fmt.Sprint(y))
	}) {
		t.add(s.runs, s.tag, joinNames(hosts[s]))
	}
	return "\n" + t.String()
}

func runningText(e imageapi.Engine) string {
	if e.Name == "" {
		return "unknown"
	}
	var digests []string
	for image := range e.Running {
		digests = append(digests, shortDigest(image.Digest))
	}
	slices.Sort(digests)
	return cmp.Or(strings.Join(digests, " and "), "nothing")
}

func newImageHistory(a *app) *cobra.Command {
	return &cobra.Command{
		Use:     "history IMAGE|DIGEST",
		Short:   "Show the pins (the last 20 of each tag) and the pushes of a tag or a digest",
		Args:    cobra.ExactArgs(1),
		Example: "  p2pctl image history team/web:stable\n  p2pctl image history sha256:4f2a9c",
		RunE:    a.runForImage(imageapi.History, a.historyText),
	}
}

func (a *app) historyText(r imageapi.Result) string {
	t := newTable("DIGEST", "TIME (UTC)", "USER", "HOST", "STATE")
	isOfDigest := len(r.History) > 0 && r.History[0].Name.Repository.Path != ""
	if isOfDigest {
		t = newTable("IMAGE", "TIME (UTC)", "USER", "HOST", "STATE")
	}

	for _, p := range r.History {
		at := ""
		state := ""
		if !p.Time.IsZero() {
			at = p.Time.UTC().Format(time.DateTime)
		}

		if p.Retag {
			p.User = "(retag)"
		} else if p.Pin {
			p.User = strings.TrimSpace(p.User + " (pin)")
		}

		by := ""
		if p.RemovedBy != "" {
			by = " by " + p.RemovedBy
		}

		if p.Blocked {
			state = "blocked"
		} else if p.Current {
			state = "current"
		} else if p.Removed {
			state = "removed" + by
		} else if p.TagDeleted {
			state = "tag deleted" + by
		}

		name := a.digestText(p.Digest)
		if isOfDigest {
			name = p.Name.String() + "@" + name
		}
		t.add(name, at, p.User, a.withHostNames(p.Node), state)
	}

	return t.String() + pinLines(r.Pins)
}

func newRetag(a *app) *cobra.Command {
	return &cobra.Command{
		Use:     "retag IMAGE DIGEST",
		Short:   "Point a hosted tag to another digest, and update its pin if it has one",
		Args:    cobra.ExactArgs(2),
		Example: "  p2pctl image retag farm.internal/team/api:latest 4f2a9c",
		RunE: a.command(func(ctx context.Context, args []string) error {
			return a.showImageCommand(ctx, imageapi.Retag,
				imageapi.Request{Images: []string{withDigest(args[0], args[1])}}, func(r imageapi.Result) string {
					name := r.Images[0].Name
					return fmt.Sprintf(
						"%s is now %s\n%s\nRunning containers are not updated. Pull the tag, then recreate "+
							"the containers:\n%s",
						name.ByTag(), name.Digest, pinLines(r.Pins), pullLine(r.Images[0], true))
				})
		}),
	}
}

func newImageRemove(a *app) *cobra.Command {
	return &cobra.Command{
		Use:     "rm IMAGE",
		Short:   "Remove an image from all hosts",
		Args:    cobra.ExactArgs(1),
		Example: "  p2pctl image rm team/web:stable",
		Long: `p2pctl image rm removes an image, unless it is pinned. Layers that other images need are kept.

A cached image is deleted from all hosts, and the next pull fetches it from the upstream. The
servers may also download a public image again if a container has used it in the past day.

An imported image is removed together with its pin, and its tag is looked up in the upstream
registry again.

If you specify a hosted tag and another tag has the same digest, only the tag is removed. If you
specify a digest, all its tags are removed.

For seven days, p2pctl image restore can bring back a hosted or imported image. To delete it
permanently, use p2pctl image erase.`,
		RunE: a.runForImage(imageapi.Remove, removedText),
	}
}

func removedText(r imageapi.Result) string {
	var out strings.Builder
	for _, i := range r.Images {
		fmt.Fprintf(&out, "removed %s\n", i.Name)
	}

	switch last := r.Images[len(r.Images)-1]; {
	case last.Kind == imageapi.Cached && len(r.Failed) > 0 && r.RemovalRecorded:
		return out.String() + "Unreachable hosts remove the image when they reconnect.\n"
	case last.Kind == imageapi.Cached && len(r.Failed) > 0: // the farm no longer knows the tag
		return out.String() + "Some hosts may still have the image. When they are reachable, run:\n" +
			"  p2pctl image rm " + last.Name.ByDigest().String() + "\n" +
			"That command reports \"not found\" if no reachable host still has the manifest.\n"
	case last.Kind == imageapi.Cached:
		return out.String() + "The next pull goes to the upstream, unless the image is blocked.\n"
	case last.Name.Tag != "":
		out.WriteString("Only the tag was removed: another tag, index or pin still uses the digest.\n")
	}

	if r.RestorableUntil.IsZero() {
		return out.String() + "The removal cannot be undone, unless p2pctl image ls --deleted lists it.\n"
	}
	return out.String() + "To undo this within seven days, run:\n  p2pctl image restore " +
		r.Images[len(r.Images)-1].Name.String() + "\n"
}

// retentionText lists the tags and manifests removed by the retention rules. For a dry run, it also lists the images
// that would be kept, with the reasons. It returns "" if no rule matched.
func retentionText(r imageapi.Retention, dryRun bool) string {
	if len(r.Decisions) == 0 {
		return ""
	}

	action := "removed"
	t := newTable("IMAGE", "DIGEST", "ACTION", "REASON")
	if dryRun {
		action = "would remove"
	}

	for _, d := range r.Decisions {
		if d.Remove || dryRun {
			t.add(d.Name.ByTag().String(), shortDigest(d.Name.Digest),
				map[bool]string{true: "remove", false: "keep"}[d.Remove], d.Reason)
		}
	}

	text := fmt.Sprintf("%s %s and %s according to the hosted.retention rules\n\n",
		action, plural(r.Tags, "tag"), plural(r.Manifests, "manifest"))
	if len(t.rows) > 1 {
		text += t.String() + "\n"
	}
	if len(t.rows) > imageapi.MaxListed {
		text += "The list is truncated.\n\n"
	}
	return text
}
