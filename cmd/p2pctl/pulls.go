package main

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/pulls"
)

var pullID = regexp.MustCompile(`^[0-9a-f]{8}$`)

// privateName is displayed when the node does not disclose the name of a private image.
const privateName = "(private)"

func newPulls(a *app) *cobra.Command {
	var node string
	cmd := &cobra.Command{
		Use:   "pulls [IMAGE|ID]",
		Short: "Show where a host's recent pulls came from and what delayed them",
		Long: `p2pctl pulls lists this host's last 100 pulls since its node started. Specify all or part of an
image name to filter the list. Specify a pull ID to show each layer and its main source of delay:

  upstream    this node was downloading the layer from the upstream
  peers       the layer was arriving from other nodes, which may have waited for the upstream
  lookup      the node was checking permissions and locating the layer
  next_piece  the transfer stalled while the node waited for the next piece of the layer
  engine      the layer was cached, and the engine or the disk was the bottleneck

With fast start, the result "mounted" means that the engine did not have to unpack a layer.
The names of private images are shown only over the unix socket.`,
		Example: "  p2pctl pulls\n  p2pctl pulls nginx\n  p2pctl pulls 5f3a9c01",
		Args:    cobra.MaximumNArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error {
			q := pulls.Query{Image: strings.Join(args, "")}
			if pullID.MatchString(q.Image) {
				q = pulls.Query{ID: q.Image}
			}

			id, err := a.resolveNode(ctx, node)
			if err != nil {
				return err
			}

			list, err := a.client.Pulls(ctx, id, q, a.queryTimeout())
			switch {
			case err != nil:
				return err
			case q.ID == "":
				return a.print(list, pullsText(list.Pulls))
			case len(list.Pulls) == 0:
				return fmt.Errorf("%s is not among the recent pulls on %s; see the node's log for older pulls",
					q.ID, cmp.Or(node, "this host"))
			}
			return a.print(list, a.withHostNames(pullText(list.Pulls[0])))
		}),
	}

	cmd.Flags().StringVar(&node, "node", "", "show pulls on the host with this name or ID")
	return cmd
}

func pullsText(list []pulls.Pull) string {
	if len(list) == 0 {
		return "no pulls recorded; if you expect some, run `p2pctl doctor` on the host\n"
	}

	t := newTable("ID", "STARTED (UTC)", "RESULT", ">SECONDS", ">DISK", ">PEERS", ">UPSTREAM", "IMAGE")
	for _, p := range list {
		result := p.Result
		if p.Mounted > 0 {
			result += fmt.Sprintf(", %d mounted", p.Mounted)
		}
		t.add(p.ID, p.Started.UTC().Format(time.DateTime), result, fmt.Sprintf("%.2f", p.Seconds),
			formatSize(p.Bytes.Disk), formatSize(p.Bytes.Peer), formatSize(p.Bytes.Upstream),
			cmp.Or(p.Image, privateName))
	}
	return t.String()
}

func pullText(p pulls.Pull) string {
	text := printable(fmt.Sprintf("%s by %s at %s: %s, %s in %.2f s (manifests %.2f s)", cmp.Or(p.Image, privateName),
		cmp.Or(p.Engine, "a client"), formatTime(p.Started), p.Result, formatSize(p.Bytes.Total()), p.Seconds,
		p.ManifestSeconds)) + "\n"
	if p.Error != "" {
		text += "error: " + printable(p.Error) + "\n"
	}
	if len(p.Layers) == 0 {
		return text + "The engine requested no layers.\n"
	}

	t := newTable("LAYER", "RESULT", ">SIZE", ">START", ">SECONDS", ">MiB/s", "WAITED FOR", "SOURCE")
	for _, l := range p.Layers {
		source := l.Source
		if len(l.Peers) > 0 {
			source += " (" + strings.Join(l.Peers, ", ") + ")"
		}
		result := l.Result
		if l.Mounted {
			result = "mounted"
		}

		t.add(fmt.Sprintf("%.19s", l.Digest), result, formatSize(l.Bytes), fmt.Sprintf("%.2f", l.StartSeconds),
			fmt.Sprintf("%.2f", l.Seconds), fmt.Sprintf("%.1f", l.Rate()), l.WaitedFor, source)
	}
	return text + "\n" + t.String()
}
