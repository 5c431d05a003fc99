package doctor

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
)

const (
	maxSkew   = 5 * time.Second // larger offsets cause a warning; synchronised clocks differ by much less
	maxListed = 10              // members listed per result
)

// Farm evaluates the status and probes of node n. It checks members, clocks, quorum, disk space, upstreams, the
// certificate and internet access, and does no I/O.
func Farm(n adminapi.NodeStatus, p adminapi.Probes, c adminapi.CatalogStatus) []Result {
	if n.Trust.Waiting != "" { // the node has not joined, so skip the checks that need the farm
		return slices.Concat([]Result{checkCertificate(n.Trust), checkDisk(n, p.MinFreeBytes)},
			checkUpstreams(n, p))
	}

	present, notices := withoutExpectedLosses(p)
	members := append(checkMembers(n, present), notices...)
	if len(p.Members) == 0 {
		members = []Result{checkAlone(n, c)}
	}
	if p.Unprobed > 0 {
		text := fmt.Sprintf("tested the servers and a sample of the agents; skipped %d agents", p.Unprobed)
		members = slices.Insert(members, 0, Result{"members", OK, text, ""})
	}

	return slices.Concat(members, []Result{checkQuorum(c), checkDisk(n, p.MinFreeBytes)},
		checkUpstreams(n, p), []Result{checkCertificate(n.Trust), checkInternet(n, p)})
}

// withoutExpectedLosses returns the members that should respond, and a notice about the members that are gone from a
// farm whose hosts are expected to come and go. If no member responds, this node may be partitioned, so no loss counts
// as expected.
func withoutExpectedLosses(p adminapi.Probes) (present []adminapi.MemberProbe, notices []Result) {
	responds := func(m adminapi.MemberProbe) bool { return m.Error == "" }
	if !p.ChurnExpected || !slices.ContainsFunc(p.Members, responds) {
		return p.Members, nil
	}

	var gone []string
	for _, m := range p.Members {
		if m.State == member.Gone && !responds(m) {
			gone = append(gone, m.Label()+" at "+m.PeerAddr)
		} else {
			present = append(present, m)
		}
	}
	if len(gone) == 0 {
		return present, nil
	}

	names := strings.Join(gone[:min(len(gone), maxListed)], ", ")
	text := fmt.Sprintf("%d of %d are gone: %s", len(gone), len(p.Members), names)
	const hint = "if these hosts were removed on purpose, no action is needed; " +
		"the farm forgets them after gossip.forget_after"
	return present, []Result{{"members", Notice, text, hint}}
}

// checkAlone returns the result for a node that knows no other members. That is a problem only if the node has seeds
// and its catalog is waiting for more servers.
func checkAlone(n adminapi.NodeStatus, c adminapi.CatalogStatus) Result {
	const text = "this node has not discovered any other members"
	if len(n.Addresses.Seeds) == 0 || c.State != adminapi.CatalogWaiting {
		return Result{"members", OK, text, ""}
	}

	return Result{
		"members", Failed, text + " at " + strings.Join(n.Addresses.Seeds, ", "),
		"start p2pd on the other servers; if they are already running, " + member.FirewallAdvice,
	}
}

