package health

import (
	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// A rebootCheck holds what the farm can rely on while one member is down.
type rebootCheck struct {
	status  *adminapi.FarmStatus
	catalog adminapi.CatalogStatus

	// These sets contain member IDs.
	voters        map[string]bool
	workingVoters map[string]bool
	servers       map[string]bool // servers that responded
	resolvers     map[string]bool // servers that responded and can reach the upstreams
}

// AssessReboots fills in the RebootRisks of each member. AssessFarm must have completed the status.
func AssessReboots(status *adminapi.FarmStatus, catalog adminapi.CatalogStatus) {
	c := rebootCheck{
		status:        status,
		catalog:       catalog,
		voters:        map[string]bool{},
		workingVoters: map[string]bool{},
		servers:       map[string]bool{},
		resolvers:     map[string]bool{},
	}

	inService := map[string]bool{}
	for _, m := range status.Members {
		if m.Node == nil || !m.Server {
			continue
		}
		inService[m.ID] = m.State != member.Draining && m.Node.Drain == nil
		c.servers[m.ID] = true
		if m.Egress {
			c.resolvers[m.ID] = true
		}
	}

	// The catalog's view of a voter can be some seconds old, so a working voter must also have responded just now.
	for _, v := range catalog.Voters {
		c.voters[v.Node] = v.Alive || c.servers[v.Node]
		if v.Alive && v.Problem == "" && inService[v.Node] {
			c.workingVoters[v.Node] = true
		}
	}

	for i, m := range status.Members {
		status.Members[i].RebootRisks = append(c.quorumRisks(m), c.serviceRisks(m)...)
	}
}

// quorumRisks applies the condition that a drain waits for: the other voters must form a quorum, unless the farm has
// no other member.
func (c rebootCheck) quorumRisks(m adminapi.MemberStatus) []string {
	switch {
	case len(c.status.Members) == 1:
		return nil
	case c.servers[m.ID] && len(c.catalog.Voters) == 0:
		return []string{"The catalog's voters are not known, so the catalog may need this server."}
	case c.voters[m.ID] && countOthers(c.workingVoters, m.ID) < c.catalog.Quorum:
		return []string{"The catalog would have no quorum, so pushes and pin changes would fail."}
	}
	return nil
}

func (c rebootCheck) serviceRisks(m adminapi.MemberStatus) (risks []string) {
	n := m.Node
	if n == nil {
		return nil
	}

	isDrained := n.Drain != nil && n.Drain.Drained
	if n.Drain != nil && !isDrained {
		risks = append(risks, "The drain has not finished.")
	}
	if n.Hosted != nil && n.Hosted.Blobs > 0 && !isDrained {
		farm := c.status.Hosted
		if farm.Copies < 2 || farm.AtRiskBlobs > 0 || countOthers(c.servers, m.ID) == 0 {
			risks = append(risks, "Some hosted images may have no other reachable replica.")
		}
	}

	isLastResolver := c.resolvers[m.ID] && len(c.resolvers) == 1
	if isLastResolver && c.status.Totals.Answered > 1 {
		risks = append(risks, "The farm would be unable to resolve tags, because no other server has internet access.")
	}

	if n.Hosted != nil && n.Hosted.Uploads > 0 {
		risks = append(risks, adminapi.Plural(n.Hosted.Uploads, "upload")+" to this host would be interrupted.")
	}
	if n.Swarms.Fetching > 0 {
		risks = append(risks, adminapi.Plural(n.Swarms.Fetching, "download")+" on this host would be interrupted.")
	}
	return risks
}

func countOthers(set map[string]bool, id string) int {
	if set[id] {
		return len(set) - 1
	}
	return len(set)
}
