package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

func newPin(a *app) *cobra.Command {
	var digest string
	var ttl time.Duration
	cmd := &cobra.Command{
		Use:   "pin IMAGE",
		Short: "Make all hosts resolve a tag to one digest",
		Long: `p2pctl pin makes all hosts resolve a tag to one digest, even if the tag moves upstream.
Without --digest, it pins the digest that hosts last received. You cannot push to a hosted
tag while it is pinned. To list the pins, use p2pctl image ls.

The command returns when all members have stored the pin and the manifests. The exit code
is 3 if some members were unreachable or if an engine does not pull through Pullonce.
Unreachable members receive the pin when they reconnect.`,
		Example: "  p2pctl pin team/web:stable\n  p2pctl pin team/web:stable --digest 4f2a9c --ttl 8h",
		Args:    cobra.ExactArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error {
			if digest != "" {
				args[0] = withDigest(args[0], digest)
			}
			return a.showImageCommand(ctx, imageapi.SetPin, imageapi.Request{Images: args, TTLSeconds: ttl.Seconds()},
				a.pinnedText)
		}),
	}

	cmd.Flags().StringVar(&digest, "digest", "", "digest to pin the tag to (at least the first six hex digits)")
	cmd.Flags().DurationVar(&ttl, "ttl", 0, "time after which the pin expires (default: never)")
	return cmd
}

// withDigest returns a reference of the form "IMAGE:TAG@DIGEST". If image has no tag, it uses "latest".
func withDigest(image, digest string) string {
	if strings.LastIndex(image, ":") <= strings.LastIndex(image, "/") {
		image += ":latest"
	}
	return image + "@" + digest
}

func (a *app) pinnedText(r imageapi.Result) string {
	return pinLines(r.Pins) + missedPinLine(r) +
		"\n" + pinLimits + "To always get this exact image, pull it by digest:\n" +
		pullLines(r, false) + a.privateWarnings(r)
}

const pinLimits = "A pin applies only to pulls of the tag through Pullonce. " +
	"It does not affect engines that pull by digest or fall back to the upstream.\n"

// missedPinLine returns a message with the number of members that failed to store the pin, or "" if there are none.
func missedPinLine(r imageapi.Result) string {
	if len(r.Failed) == 0 {
		return ""
	}
	return fmt.Sprintf("The pin is not yet in effect on %s; see the warnings. "+
		"Unreachable members receive it when they reconnect.\n", plural(len(r.Failed), "member"))
}

func pinLines(pins []imageapi.Pin) string {
	var out strings.Builder
	for _, pin := range pins {
		until := cmp.Or(pin.DescribeExpiry(), "until you run p2pctl unpin "+pin.Name.ByTag().String())
		if pin.Former {
			until = formerRuleText
		}
		fmt.Fprintf(&out, "%s is pinned at %s %s\n", pin.Name.ByTag(), pin.Name.Digest, until)
	}
	return out.String()
}

// pullLines returns one indented command for each image in r. If moveTags is set, the commands update the engine's copy
// of each pinned tag. Otherwise, they pull by digest.
func pullLines(r imageapi.Result, moveTags bool) string {
	var out strings.Builder
	for _, i := range r.Images {
		isPinned := slices.ContainsFunc(r.Pins, func(pin imageapi.Pin) bool { return pin.Name == i.Name })
		out.WriteString(pullLine(i, moveTags && isPinned))
	}
	return out.String()
}

// pullLine returns an indented command that pulls the image by tag or by digest.
//
// An engine stores each name of an image as a separate tag. The name of a hosted image depends on the host's engine,
// settings and login, so the user must fill it in: a pull of another name could succeed and leave the containers on the
// old version.
func pullLine(i imageapi.Image, byTag bool) string {
	repository, digest, _ := strings.Cut(i.Pull, "@")
	version := "@" + digest
	if byTag {
		version = ":" + i.Name.Tag
	}

	command := "docker pull " + repository + version
	switch name := i.Name.Repository; {
	case i.Kind == imageapi.Hosted:
		command = fmt.Sprintf("docker pull NAME%s  # the name that the host's containers use, such as %s:5000/%s or %s",
			version, name.Upstream, name.Path, name)
	case byTag && repository != name.String(): // Docker may bypass the pin if it pulls the upstream's own name
		command += fmt.Sprintf(" && docker tag %s%s %s  # with Podman or containerd, pull the last name instead",
			repository, version, i.Name.ByTag())
	}
	return "    " + printable(command) + "\n"
}

func newUnpin(a *app) *cobra.Command {
	return &cobra.Command{
		Use:     "unpin IMAGE",
		Short:   "Unpin a tag",
		Example: "  p2pctl unpin team/web:stable",
		Args:    cobra.ExactArgs(1),
		RunE: a.runForImage(imageapi.Unpin, func(r imageapi.Result) string {
			return fmt.Sprintf("%s is no longer pinned\n", r.Images[0].Name.ByTag())
		}),
	}
}

