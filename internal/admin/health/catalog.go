package health

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// startupGrace is how long a node may wait for the catalog after startup before a warning is raised.
const startupGrace = time.Minute

// manyServers is the largest recommended number of servers. Additional servers are costly, because the leader sends
// each write to every server, and risky, because every server has full control of the farm.
const manyServers = 15

// catalog summarizes the catalog that most members report, or returns nil if no member reports a catalog state. If
// members disagree about the leader, the member with the highest commit index takes precedence.
func (s *assessment) catalog() *adminapi.FarmCatalog {
	c := &adminapi.FarmCatalog{States: map[string]int{}}
	known := s.catalogIDs()
	for _, id := range slices.Sorted(maps.Keys(known)) {
		if known[id] > known[c.ID] {
			c.ID = id
		}
	}

	for n := range s.statuses() {
		if n.Catalog == nil {
			continue
		}

		c.States[n.Catalog.State]++
		if n.Catalog.ID != c.ID {
			continue
		}

		if n.Catalog.Leader != "" && (c.Leader == "" || n.Catalog.Commit > c.Commit) {
			c.Leader = n.Catalog.Leader
		}
		c.Commit = max(c.Commit, n.Catalog.Commit)
		if n.Catalog.State == adminapi.CatalogVoter {
			c.LiveVoters++
		}
	}

	if len(c.States) == 0 {
		return nil
	}
	return c
}

// catalogIDs returns the number of members that report each catalog ID.
func (s *assessment) catalogIDs() map[string]int {
	known := map[string]int{}
	for n := range s.statuses() {
		if n.Catalog != nil && n.Catalog.ID != "" {
			known[n.Catalog.ID]++
		}
	}
	return known
}

// checkCatalog adds a warning to s when members report different catalogs, cannot use the catalog, or report a problem
// with it. Members with the same problem share one warning.
func (s *assessment) checkCatalog() {
	hasFailed := s.checkReplicas()
	for n := range s.statuses() {
		if n.Catalog != nil && n.Catalog.State == adminapi.CatalogLost {
			s.warn(adminapi.WarnCatalogLost, "", n.Catalog.Problem)
			return // other catalog problems are only symptoms of the lost catalog
		}
	}

	if known := s.catalogIDs(); len(known) > 1 {
		s.warn(adminapi.WarnCatalog, "", fmt.Sprintf("members report %d catalogs, but a farm must have only one: %s",
			len(known), strings.Join(slices.Sorted(maps.Keys(known)), ", ")))
	}
	if c := s.Catalog; c != nil && c.States[adminapi.CatalogVoter]+c.States[adminapi.CatalogNonVoter] > manyServers {
		s.notify(adminapi.WarnCatalog, "",
			fmt.Sprintf("the farm has more than %d servers: give the server token to 3 or 5 hosts, "+
				"and an agent token to the others", manyServers))
	}

	lacksQuorum := hasFailed || s.checkQuorum()
	members := map[string][]string{} // member ids by problem
	for n := range s.statuses() {
		isDiskProblem := n.Store.IsFull() && n.Catalog != nil && n.Catalog.Usable()
		isExplained := lacksQuorum && n.Catalog != nil && n.Catalog.State == adminapi.CatalogNoQuorum
		if problem := catalogProblem(n); problem != "" && !isDiskProblem && !isExplained {
			members[problem] = append(members[problem], n.ID)
		}
	}

	for _, problem := range slices.Sorted(maps.Keys(members)) {
		switch ids := members[problem]; {
		case len(ids) == 1 && len(s.Members) > 1:
			s.warn(adminapi.WarnCatalog, ids[0], problem)
		case len(ids) >= s.Totals.Answered:
			s.warn(adminapi.WarnCatalog, "", problem)
		default:
			s.warn(adminapi.WarnCatalog, "", problem+" (reported by "+summarizeList(ids)+")")
		}
		s.Warnings[len(s.Warnings)-1].Advice = s.drainAdvice()
	}
}

// drainAdvice suggests returning a drained server to service if the catalog has a leader but too few voters to tolerate
// a failure. Otherwise, it returns "".
func (s *assessment) drainAdvice() string {
	inService := s.Catalog.LiveVoters
	for _, m := range s.Members {
		isVoter := m.Node != nil && m.Node.Catalog != nil && m.Node.Catalog.State == adminapi.CatalogVoter
		if isVoter && m.State == member.Draining {
			inService--
		}
	}
	if s.Catalog.Leader == "" || inService >= 3 {
		return ""
	}

	for _, m := range s.Members {
		if m.Server && m.Answered && m.State == member.Draining {
			return fmt.Sprintf("if the maintenance of %s is finished, run `p2pctl node drain %[1]s --cancel`",
				s.hostArgument(m))
		}
	}
	return ""
}

// checkReplicas warns about each server whose catalog replica cannot start. It reports whether it found any.
func (s *assessment) checkReplicas() (hasFailed bool) {
	for n := range s.statuses() {
		if n.Catalog == nil || n.Catalog.State != adminapi.CatalogFailed {
			continue
		}

		kind := adminapi.WarnCatalogReplica
		if n.Store.IsFull() {
			kind = adminapi.WarnCatalog // rank below the disk warning, which is the root cause
		}
		s.warn(kind, "", n.Catalog.Problem) // no member ID: the text already identifies the server
		hasFailed = true
	}
	return hasFailed
}