// checkMembers returns one result for each kind of probe, listing the members that failed it. An unreachable member is
// reported once, and is excluded from the other results.
func checkMembers(n adminapi.NodeStatus, members []adminapi.MemberProbe) (results []Result) {
	var to, from, udp, clocks []string
	for _, m := range members {
		name := m.Label() + " at " + m.PeerAddr
		switch {
		case m.Error != "":
			to = append(to, name+" ("+m.Error+")")
		case !m.ReachesBack:
			from = append(from, name)
		}
		if m.Error == "" && !m.UDP {
			udp = append(udp, m.Label()+" at "+m.GossipAddr)
		}
		if math.Abs(m.ClockOffset) > maxSkew.Seconds() {
			clocks = append(clocks, fmt.Sprintf("%s (%+.0f s)", m.Label(), m.ClockOffset))
		}
	}

	// add appends the result for one kind of probe. Its text is "N of M" followed by the success or failure message.
	add := func(check string, level Level, failed []string, probed int, good, bad, hint string) {
		if len(failed) > 0 {
			names := strings.Join(failed[:min(len(failed), maxListed)], ", ")
			text := fmt.Sprintf("%d of %d %s: %s", len(failed), probed, bad, names)
			results = append(results, Result{check, level, text, hint})
		} else if probed > 0 {
			results = append(results, Result{check, OK, fmt.Sprintf("%d of %[1]d %s", probed, good), ""})
		}
	}

	reached := len(members) - len(to)
	hint := "start p2pd on the affected hosts, and " + member.FirewallAdvice + "; if a host is permanently gone, " +
		removalAdvice(members)
	if reached == 0 {
		hint = "check this host's network first; then " + hint
	}
	if own, _ := netip.ParseAddrPort(n.Addresses.Peer); reached == 0 && own.Addr().IsLoopback() {
		hint = "this node advertises " + n.Addresses.Peer +
			": check peer.listen and gossip.listen; on an IPv6 network, both must use the address [::]"
	}

	add("to members", Failed, to, len(members), "respond", "do not respond", hint)
	add("from members", Failed, from, reached, "reach this node", "cannot reach this node",
		member.FirewallAdvice+", or correct peer.advertise, which is "+n.Addresses.Peer)
	add("gossip", Failed, udp, reached, "respond over UDP", "do not respond over UDP",
		"on both hosts, "+member.FirewallAdvice)
	add("clocks", Warning, clocks, reached, "are within "+maxSkew.String()+" of this host's clock",
		"have clocks that differ from this host's clock",
		"check the time synchronisation on both hosts with timedatectl")
	return results
}

// removalAdvice returns the command that removes the unreachable members. It identifies a member by its ID if another
// member has the same name, as happens after a host is reinstalled.
func removalAdvice(members []adminapi.MemberProbe) string {
	var targets []string
	for _, m := range members {
		if m.Error == "" || len(targets) == maxListed {
			continue
		}

		isNamesake := func(other adminapi.MemberProbe) bool { return other.Name == m.Name && other.ID != m.ID }
		if slices.ContainsFunc(members, isNamesake) {
			targets = append(targets, adminapi.HostArgument("", m.ID))
		} else {
			targets = append(targets, adminapi.HostArgument(m.Name, m.ID))
		}
	}

	if len(targets) == 1 {
		return "run p2pctl node rm " + targets[0] + " on a server"
	}
	return "run p2pctl node rm NAME on a server, where NAME is " + strings.Join(targets, " or ")
}

// checkQuorum returns Failed when the node cannot use the catalog, and Warning when a voter has a
// problem.
func checkQuorum(c adminapi.CatalogStatus) Result {
	hint := cmp.Or(c.Advice, "see p2pctl catalog")
	switch {
	case !c.Usable():
		return Result{"quorum", Failed, adminapi.DescribeCatalogState(c.State), hint}
	case c.Degraded:
		return Result{"quorum", Warning, cmp.Or(c.Problem, "a catalog voter is unhealthy"), hint}
	}
	return Result{
		"quorum", OK,
		fmt.Sprintf(
			"the catalog is working and can tolerate the loss of %d of its %d voters",
			c.FailureTolerance, len(c.Voters)),
		"",
	}
}

