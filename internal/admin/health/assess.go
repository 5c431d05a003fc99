// Package health assesses the health of a farm: it turns the statuses of the members into totals, warnings and advice.
//
// Start with [AssessFarm], which completes an [adminapi.FarmStatus]. [AssessCatalog] and [OwnWarnings] assess the
// catalog and a single node.
//
// The package does no I/O and keeps no state. Package adminserver collects the statuses, and docs/runbook.md has a
// section for each kind of warning.
package health

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// An assessment is a FarmStatus that is being filled in.
type assessment struct {
	*adminapi.FarmStatus
	missing adminapi.MissingHosts
}

// AssessFarm fills in the totals, summaries and warnings of a FarmStatus. status.Members must already be populated and
// sorted by ID. self is the node that collected the statuses, and selfUnreachable is true if other members cannot
// connect to it.
func AssessFarm(
	status *adminapi.FarmStatus, self adminapi.NodeStatus, missing adminapi.MissingHosts, selfUnreachable bool,
) {
	s := assessment{status, missing}
	s.assess()
	s.Coverage = s.coverage()
	s.checkNetwork()
	s.checkUDP()
	if selfUnreachable {
		s.warn(adminapi.WarnNetwork, self.ID,
			"other members cannot reach this node at "+self.Addresses.Peer+
				": the port is closed, or peer.advertise is wrong")
	}

	s.checkHostList()
	s.explain()
	s.adviseFor(self)
}

// statuses yields the status of each member that responded.
func (s *assessment) statuses() iter.Seq[*adminapi.NodeStatus] {
	return func(yield func(*adminapi.NodeStatus) bool) {
		for _, m := range s.Members {
			if m.Node != nil && !yield(m.Node) {
				return
			}
		}
	}
}

func (s *assessment) assess() {
	s.Totals = s.totals()
	s.Ring = s.commonRing()
	s.Hosted = s.hosted()
	s.Catalog = s.catalog()
	s.Trust = s.trust()

	for _, m := range s.Members {
		s.checkMember(m)
	}

	s.checkAgents()
	s.checkProtocols()
	s.checkReleases()
	s.checkCatalog()
	s.checkHosted()
	s.checkBackup()
	s.checkUpstreams()
	s.checkHostsWithoutEgress()
	s.checkUpstreamNames()
	s.checkEgress()
	s.checkBypassed()
	s.checkOutdatedSetup()
	s.checkUnmirrored()
	s.checkBypassedPins()
	s.checkDeniedPulls()
	s.checkPinExpiry()
	s.checkBlocked()
	s.checkOutdated()
	s.checkTrust()
	s.checkRotation()
	s.checkPlacement()
	s.checkClocks()
}

// warn adds a warning and marks the farm as degraded. memberID is "" for a farm-wide warning.
func (s *assessment) warn(kind, memberID, text string) {
	s.notify(kind, memberID, text)
	s.Warnings[len(s.Warnings)-1].Degrades, s.Degraded = true, true
}

// notify adds a notice, which is a warning that does not mark the farm as degraded.
func (s *assessment) notify(kind, memberID, text string) {
	s.Warnings = append(s.Warnings, adminapi.Warning{Kind: kind, Member: memberID, Text: adminapi.Truncate(text)})
}

// hostArgument identifies m in a suggested command. It uses the ID if another member has the same name, as happens
// after a host is reinstalled.
func (s *assessment) hostArgument(m adminapi.MemberStatus) string {
	for _, other := range s.Members {
		if other.Name == m.Name && other.ID != m.ID {
			return adminapi.HostArgument("", m.ID)
		}
	}
	return adminapi.HostArgument(m.Name, m.ID)
}