// checkQuorum reports whether the catalog has lost its quorum because servers are missing, and adds a warning if so. If
// no server responds at all, checkHostList adds the warning instead.
func (s *assessment) checkQuorum() bool {
	var missing []string
	stuck := 0
	for _, m := range s.Members {
		switch {
		case !m.Server:
		case m.Node == nil:
			missing = append(missing, m.ID)
		case m.Node.Catalog != nil && m.Node.Catalog.State == adminapi.CatalogNoQuorum:
			stuck++
		default:
			return false
		}
	}
	if stuck == 0 || len(missing) == 0 {
		return false
	}

	s.warn(adminapi.WarnQuorum, "", "no quorum without "+summarizeList(missing)+
		", so you cannot push images or change pins; "+
		"pulling a hosted image by tag may fail or return an outdated image (see hosted.stale_tag_ttl)")

	for i, w := range s.Warnings {
		if w.Kind == adminapi.WarnUnreachable && slices.Contains(missing, w.Member) { // p2pctl node rm needs a quorum
			s.Warnings[i].Advice = unreachableAdvice
		}
	}
	return true
}

// catalogProblem describes the node's problem with the catalog. It returns "" if there is none, or if the node has just
// started and is still waiting for the catalog.
func catalogProblem(n *adminapi.NodeStatus) string {
	if n.Catalog == nil {
		return ""
	}

	state := adminapi.DescribeCatalogState(n.Catalog.State)
	switch {
	case n.Catalog.State == adminapi.CatalogFailed: // reported by checkReplicas
		return ""
	case n.Catalog.Usable(), strings.HasPrefix(n.Catalog.Problem, state):
		return n.Catalog.Problem
	case n.Catalog.State == adminapi.CatalogWaiting && time.Duration(n.UptimeSeconds)*time.Second < startupGrace:
		return ""
	case n.Catalog.State == adminapi.CatalogWaiting && n.Catalog.Problem != "":
		return state + ": " + n.Catalog.Problem
	}
	return state
}

// AssessCatalog fills in s.Degraded and s.Advice. If the local node runs in a pod, the advice refers to kubectl instead
// of systemd.
func AssessCatalog(s *adminapi.CatalogStatus, self adminapi.NodeStatus) {
	var unreachable, failing []string
	for _, v := range s.Voters {
		if !v.Alive {
			unreachable = append(unreachable, v.Label())
		} else if v.Problem != "" {
			failing = append(failing, v.Label())
		}
	}

	s.Degraded = !s.Usable() || s.Problem != "" || len(unreachable)+len(failing) > 0
	s.Advice = Advise(self, catalogAdvice(s, unreachable, failing))
	s.Problem = Advise(self, s.Problem)
}

const (
	withoutCatalog = "In the meantime, requests to push an image or to pull a hosted image by tag " +
		"fail with status 503. Other pulls continue to work."
	withoutQuorum = "In the meantime, pushes fail with status 503. " +
		"Pulls continue, and hosted tags remain available for the period set in hosted.stale_tag_ttl."
)

// catalogAdvice returns instructions for fixing the catalog, or "" if there is nothing to fix. It takes the names of
// the voters that are unreachable and of those that cannot write to disk.
func catalogAdvice(s *adminapi.CatalogStatus, unreachable, failing []string) string {
	spare := "it cannot tolerate another voter failure"
	if s.FailureTolerance > 0 {
		spare = fmt.Sprintf("it can tolerate the loss of only %d more of its voters", s.FailureTolerance)
	}

	switch {
	case s.State == adminapi.CatalogWaiting:
		return "Servers create the catalog automatically once the number of connected servers " +
			"reaches catalog.expect. " + withoutCatalog
	case s.State == adminapi.CatalogFailed:
		return s.Problem + "."
	case s.State == adminapi.CatalogNoQuorum && len(failing) > 0:
		return fmt.Sprintf("The replica on %s has failed, and the other voters have no quorum without it. "+
			"Run p2pctl status for advice. %s", strings.Join(failing, ", "), withoutQuorum)
	case s.State == adminapi.CatalogLost:
		return "If a server still has its data, start it. " +
			"If you have replaced the farm's tokens, run p2pctl catalog restore on a server. " +
			"Otherwise run p2pctl catalog restore FILE with a backup, " +
			"or start empty with p2pctl catalog restore --empty. " + withoutCatalog
	case s.State == adminapi.CatalogNoQuorum && len(unreachable) == 0:
		return "The voters are electing a leader, or this node cannot reach them. " +
			"If this persists, run p2pctl node ls to see which members are reachable. " + withoutQuorum
	case s.State == adminapi.CatalogNoQuorum:
		return missingVotersAdvice(len(s.Voters), unreachable) +
			" If they are permanently lost, run p2pctl catalog restore on a server " +
			"(add --empty to start with an empty catalog). " + withoutQuorum
	case len(unreachable) > 0:
		return fmt.Sprintf("%s cannot be reached. The catalog still works, but %s. "+
			"If a spare server is available, it takes over as a voter within seconds; "+
			"otherwise start p2pd on that host.", strings.Join(unreachable, ", "), spare)
	case len(failing) > 0:
		return fmt.Sprintf("The replica on %s is not writable. The catalog still works, but %s. "+
			"Fix the cause, or stop p2pd on that host "+
			"so that a spare server, if there is one, takes over as a voter.", strings.Join(failing, ", "), spare)
	}
	return ""
}

// missingVotersAdvice explains why a catalog with unreachable voters has no leader, and which servers to start.
func missingVotersAdvice(voters int, unreachable []string) string {
	names := strings.Join(unreachable, ", ")
	needed, reachable := voters/2+1, voters-len(unreachable)
	if reachable >= needed {
		return "Enough voters can be reached, but they have not elected a leader. If this persists, start p2pd on " +
			names + "."
	}
	return fmt.Sprintf("The catalog needs %d of its %d voters, but only %d can be reached. Start p2pd on %s.",
		needed, voters, reachable, names)
}