// checkDisk returns Warning if there is too little space for the cache or for pushes. It returns Failed if the free
// space is unknown or the blob store reports another problem.
func checkDisk(n adminapi.NodeStatus, minFree int64) Result {
	s := n.Store
	const broken = "check the disk that contains data_dir, and see journalctl -u p2pd"
	text := fmt.Sprintf("%s free, cache.min_free is %s",
		humanize.IBytes(uint64(s.FreeBytes)), humanize.IBytes(uint64(minFree)))

	switch {
	case s.FreeBytes < 0:
		return Result{"disk", Failed, cmp.Or(s.Alarm, "cannot determine the free disk space"), broken}
	case n.LacksHostedSpace():
		return Result{
			"disk", Warning, humanize.IBytes(uint64(s.FreeBytes)) + " free, less than hosted.min_free",
			"this server cannot store pushed images: free some space, or lower hosted.min_free and restart p2pd",
		}
	case s.FreeBytes < minFree:
		return Result{
			"disk", Warning, text,
			"the node has little or no room to cache layers: free some space, or lower cache.min_free and restart p2pd",
		}
	case s.Alarm != "":
		return Result{"disk", Failed, s.Alarm, broken}
	}
	return Result{"disk", OK, text, ""}
}

// checkUpstreams returns a result for each upstream that the node has probed. It warns when less than a tenth of a
// quota is left.
func checkUpstreams(n adminapi.NodeStatus, p adminapi.Probes) (results []Result) {
	const quotaHint = "configure credentials for this upstream, or wait for the quota to reset"
	for _, name := range slices.Sorted(maps.Keys(p.Upstreams)) {
		r := Result{name, OK, "reachable; no pull quota reported to this node", ""}
		stats := n.Upstream.Upstreams[name]
		switch problem := p.Upstreams[name]; {
		case stats.LoginProblem != "":
			const hint = "check the farm's credentials"
			r = Result{name, Failed, "reachable, but " + stats.LoginProblem, hint}
		case slices.Contains(p.Failing, name):
			r = Result{
				name, Failed, problem,
				"the upstream accepts connections, but requests fail: check its status page and any proxy that you use",
			}
		case problem != "":
			r = Result{
				name, Failed, problem,
				"check DNS and the upstream's url, proxy and ca_file settings; " +
					"if this host has no internet access, set 'egress: no' in its configuration and restart p2pd",
			}
		case stats.Cause == adminapi.CauseRateLimit:
			r = Result{name, Warning, "reachable, but " + stats.Problem, quotaHint}
		case stats.Problem != "":
			const hint = "check the upstream's status page, " +
				"and make sure that this host can reach its CDN and token service"
			r = Result{name, Warning, "reachable, but " + stats.Problem, hint}
		case stats.RateLimit > 0 && stats.RateRemaining >= 0:
			r.Text = fmt.Sprintf("reachable; the upstream last reported %d of %d pulls left in its quota",
				stats.RateRemaining, stats.RateLimit)
			if stats.RateRemaining*10 < stats.RateLimit {
				r.Level = Warning
				r.Hint = quotaHint
			}
		}

		results = append(results, r)
	}
	return results
}

// checkCertificate returns Failed when the node has not joined its farm.
func checkCertificate(t adminapi.NodeTrust) Result {
	switch {
	case t.Waiting != "":
		return Result{
			"certificate", Failed, t.Waiting,
			"check the join and trust.token_file settings, make sure that a server is running, and " +
				member.FirewallAdvice,
		}
	case t.Server:
		return Result{"certificate", OK, "this node is a server", ""}
	}
	return Result{"certificate", OK, "this node is an agent", ""}
}

// checkInternet returns OK if at least one server appears to have access to the upstreams.
func checkInternet(n adminapi.NodeStatus, p adminapi.Probes) Result {
	if n.Trust.Server && slices.Contains(slices.Collect(maps.Values(p.Upstreams)), "") {
		return Result{"internet", OK, "this server can reach an upstream", ""}
	}

	for _, m := range p.Members {
		if m.Egress && m.Error == "" && m.Server {
			return Result{"internet", OK, "the server " + m.Label() + " has egress enabled", ""}
		}
	}

	return Result{
		"internet", Failed, "no server can reach an upstream",
		"servers need upstream access to resolve tags: check whether the upstream is down; if it is not, " +
			"give the server token to a host with internet access to make it a server",
	}
}
