package main

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/adminapi"
	"github.com/pullonce/pullonce/member"
)

func newStatus(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show the health of the farm, and what each member caches and transfers",
		Long: `p2pctl status shows the health of the farm, and what each member caches and transfers.
All traffic is counted since the start of each node.

The first line compares what engines have pulled with what the farm has downloaded from
upstreams. The rest is saved.

  CACHED         complete blobs in the node's cache
  FROM DISK, FROM PEERS, FROM UPSTREAM
                 what the engines of this host have pulled, by the place where the node
                 got it while they waited
  SENT, RECEIVED transfers with other nodes
  SWARMS         blobs that the node is sharing with others now
  RING           hash of the list that says which node owns which blob. It is the same
                 on all nodes, except for some seconds after the farm has changed

The exit code is 3 when there is a problem that an operator should solve.`,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error {
			s, err := a.client.Status(ctx, a.timeout)
			if err != nil {
				return err
			}
			if err := a.print(s, statusText(s, useColour(a.stdout))); err != nil {
				return err
			}
			if s.Degraded {
				return errDegraded
			}
			return nil
		}),
	}
}

// statusText returns the status of a farm as text for people: a summary, a table of the members, a line each for trust,
// hosted content and catalog, and the warnings. colour highlights problems.
func statusText(s adminapi.FarmStatus, colour bool) string {
	var out strings.Builder
	out.WriteString(printable(summaryLine(s)) + "\n")
	if s.Trust != nil {
		out.WriteString(red(printable(trustLine(*s.Trust)), colour && s.Trust.Modes[adminapi.TrustNone] > 0) + "\n")
	}
	out.WriteString("\n" + memberTable(s).String())
	if s.Catalog != nil || s.Hosted != nil {
		out.WriteByte('\n')
	}
	if s.Hosted != nil {
		out.WriteString(printable(hostedLine(*s.Hosted)) + "\n")
	}
	if s.Catalog != nil {
		out.WriteString(printable(farmCatalogLine(*s.Catalog)) + "\n")
	}
	if len(s.Warnings) > 0 {
		out.WriteByte('\n')
	}
	for _, w := range s.Warnings {
		out.WriteString(warningText(describeWarning(w), colour))
	}
	return out.String()
}

// summaryLine returns one line with the number of members, the size of the cache, how much clients have pulled, and how much of that
// the farm has downloaded and saved.
func summaryLine(s adminapi.FarmStatus) string {
	t := s.Totals
	members := plural(t.Members, "member")
	if t.Answered < t.Members {
		members += fmt.Sprintf(" (%d answered)", t.Answered)
	}
	return fmt.Sprintf("farm %s: %s, %s cached in %s, %s pulled, %s downloaded from upstreams, %s saved", s.Farm, members, formatSize(t.Bytes),
		plural(t.Blobs, "blob"), formatSize(t.Served.Bytes()), formatSize(t.UpstreamBytes), formatSize(max(t.SavedBytes, 0)))
}

// trustLine returns a line with the trust modes of the members, the farm's CA, and the number of revoked nodes.
func trustLine(t adminapi.FarmTrust) string {
	var modes []string
	for _, mode := range slices.Sorted(maps.Keys(t.Modes)) {
		if len(t.Modes) > 1 {
			mode = fmt.Sprintf("%s on %d", mode, t.Modes[mode])
		}
		modes = append(modes, mode)
	}
	line := "trust " + strings.Join(modes, ", ")
	if t.CA == "" {
		return line
	}
	line += fmt.Sprintf(": CA %s, epoch %d", shortID(t.CA), t.Epoch)
	if !t.CertificateEnd.IsZero() {
		line += ", first certificate expires " + formatTime(t.CertificateEnd)
	}
	if len(t.Revoked) > 0 {
		line += ", " + plural(len(t.Revoked), "node") + " revoked"
	}
	return line
}