// imageCommand runs an image command on the node and returns the result. If the node rejects a name or an option as
// invalid, it returns a usage error.
func (a *app) imageCommand(ctx context.Context, c imageapi.Command, q imageapi.Request) (adminapi.ImageResult, error) {
	r, err := a.client.RunImageCommand(ctx, c, q)
	if apiErr, ok := errors.AsType[*adminapi.Error](err); ok && apiErr.Status == http.StatusBadRequest {
		return r, usageError("%s", apiErr.Message)
	}
	return r, err
}

// showImageCommand runs an image command on the node and prints the result, formatted by the text callback. It returns
// errDegraded if the command failed on any member.
func (a *app) showImageCommand(
	ctx context.Context, c imageapi.Command, q imageapi.Request, text func(imageapi.Result) string,
) error {
	stop := a.progress("querying the members", nil)
	r, err := a.imageCommand(ctx, c, q)
	stop()
	if err != nil {
		return err
	}

	if c == imageapi.SetPin {
		return cmp.Or(a.print(r, text(r.Result)+a.hostWarnings(slices.Concat(r.Failed, engineWarnings(r.Result)))),
			pinExitError(r.Result))
	}
	return cmp.Or(a.print(r, text(r.Result)+a.hostWarnings(r.Failed)+a.goneNotice(r.Gone)),
		degradedIf(len(r.Failed) > 0))
}

// goneNotice formats a notice about hosts whose absence is expected, or returns "" if there are none.
func (a *app) goneNotice(hosts []imageapi.Host) string {
	if len(hosts) == 0 {
		return ""
	}
	return "\nnotice: the list excludes hosts that are gone: " + printable(a.joinHostNames(hosts)) + "\n"
}

// pinExitError returns errDegraded if a pin is not in effect on some host.
func pinExitError(r imageapi.Result) error {
	bypassesNode := func(e imageapi.Engine) bool { return e.NoMirror }
	return degradedIf(len(r.Failed) > 0 || slices.ContainsFunc(r.Engines, bypassesNode))
}

// engineWarnings returns a warning for each engine that bypasses its node or has a different digest for a pinned tag.
func engineWarnings(r imageapi.Result) (hosts []imageapi.Host) {
	for _, e := range r.Engines {
		if e.NoMirror {
			hosts = append(hosts,
				imageapi.Host{ID: e.ID, Error: "its engine does not pull through Pullonce; " +
					"run p2pctl doctor on that host"})
		}

		for _, pin := range r.Pins {
			if d, hasTag := e.Tags[pin.Name.ByTag()]; hasTag && d != pin.Name.Digest {
				hosts = append(hosts, imageapi.Host{
					ID: e.ID,
					Error: fmt.Sprintf("its engine will resolve %s to %s until it pulls the tag again",
						pin.Name.ByTag(), shortDigest(d)),
				})
			}
		}
	}
	return hosts
}

// shortDigest returns the first 12 hex digits of d, or "a local build" if d is zero.
func shortDigest(d oci.Digest) string {
	if d.IsZero() {
		return "a local build"
	}
	return d.Hex()[:12]
}

// maxNamedHosts limits how many hosts the text output lists. The JSON output has all of them.
const maxNamedHosts = 20

// hostWarnings formats warnings for the hosts that are not ready, or returns "" if there are none. Hosts in the same
// state share a warning. If there are too many warnings to print, those that report errors take priority.
func (a *app) hostWarnings(hosts []imageapi.Host) string {
	groups := groupHosts(slices.DeleteFunc(slices.Clone(hosts), func(h imageapi.Host) bool { return h.Ready }))
	if len(groups) == 0 {
		return ""
	}

	var more string
	if len(groups) > maxNamedHosts {
		slices.SortStableFunc(groups, func(a, b []imageapi.Host) int { return strings.Compare(b[0].Error, a[0].Error) })
		unnamed := len(slices.Concat(groups[maxNamedHosts:]...))
		more = warningText(fmt.Sprintf("and %d more hosts; use -o json to list them", unnamed), useColour(a.stdout))
		groups = groups[:maxNamedHosts]
	}

	var out strings.Builder
	for _, group := range groups {
		out.WriteString(warningText(a.joinHostNames(group)+": "+hostState(group[0]), useColour(a.stdout)))
	}
	return "\n" + out.String() + more
}

// groupHosts groups hosts by their hostState, in order of first appearance.
func groupHosts(hosts []imageapi.Host) (groups [][]imageapi.Host) {
	indexes := map[string]int{}
	for _, h := range hosts {
		i, exists := indexes[hostState(h)]
		if !exists {
			i = len(groups)
			indexes[hostState(h)] = i
			groups = append(groups, nil)
		}
		groups[i] = append(groups[i], h)
	}
	return groups
}

func (a *app) joinHostNames(hosts []imageapi.Host) string {
	var names []string
	for _, h := range hosts {
		names = append(names, a.withHostNames(h.ID))
	}
	return joinNames(names)
}

// joinNames sorts names in place and returns a comma-separated list, truncated after maxNamedHosts entries.
func joinNames(names []string) string {
	slices.Sort(names)
	if len(names) > maxNamedHosts {
		names = append(names[:maxNamedHosts], fmt.Sprintf("and %d more", len(names)-maxNamedHosts))
	}
	return strings.Join(names, ", ")
}
