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

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
)

const (
	// The polling interval for status --watch is watchIntervalPerMember times the number of members, but at least
	// watchInterval.
	watchInterval, watchIntervalPerMember = 2 * time.Second, 2 * time.Millisecond
	// When a farm has more than adminapi.MaxBriefMembers members, status shows at most worstHosts hosts and at most
	// warningsPerKind warnings of each kind.
	worstHosts, warningsPerKind = 20, 3
)

// formerRuleText describes a pin or block that a host keeps after it has moved to another farm.
const formerRuleText = "by this host's previous farm, until the catalog is restored"

func newStatus(a *app) *cobra.Command {
	var wide, watch, all bool
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the farm's health, its hosts, and the traffic it has saved",
		Long: `p2pctl status reports whether the farm is healthy. It then lists the hosts, the pins, the
traffic saved, which pulls are set up to use the farm, and any problems with advice. If the
farm has more than 50 hosts, only 20 are shown: hosts with a problem first, then the servers.

  SERVED   bytes that the host's engines have pulled
  FETCHED  bytes that the host has downloaded from upstreams, including for other hosts

These numbers survive restarts. --wide adds counters that reset when a node restarts:

  FROM DISK, FROM PEERS, FROM UPSTREAM
           bytes that the engines have pulled, broken down by the source that the node used
  SENT, RECEIVED
           transfers with other nodes
  SWARMS   number of blobs that the node is currently sharing with other nodes
  RING     hash of the ring, which decides which node owns which blob. It is the same
           on all nodes, except for a few seconds after a membership change

The exit code is 3 if there is a problem that needs attention.`,
		Example: "  p2pctl status\n  p2pctl status --wide\n  p2pctl status --watch",
		Args:    cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error {
			view := statusView{wide: wide, all: all, colour: useColour(a.stdout)}
			s, err := a.farmStatus(ctx, view)
			if err != nil {
				return err
			}

			if watch {
				return a.watchStatus(ctx, s, view)
			}
			return cmp.Or(a.print(s, view.text(s)), degradedIf(s.Degraded))
		}),
	}

	cmd.Flags().BoolVar(&wide, "wide", false,
		"also show all traffic counters, the hash ring, the farm's CA and revocations, and the catalog state")
	cmd.Flags().BoolVar(&all, "all", false, "show all hosts and warnings, even in a large farm")
	cmd.Flags().BoolVarP(&watch, "watch", "w", false, "refresh the status every 2 seconds and show transfer rates")
	return cmd
}

// farmStatus queries the farm's status. It requests the full member list only for --all or JSON output.
func (a *app) farmStatus(ctx context.Context, view statusView) (adminapi.FarmStatus, error) {
	if view.all || a.output == "json" {
		return a.client.Status(ctx, a.queryTimeout())
	}
	return a.client.BriefStatus(ctx, a.queryTimeout())
}

// watchStatus prints s, then periodically prints an updated status with transfer rates until ctx is done. It keeps
// retrying while the node is unreachable.
func (a *app) watchStatus(ctx context.Context, s adminapi.FarmStatus, view statusView) error {
	clearScreen := "\n"
	if isTerminal(a.stdout) {
		clearScreen = "\x1b[H\x1b[2J"
	}

	view.before = map[string]adminapi.MemberStatus{}
	var failure error
	for ctx.Err() == nil {
		if failure != nil {
			a.inform("%v", failure)
		} else if err := a.print(s, clearScreen+view.text(s)); err != nil {
			return err
		}

		for _, m := range s.Members {
			view.before[m.ID] = m
		}

		select {
		case <-ctx.Done():
		case <-time.After(max(watchInterval, watchIntervalPerMember*time.Duration(s.Totals.Members))):
			s, failure = a.farmStatus(ctx, view)
		}
	}
	return nil
}

// A statusView formats the status of a farm as text.
type statusView struct {
	wide, all, colour bool
	before            map[string]adminapi.MemberStatus // previous status by member ID; if nil, rates are not shown
}