// hostedLine returns one line about the hosted content of all members.
func hostedLine(h adminapi.Hosted) string {
	line := fmt.Sprintf("hosted under %s: %s (%s), %d per blob", h.Prefix, plural(h.Blobs, "replica"), formatSize(h.Bytes), h.Copies)
	if h.BelowCopies > 0 {
		line += fmt.Sprintf(", %s with too few replicas, %d of them being copied", plural(h.BelowCopies, "blob"), h.Repairing)
	}
	if h.Uploads > 0 {
		line += ", " + plural(h.Uploads, "open upload")
	}
	return line
}

// farmCatalogLine returns one line of text with the catalog's ID, its number of voters, its leader and its commit
// index. It adds how many members are in each state, except for voters.
func farmCatalogLine(c adminapi.FarmCatalog) string {
	line := "catalog: none yet"
	if c.ID != "" {
		line = fmt.Sprintf("catalog %s: %s, %s, commit %d", shortID(c.ID), plural(c.Voters, "voter"), leaderText(c.Leader), c.Commit)
	}
	for _, state := range slices.Sorted(maps.Keys(c.States)) {
		if state != adminapi.CatalogVoter {
			line += fmt.Sprintf(", %d %s", c.States[state], state)
		}
	}
	return line
}

// leaderText returns "leader" and the ID, or "no leader" for an empty ID.
func leaderText(id string) string {
	if id == "" {
		return "no leader"
	}
	return "leader " + id
}

// memberTable returns a table with the status, cache and traffic of each member. If there are several members, the last row has
// the totals. The row of a member that did not answer has only its name, zone, state and version.
func memberTable(s adminapi.FarmStatus) *table {
	t := newTable("HOST", "ZONE", "STATE", "VERSION", ">BLOBS", ">CACHED", ">FROM DISK", ">FROM PEERS", ">FROM UPSTREAM",
		">SENT", ">RECEIVED", ">SWARMS", "RING")
	for _, m := range s.Members {
		if m.Node == nil {
			t.add(m.ID, m.Zone, stateWithoutAnswer(m.State), m.Version, "", "", "", "", "", "", "", "", "")
			continue
		}
		n := m.Node
		ring := shortID(n.Ring.Hash)
		if s.Ring.Differs(n.Ring.Hash) {
			ring += " differs"
		}
		t.add(m.ID, n.Zone, n.State, n.Version, strconv.Itoa(n.Store.Blobs), formatSize(n.Store.Bytes),
			formatSize(n.Served.Disk.Bytes), formatSize(n.Served.Peer.Bytes), formatSize(n.Served.Upstream.Bytes),
			formatSize(n.Peers.BytesSent), formatSize(n.Peers.BytesReceived), strconv.Itoa(n.Swarms.Now), ring)
	}
	if len(s.Members) > 1 {
		sum := s.Totals
		t.add("total", " ", " ", " ", strconv.Itoa(sum.Blobs), formatSize(sum.Bytes),
			formatSize(sum.Served.Disk.Bytes), formatSize(sum.Served.Peer.Bytes), formatSize(sum.Served.Upstream.Bytes),
			formatSize(sum.Peers.BytesSent), formatSize(sum.Peers.BytesReceived), strconv.Itoa(sum.Swarms.Now), " ")
	}
	return t
}

// stateWithoutAnswer returns the state of a member that did not answer. It adds a note when the member should have.
func stateWithoutAnswer(state member.State) string {
	if state == member.Left || state == member.Gone {
		return string(state)
	}
	return string(state) + ", no answer"
}

// describeWarning returns the text of a warning, with the member that it is about.
func describeWarning(w adminapi.Warning) string {
	switch {
	case w.Member == "":
		return w.Text
	case w.Kind == adminapi.WarnUnreachable:
		return w.Member + " " + w.Text
	}
	return fmt.Sprintf("%s: %s: %s", w.Member, w.Kind, w.Text)
}