// checkMember adds warnings if a member did not respond or reports problems. It ignores missing hosts in farms where
// hosts are expected to come and go. Only persistent ring disagreements are reported, because rings differ for a few
// seconds after each restart.
func (s *assessment) checkMember(m adminapi.MemberStatus) {
	if s.isExpectedLoss(m) {
		return
	}

	if m.Node == nil {
		s.warn(adminapi.WarnUnreachable, m.ID, unreachableText(m))
		s.Warnings[len(s.Warnings)-1].Advice = fmt.Sprintf(
			"%s, or run `p2pctl node rm %s` if the host is permanently gone",
			unreachableAdvice, s.hostArgument(m))
		return
	}

	s.checkHost(m.Node)
	s.checkEngine(m.Node)
	switch {
	case m.Node.LacksHostedSpace():
		s.warn(adminapi.WarnDisk, m.ID, "the disk is full, with "+formatBytes(m.Node.Store.FreeBytes)+
			" free, which is less than hosted.min_free, so this server cannot store pushed images")
		s.Warnings[len(s.Warnings)-1].Advice = "free disk space on that host, " +
			"or lower hosted.min_free and restart p2pd" + oversizedPushAdvice
	case m.Node.Store.IsFull():
		s.warn(adminapi.WarnDisk, m.ID, fullDiskText(m.Node.Store))
		if m.Node.Hosted != nil && m.Node.Hosted.Blobs > 0 {
			s.Warnings[len(s.Warnings)-1].Advice = defaultAdvice(adminapi.WarnDisk) + oversizedPushAdvice
		}
	default:
		s.checkKept(m.Node)
		if alarm := m.Node.Store.Alarm; alarm != "" {
			s.warn(adminapi.WarnAlarm, m.ID, alarm)
		}
	}

	for _, alarm := range m.Node.Alarms {
		switch {
		case alarm == m.Node.Store.Alarm:
		case alarm == m.Node.Trust.Waiting && m.ID == s.Self:
			s.warn(adminapi.WarnJoin, m.ID, alarm)
		default:
			s.warn(adminapi.WarnAlarm, m.ID, alarm)
		}
	}

	for _, id := range m.Node.RingDisagreements {
		s.warn(adminapi.WarnRing, m.ID, "the hash ring has been out of sync with "+id+" for more than a minute")
	}
}

func (s *assessment) isExpectedLoss(m adminapi.MemberStatus) bool {
	return m.State == member.Gone && s.missing.ChurnExpected
}

// checkAgents adds a notice if all agents are gone from a farm in which checkMember ignores missing hosts. The agents
// may have been scaled down, but they may also be unable to reach the servers.
func (s *assessment) checkAgents() {
	var gone []string
	var since time.Time
	for _, m := range s.Members {
		if m.Server {
			continue
		}
		if !s.isExpectedLoss(m) {
			return
		}

		gone = append(gone, m.ID)
		if m.GoneSince.After(since) {
			since = m.GoneSince
		}
	}
	if len(gone) == 0 {
		return
	}

	s.notify(adminapi.WarnUnreachable, "", "all agents are gone ("+summarizeHosts(gone)+")")
	w := &s.Warnings[len(s.Warnings)-1]
	w.Since = since
	w.Advice = "if they were not removed on purpose, start p2pd on those hosts, and " + member.FirewallAdvice
}

func fullDiskText(d adminapi.Store) string {
	text := fmt.Sprintf("the disk is full, with %s free (%d%%)", formatBytes(d.FreeBytes), 100*d.FreeBytes/d.DiskBytes)
	return text + ": " + cmp.Or(d.Alarm, "the node cannot cache anything")
}

// checkHostList adds a warning if the list of hosts could not be read, because missing hosts may then go unnoticed.
func (s *assessment) checkHostList() {
	if s.missing.Err == nil {
		return
	}

	if !slices.ContainsFunc(s.Members, func(m adminapi.MemberStatus) bool { return m.Server && m.Answered }) {
		s.warn(adminapi.WarnServers, "",
			"no server is responding: hosted images are unavailable, pushes fail, new hosts cannot join, "+
				"and the list of missing hosts may be incomplete")
	} else if s.Catalog != nil && s.Catalog.ID != "" {
		s.notify(adminapi.WarnCatalog, "", "the list of missing hosts may be incomplete: "+s.missing.Err.Error())
	}
}

func unreachableText(m adminapi.MemberStatus) string {
	switch {
	case m.State == member.Gone && m.PeerAddr == "":
		return "is gone"
	case m.State == member.Gone:
		return fmt.Sprintf("is gone (%s)", m.PeerAddr)
	case m.PeerAddr == "":
		return "is unreachable: " + m.Error
	}
	return fmt.Sprintf("is unreachable: %s: %s", m.PeerAddr, m.Error)
}

// OwnWarnings returns the warnings that can be derived from a single node's status. It does not fill in the default
// advice.
func OwnWarnings(n adminapi.NodeStatus) []adminapi.Warning {
	s := assessment{FarmStatus: &adminapi.FarmStatus{
		CollectedAt: time.Now(),
		Self:        n.ID,
		Members:     []adminapi.MemberStatus{{ID: n.ID, Node: &n}},
	}}
	s.assess()
	return s.Warnings
}