// text formats the output of p2pctl status. Details about trust, hosted content and the catalog appear only with --wide
// or if there is a related warning.
func (v statusView) text(s adminapi.FarmStatus) string {
	var out strings.Builder
	line := func(text string, alarm bool) { out.WriteString(red(printable(text), v.colour && alarm) + "\n") }
	shows := func(kind string) bool {
		return v.wide || slices.ContainsFunc(s.Warnings, func(w adminapi.Warning) bool { return w.Kind == kind })
	}

	if text := headline(s); text != "" {
		line(text, s.Degraded)
		line("", false)
	}

	members := s.Members
	warnings := s.Warnings
	isBrief := !v.all && s.Totals.Members > adminapi.MaxBriefMembers
	if isBrief {
		members = s.Worst(worstHosts)
		warnings = foldWarnings(warnings)
	} else {
		members = slices.SortedFunc(slices.Values(members), compareMembers)
	}

	out.WriteString(v.memberTable(s, members, shows(adminapi.WarnRing)).String())
	if isBrief {
		line(fmt.Sprintf("and %d more hosts; use --all to show them", s.Totals.Members-len(members)), false)
	}
	line("", false)

	out.WriteString(pinLines(s.Pins))
	if s.HiddenPins > 0 {
		line(plural(s.HiddenPins, "pin")+
			" not shown: connect through the unix socket to see the names of private images", false)
	}

	for _, b := range s.FormerBlocks {
		line(fmt.Sprintf("%s is blocked %s: %s", b.Digest, formerRuleText, b.Reason), false)
	}

	line(farmLine(s), false)
	line(savingsLine(s), false)
	if s.Trust != nil && shows(adminapi.WarnTrust) {
		line(trustLine(*s.Trust), false)
	}
	if s.Hosted != nil && shows(adminapi.WarnCopies) {
		line(hostedLine(*s.Hosted), false)
	}
	if s.Catalog != nil && shows(adminapi.WarnCatalog) {
		line(farmCatalogLine(*s.Catalog, s.Members), false)
	}

	if len(s.Coverage) > 0 {
		line("", false)
	}
	for _, text := range s.Coverage {
		line(text, false)
	}

	if len(s.Warnings) > 0 {
		line("", false)
	}
	for _, w := range warnings {
		line(problemLine(w), w.Degrades)
		if w.Advice != "" {
			line("  to do: "+w.Advice+" ("+docsPage("runbook.md#"+w.Kind)+")", false)
		}
	}

	return out.String()
}

// headline returns the first line of the status. It only counts the problems, because they are listed at the end.
func headline(s adminapi.FarmStatus) string {
	if len(s.Warnings) == 0 {
		return s.Verdict()
	}
	return fmt.Sprintf("%s See %s below.", s.Verdict(), s.CountProblems())
}

// problemLine formats a warning or notice, including the time when the problem began.
func problemLine(w adminapi.Warning) string {
	text := "notice: " + w.String()
	if w.Degrades {
		text = "warning: " + w.String()
	}

	if w.Since.IsZero() {
		return text
	}
	if unclosed, ok := strings.CutSuffix(text, ")"); ok { // avoid two parentheses in a row
		return unclosed + "; since " + formatTime(w.Since) + ")"
	}
	return text + " (since " + formatTime(w.Since) + ")"
}

func compareMembers(a, b adminapi.MemberStatus) int { return compareHosts(a.Member, b.Member) }

// foldWarnings limits the warnings about individual hosts to warningsPerKind for each kind, and replaces the rest with
// a count. The input must be grouped by kind.
func foldWarnings(warnings []adminapi.Warning) (folded []adminapi.Warning) {
	for len(warnings) > 0 {
		first := warnings[0]
		kept := 0
		omitted := 0
		for len(warnings) > 0 && warnings[0].Kind == first.Kind && warnings[0].Degrades == first.Degrades {
			w := warnings[0]
			warnings = warnings[1:]
			if w.Member != "" && kept >= warningsPerKind {
				omitted++
				continue
			}

			folded = append(folded, w)
			kept++
		}

		if omitted > 0 {
			text := fmt.Sprintf("and %d more of type %q", omitted, first.Kind)
			folded = append(folded, adminapi.Warning{Kind: first.Kind, Degrades: first.Degrades, Text: text})
		}
	}
	return folded
}

