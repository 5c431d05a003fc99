package catalog

import (
	"fmt"
	"slices"
	"strings"

	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// A State describes a node's catalog role or condition. Its values appear in the admin API and in metric labels.
type State string

// The states of a node.
const (
	WaitingForCatalog State = "waiting"
	Voter             State = "voter"
	NonVoter          State = "non-voter" // a server that has a replica but does not vote
	Agent             State = "agent"
	NoQuorum          State = "no_quorum"
	Lost              State = "lost"           // see ErrLost
	Failed            State = "replica_failed" // this server's replica cannot start
)

// description returns the form of s that is used in messages. It must match adminapi.DescribeCatalogState, because
// clients check whether a message already starts with the state.
func (s State) description() string {
	switch s {
	case NoQuorum:
		return "no quorum"
	case Lost:
		return "catalog lost"
	case WaitingForCatalog:
		return "waiting for a catalog"
	case Failed:
		return "replica failed"
	default:
		return string(s)
	}
}

// A Status is this node's view of the catalog.
type Status struct {
	State   State
	Catalog string // catalog ID, or "" if unknown
	Leader  string // node ID, or "" if unknown
	// Voters omits a voter that has left the farm but keeps its vote, unless the catalog needs it to regain a quorum.
	Voters []VoterStatus
	// Commit is the last committed log index, and Applied is the last index applied on this node.
	Commit, Applied, Term uint64
	// FailureTolerance is the number of additional voter failures that the catalog can survive without losing quorum. A
	// voter that is draining or cannot write is treated as failed.
	FailureTolerance int
	// Quorum is the number of voters that must be working.
	Quorum int
	// Problem is a problem that an operator should investigate, or "". In the WaitingForCatalog state, it describes
	// what the node is waiting for.
	Problem string

	departed int // number of voters omitted from Voters
}

// NoQuorumWarning returns a message that explains the effects of losing quorum and how to recover. staleTags indicates
// whether hosted tags still resolve.
func (s Status) NoQuorumWarning(staleTags bool) string {
	effect := "all pushes fail, and hosted images cannot be pulled by tag"
	todo := "see"
	if staleTags {
		effect = "pushes fail, and hosted tags may be out of date"
	}

	var missing []string
	for _, v := range s.Voters {
		if !v.Alive {
			missing = append(missing, v.Name)
		}
	}
	if len(missing) > 0 {
		todo = "start p2pd on " + strings.Join(missing, ", ") + ", or see"
	}

	return fmt.Sprintf("%s: %s (hosted.stale_tag_ttl); %s p2pctl catalog", NoQuorum.description(), effect, todo)
}

// A VoterStatus describes one voter.
type VoterStatus struct {
	Node, Name, Replica, Zone string
	Leader, Alive             bool
	// LagEntries is how many commands the voter is behind the leader, or -1 if the voter has not replied recently.
	LagEntries int64
	// Problem describes why the voter cannot write to its replica. It is empty if the voter can write.
	Problem string

	draining bool
}

// Status returns the catalog's status from cached state. It makes no RPCs and does not block.
func (c *Catalog) Status() Status {
	r := c.local.current()
	rt := c.route()
	replies := c.members.recentReplies()
	replies[c.cfg.Node] = c.hello()

	s := Status{
		State:   c.state(r, rt),
		Catalog: rt.catalog,
		Leader:  rt.leader,
		Term:    rt.term,
		Applied: replies[c.cfg.Node].GetApplied(),
		Commit:  replies[c.cfg.Node].GetCommit(),
	}
	if leader := replies[rt.leader]; leader.GetCatalog() == rt.catalog {
		s.Commit = max(s.Commit, leader.GetCommit())
	}

	working := 0
	for _, server := range rt.servers {
		switch {
		case !server.GetVoter():
		case s.State != NoQuorum && c.voters.hasDeparted(server):
			s.departed++
		default:
			v := c.voterStatus(server, s, replies)
			working += b2i(v.Alive && v.Problem == "" && !v.draining)
			s.Voters = append(s.Voters, v)
		}
	}
	s.Quorum = quorumOf(len(s.Voters) + s.departed)
	s.FailureTolerance = max(0, working-s.Quorum)

	s.Problem = c.problem(r, s, working)
	if failed := c.local.failure(); failed != nil {
		s.State = Failed
		s.Problem = c.failureProblem(failed, c.follows(rt))
	}

	return s
}

// state returns this node's current State. r is the local replica, or nil.
func (c *Catalog) state(r *replica, rt route) State {
	switch {
	case c.lost.Load():
		return Lost
	case len(rt.servers) == 0:
		return WaitingForCatalog
	case rt.leader == "":
		return NoQuorum
	case !c.cfg.Server:
		return Agent
	case r == nil || r.isEmpty():
		return WaitingForCatalog
	}

	if leader, _ := r.leader(); leader == "" {
		return NoQuorum
	}
	if slices.ContainsFunc(r.wireServers(), func(s *catalogpb.Server) bool {
		return s.GetRaft() == r.name && s.GetVoter()
	}) {
		return Voter
	}
	return NonVoter
}

// voterStatus returns the status of one voter. Followers do not poll each other, so a follower relies on the leader's
// reports about the other voters.
func (c *Catalog) voterStatus(
	server *catalogpb.Server, s Status, replies map[string]*catalogpb.HelloReply,
) VoterStatus {
	node := server.GetNode()
	m, _ := c.deps.Farm.Member(node)
	v := VoterStatus{
		Node:       node,
		Name:       c.members.nameOf(node),
		Replica:    server.GetRaft(),
		Zone:       m.Zone,
		Leader:     node == s.Leader,
		LagEntries: -1,
	}

	if reply := replies[node]; hostsReplica(reply, server) {
		v.Alive = true
		v.LagEntries = max(0, int64(s.Commit)-int64(reply.GetApplied()))
		v.Problem = reply.GetProblem()
		v.draining = reply.GetDraining()
	}

	if s.Leader == "" || s.Leader == c.cfg.Node || node == c.cfg.Node {
		return v
	}

	v.Alive = m.Alive()
	for _, seen := range replies[s.Leader].GetServers() {
		if seen.GetRaft() == v.Replica && !v.Leader {
			v.Alive = v.Alive && !seen.GetSilent()
			v.Problem = seen.GetProblem()
			v.draining = seen.GetDraining()
		}
	}

	return v
}

// problem returns the text for Status.Problem. working is the number of voters that are in service and can write.
func (c *Catalog) problem(r *replica, s Status, working int) string {
	switch {
	case s.State == Lost:
		return c.lostProblem()
	case s.State == WaitingForCatalog:
		return c.waitingFor()
	case r == nil:
		return ""
	case r.machine.Health() != nil:
		return r.machine.Health().Error()
	case s.State == NonVoter && r.store.problem() != "":
		return "this server cannot write the catalog to its disk: " + r.store.problem()
	case c.hasConflictingCatalog():
		return ErrTwoCatalogs.Error()
	case s.State == NoQuorum || s.FailureTolerance > 0:
		return ""
	case len(s.Voters) >= 3:
		if i := slices.IndexFunc(s.Voters, func(v VoterStatus) bool { return v.draining }); i >= 0 {
			return fmt.Sprintf("only %d of %d voters are in service while %s is drained, so do not stop another server",
				working, len(s.Voters), s.Voters[i].Name)
		}
		return fmt.Sprintf("only %d of %d voters are healthy, so pushes will fail if one more server is lost",
			working, len(s.Voters))
	case c.cfg.Expect >= 3: // warn only if the farm is meant to have three or more servers
		if name := c.members.drainedServer(); name != "" {
			return "fewer than 3 voters are in service while " + name + " is drained, " +
				"so pushes will fail if another server is lost"
		}
		return "fewer than 3 voters are in service, so pushes will fail if one server is lost: " +
			"start any stopped servers, add servers, or lower catalog.expect"
	}
	return ""
}

// waitingFor describes why this node has no catalog yet.
func (c *Catalog) waitingFor() string {
	if !c.cfg.Server {
		return "no server with a catalog is reachable"
	}
	if len(c.visibleCatalogs()) > 0 {
		return "the leader has not sent the catalog to this server yet"
	}
	if err := c.mayBootstrap(); err != nil {
		return err.Error()
	}
	return "this server is about to bootstrap the catalog"
}
