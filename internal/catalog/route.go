package catalog

import (
	"cmp"
	"slices"

	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// A route identifies a catalog's replicas and leader.
type route struct {
	catalog string
	leader  string // node ID; "" when unknown
	servers []*catalogpb.Server
	term    uint64
}

// route returns the catalog's current leader and servers, according to the local replica and cached Hello replies. If
// neither source lists any servers, it uses the last known list.
func (c *Catalog) route() route {
	catalog := c.ID()
	if catalog == "" {
		return route{}
	}

	best := route{catalog: catalog}
	if r := c.local.current(); r != nil {
		best.leader, _ = r.leader()
		best.servers = r.wireServers()
		best.term = r.raft.CurrentTerm()
	}

	trustsOwnReplica := best.leader != "" && len(best.servers) > 0
	for node, reply := range c.members.recentReplies() {
		if reply.GetCatalog() != catalog || reply.GetTerm() < best.term || len(reply.GetServers()) == 0 {
			continue
		}

		isFromLeader := reply.GetLeader() == node && !trustsOwnReplica
		if reply.GetTerm() > best.term || best.leader == "" || isFromLeader {
			best = route{catalog, reply.GetLeader(), reply.GetServers(), reply.GetTerm()}
		}
	}

	last := c.lastRoute.Load()
	if len(best.servers) == 0 && last != nil && last.catalog == catalog {
		best.servers = last.servers
		best.term = max(best.term, last.term)
	}

	return best
}

// Servers returns the sorted IDs of all servers in the Raft configuration, including non-voters. It omits a voter
// that has left the farm but keeps its vote. It does not block.
func (c *Catalog) Servers() []string {
	return nodesOf(slices.DeleteFunc(slices.Clone(c.route().servers), c.voters.hasDeparted))
}

// nodesOf returns the servers' node IDs, sorted and deduplicated. Duplicates occur briefly after a node replaces a lost
// replica.
func nodesOf(servers []*catalogpb.Server) []string {
	ids := make([]string, 0, len(servers))
	for _, s := range servers {
		ids = append(ids, s.GetNode())
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// serversByProgress returns the IDs of the servers in rt, in order of preference. The leader comes first if it has
// replied recently. The other servers follow in descending order of applied index, with unresponsive servers last.
func (c *Catalog) serversByProgress(rt route) []string {
	nodes := nodesOf(rt.servers)
	// The leader may be missing from rt.servers, because a new replica's configuration is outdated until it catches up.
	if rt.leader != "" && !slices.Contains(nodes, rt.leader) {
		nodes = append(nodes, rt.leader)
	}

	replies := c.members.recentReplies()
	leads := func(node string) int { return b2i(node == rt.leader && replies[node] != nil) }
	slices.SortStableFunc(nodes, func(a, b string) int {
		return cmp.Or(cmp.Compare(leads(b), leads(a)), cmp.Compare(replies[b].GetApplied(), replies[a].GetApplied()))
	})

	return nodes
}

func b2i(b bool) int {
	if b {
		return 1
	}
	return 0
}