func farmLine(s adminapi.FarmStatus) string {
	t := s.Totals
	members := plural(t.Members, "member")
	if t.Answered < t.Members {
		members += fmt.Sprintf(" (%d responded)", t.Answered)
	}

	line := fmt.Sprintf("farm: %s, %s cached in %s", members, formatSize(t.Bytes), plural(t.Blobs, "blob"))
	if t.Peers.UnencryptedNodes > 0 {
		line += ", layers unencrypted on " + plural(t.Peers.UnencryptedNodes, "host")
	}
	return line
}

// savingsLine summarizes the upstream traffic saved, which is the bytes served to engines minus the bytes fetched from
// upstreams.
func savingsLine(s adminapi.FarmStatus) string {
	total, today := s.Savings.Total, s.Savings.Today
	return fmt.Sprintf("saved %s since %s (%s today): %s served, %s fetched from upstreams",
		formatSize(total.Saved()), s.Savings.Since.UTC().Format(time.DateOnly),
		formatSize(today.Saved()), formatSize(total.ServedBytes), formatSize(total.UpstreamBytes))
}

func trustLine(t adminapi.FarmTrust) string {
	line := "trust: CA " + shortID(t.CA)
	if len(t.Revoked) > 0 {
		line += ", " + plural(len(t.Revoked), "node") + " revoked"
	}
	if len(t.RevokedTokens) > 0 {
		line += ", " + plural(len(t.RevokedTokens), "token") + " removed"
	}
	return line
}

func hostedLine(h adminapi.Hosted) string {
	line := fmt.Sprintf("hosted under %s: %s (%s), %d per blob",
		h.Prefix, plural(h.Blobs, "replica"), formatSize(h.Bytes), h.Copies)
	if h.UnderreplicatedBlobs > 0 {
		line += fmt.Sprintf(", %s with too few replicas, %d of them being copied",
			plural(h.UnderreplicatedBlobs, "blob"), h.Repairing)
	}
	if h.Uploads > 0 {
		line += ", " + plural(h.Uploads, "open upload")
	}
	return line
}

func farmCatalogLine(c adminapi.FarmCatalog, members []adminapi.MemberStatus) string {
	for _, m := range members {
		if m.ID == c.Leader {
			c.Leader = m.Label()
		}
	}

	line := "catalog: none yet"
	if c.ID != "" {
		line = fmt.Sprintf("catalog %s: %s, %s, commit %d",
			shortID(c.ID), plural(c.LiveVoters, "live voter"), leaderText(c.Leader), c.Commit)
	}

	for _, state := range slices.Sorted(maps.Keys(c.States)) {
		switch state {
		case adminapi.CatalogVoter: // counted above
		case adminapi.CatalogAgent, adminapi.CatalogNonVoter:
			line += ", " + plural(c.States[state], state)
		default:
			line += fmt.Sprintf(", %d %s", c.States[state], adminapi.DescribeCatalogState(state))
		}
	}
	return line
}

func leaderText(id string) string {
	if id == "" {
		return "no leader"
	}
	return "leader " + id
}