// checkHost adds notices if the node's cache has shrunk or is too small, or if an upstream's pull quota is nearly
// exhausted. These problems do not degrade the farm, because pulls still work.
func (s *assessment) checkHost(n *adminapi.NodeStatus) {
	d := n.Store
	cacheIsReduced := d.MaxBytes == 0 || d.BudgetBytes < d.MaxBytes
	if d.IsLow() && !d.IsFull() && cacheIsReduced {
		s.notify(adminapi.WarnDisk, n.ID,
			fmt.Sprintf("the cache was reduced to %s: only %d%% of the disk is free, but cache.min_free is %.0f%%",
				formatBytes(d.BudgetBytes),
				100*d.FreeBytes/d.DiskBytes, 100*float64(d.MinFreeBytes)/float64(d.DiskBytes)))
	}

	if d.OversizeBytes > 0 {
		s.notify(adminapi.WarnCache, n.ID, fmt.Sprintf("the cache is too small: a layer of %s does not fit in %s",
			formatBytes(d.OversizeBytes), formatBytes(d.MaxBytes)))
	}

	for _, name := range slices.Sorted(maps.Keys(n.Upstream.Upstreams)) {
		if u := n.Upstream.Upstreams[name]; u.RateRemaining >= 0 && u.RateRemaining*10 < u.RateLimit {
			s.notify(adminapi.WarnQuota, n.ID, fmt.Sprintf("%s last reported only %d of %d pulls left in its quota",
				name, u.RateRemaining, u.RateLimit))
			break
		}
	}
}

func formatBytes(n int64) string {
	return strings.Replace(humanize.IBytes(uint64(max(n, 0))), ".0 ", " ", 1)
}

// checkNetwork warns if this node appears to be partitioned from the farm: it cannot reach any other member, and either
// a member is unexpectedly missing or the catalog has no quorum. A member that refuses the connection is considered
// reachable, because the refusal shows that the network works.
func (s *assessment) checkNetwork() {
	missing := s.Catalog != nil && s.Catalog.States[adminapi.CatalogNoQuorum] > 0
	for _, m := range s.Members {
		reached := m.Answered || m.Error == syscall.ECONNREFUSED.Error()
		if reached && m.ID != s.Self {
			return
		}
		if !m.Answered && !s.isExpectedLoss(m) {
			missing = true
		}
	}

	if missing {
		s.warn(adminapi.WarnNetwork, "", "this host cannot reach any other member")
	}
}

// checkUDP warns about members that receive no UDP gossip. It does nothing unless at least two members responded,
// because a lone member has no peers to receive gossip from.
func (s *assessment) checkUDP() {
	responding := slices.Collect(s.statuses())
	for _, n := range responding {
		if n.NoUDP && len(responding) > 1 {
			s.warn(adminapi.WarnRing, n.ID, "the node receives no gossip over UDP at "+n.Addresses.Gossip)
		}
	}
}

// checkProtocols warns about live members whose peer protocol versions are incompatible with this node's. It relies
// only on gossip data, because such members may not respond to queries.
func (s *assessment) checkProtocols() {
	at := slices.IndexFunc(s.Members, func(m adminapi.MemberStatus) bool { return m.ID == s.Self })
	if at < 0 {
		return
	}

	self := s.Members[at]
	for _, m := range s.Members {
		switch {
		case !m.Alive():
		case m.ProtoMax < self.ProtoMin:
			s.warn(adminapi.WarnVersion, m.ID, "version "+releaseOf(m)+" is too old to communicate with this host")
		case m.ProtoMin > self.ProtoMax:
			s.warn(adminapi.WarnVersion, m.ID, "version "+releaseOf(m)+" is too new to communicate with this host")
		}
	}
}

// checkReleases adds a notice if the live members run different releases, as they do during an upgrade.
func (s *assessment) checkReleases() {
	hosts := map[string][]string{} // member IDs by release
	for _, m := range s.Members {
		if m.Alive() && m.Version != "" {
			hosts[releaseOf(m)] = append(hosts[releaseOf(m)], m.ID)
		}
	}
	if len(hosts) < 2 {
		return
	}

	var releases []string
	for _, release := range slices.Sorted(maps.Keys(hosts)) {
		releases = append(releases, release+" on "+summarizeHosts(hosts[release]))
	}
	s.notify(adminapi.WarnVersion, "", "members run different releases: "+strings.Join(releases, ", "))
}

var plainVersion = regexp.MustCompile(`^[\w.+~-]*$`)

// releaseOf returns the version that m announces, unless that text could be mistaken for part of the advice.
func releaseOf(m adminapi.MemberStatus) string {
	if !plainVersion.MatchString(m.Version) {
		return "(invalid)"
	}
	return m.Version
}