// memberTable returns a table with one row per member. Rows for unresponsive members show only gossip data.
func (v statusView) memberTable(s adminapi.FarmStatus, members []adminapi.MemberStatus, ring bool) *table {
	t := newTable(slices.Concat(
		[]string{"HOST", "ROLE", "ADDRESS", "STATE", "LAST SEEN"}, cellsIf(v.wide, "ZONE", "VERSION"),
		[]string{">CACHED", ">DISK FREE", ">SERVED", ">FETCHED"},
		cellsIf(v.before != nil, ">FETCHING", ">SENDING", ">RECEIVING"),
		cellsIf(v.wide, ">BUDGET", ">BLOBS", ">FROM DISK", ">FROM PEERS", ">FROM UPSTREAM", ">SENT", ">RECEIVED",
			">SWARMS", "LAST REQUEST"),
		cellsIf(ring, "RING"))...)

	for _, m := range members {
		n := m.Node
		release := cellsIf(v.wide, m.Zone, m.Version)
		if n == nil {
			row := append([]string{
				m.Label(), m.Role(), m.PeerAddr, unresponsiveState(m.State), lastSeen(m.LastSeen, s.CollectedAt),
			}, release...)
			t.add(append(row, make([]string, len(t.rows[0])-len(row))...)...)
			continue
		}

		hash := shortID(n.Ring.Hash)
		free := ""
		if s.Ring.Differs(n.Ring.Hash) {
			hash += " differs"
		}
		if n.Store.FreeBytes >= 0 {
			free = formatSize(n.Store.FreeBytes)
		}

		t.add(slices.Concat(
			[]string{m.Label(), m.Role(), m.PeerAddr, n.State, "now"}, release,
			[]string{
				formatSize(n.Store.Bytes), free, formatSize(n.Savings.Total.ServedBytes),
				formatSize(n.Savings.Total.UpstreamBytes),
			},
			cellsIf(v.before != nil, memberRates(v.before[m.ID], m)...),
			cellsIf(v.wide, formatSize(n.Store.BudgetBytes), strconv.Itoa(n.Store.Blobs),
				formatSize(n.Served.Disk.Bytes), formatSize(n.Served.Peer.Bytes), formatSize(n.Served.Upstream.Bytes),
				formatSize(n.Peers.BytesSent), formatSize(n.Peers.BytesReceived), strconv.Itoa(n.Swarms.Active),
				timeAgo(n.LastEngineRequest, s.CollectedAt)),
			cellsIf(ring, hash))...)
	}

	return t
}

func cellsIf(show bool, cells ...string) []string {
	if show {
		return cells
	}
	return nil
}

// lastSeen formats the LAST SEEN column for an offline member, such as "over 5m0s ago". The duration is only a lower
// bound: it is measured from when gossip detected the failure, and detection takes at least 40 seconds.
func lastSeen(detected, now time.Time) string {
	if detected.IsZero() || now.Sub(detected) < time.Minute {
		return ""
	}
	return "over " + timeAgo(detected, now)
}

// timeAgo returns a string such as "3m20s ago", or "" if t is zero.
func timeAgo(t, now time.Time) string {
	if t.IsZero() {
		return ""
	}
	return max(now.Sub(t), 0).Round(time.Second).String() + " ago"
}

// memberRates formats the FETCHING, SENDING and RECEIVING columns by comparing two status reports from a member. The
// cells are empty if the earlier report is missing or the node has restarted since then.
func memberRates(before, now adminapi.MemberStatus) []string {
	a := before.Node
	b := now.Node
	seconds := now.LastSeen.Sub(before.LastSeen).Seconds()
	if a == nil || a.BootID != b.BootID || seconds <= 0 {
		return make([]string, 3)
	}

	rate := func(from, to int64) string { return fmt.Sprintf("%.1f MiB/s", float64(to-from)/(1<<20)/seconds) }
	return []string{
		rate(a.Upstream.BytesReceived, b.Upstream.BytesReceived),
		rate(a.Peers.BytesSent, b.Peers.BytesSent), rate(a.Peers.BytesReceived, b.Peers.BytesReceived),
	}
}

// unresponsiveState formats the STATE column for a member that did not respond. It appends "no response" unless gossip
// has already marked the member as gone.
func unresponsiveState(state member.State) string {
	if state == member.Gone {
		return string(state)
	}
	return string(state) + ", no response"
}
