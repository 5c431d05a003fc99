package catalog

import (
	"slices"

	"github.com/hashicorp/raft"
)

// A State is a node's relation to the catalog, as text for operators.
type State string

// The states of a node.
const (
	WaitingForCatalog State = "waiting for a catalog"
	Voter             State = "voter"
	NonVoter          State = "non-voter"
	NoQuorum          State = "no quorum"
)

// A Status describes the catalog as this node knows it.
type Status struct {
	State   State
	Catalog string // "" while none is known
	Leader  string // node, or ""
	Voters  []VoterStatus
	// Commit is the index of the last command that a majority has; Applied is how far this node's replica is.
	Commit, Applied, Term uint64
	// Tolerance is how many more voters may fail before there is no quorum. A voter that cannot write has failed already.
	Tolerance int
	// Trouble is a problem that an operator should look into, or "".
	Trouble string
}

// A VoterStatus describes one voter.
type VoterStatus struct {
	Node, Replica, Zone string
	Leader, Alive       bool
	// Trails is how many commands the voter is behind the leader, by its last answer; -1 without a recent answer.
	Trails int64
	// Problem says why the voter cannot write to its disk, or is "". It then confirms no command.
	Problem string
}

// Status returns the catalog's ID, leader, voters and log position as this node knows them, and a problem that an
// operator should look into, if any. It asks no other node and does not block.
func (c *Catalog) Status() Status {
	id, r := c.local.state()
	rt := c.route()
	s := Status{State: WaitingForCatalog, Catalog: id.Catalog, Leader: rt.leader, Term: rt.term}
	if r != nil {
		s.State, s.Commit, s.Applied = r.state(), r.raft.CommitIndex(), r.machine.View().Index()
		if err := r.machine.Health(); err != nil {
			s.Trouble = err.Error()
		}
	}
	if r == nil && rt.leader != "" {
		s.State = NonVoter
	} else if r == nil && rt.term > 0 { // only a node with a replica reports a term
		s.State = NoQuorum
	}
	if s.Trouble == "" && c.otherFarm() != "" {
		s.Trouble = ErrTwoFarms.Error()
	}
	c.statusVoters(&s, rt, r)
	return s
}

// statusVoters sets s.Voters, and s.Tolerance to the number of voters that may still fail without the loss of the
// quorum. It raises s.Commit when the leader has reported a higher index. r is this node's replica, or nil.
func (c *Catalog) statusVoters(s *Status, rt route, r *replica) {
	replies := c.members.recentReplies()
	working := 0
	problems := make(map[string]string) // by replica, as the leader says
	if reply := replies[rt.leader]; reply != nil && reply.GetCatalog() == s.Catalog {
		s.Commit = max(s.Commit, reply.GetCommit())
		for _, server := range reply.GetServers() {
			problems[server.GetRaft()] = server.GetProblem()
		}
	}
	for _, server := range rt.servers {
		if !server.GetVoter() {
			continue
		}
		m, _ := c.parts.Farm.Member(server.GetNode())
		v := VoterStatus{Node: server.GetNode(), Replica: server.GetRaft(), Zone: m.Zone, Leader: server.GetNode() == rt.leader, Trails: -1}
		reply := replies[v.Node]
		switch {
		case v.Node == c.cfg.Node && r != nil && r.name == v.Replica:
			v.Alive, v.Trails, v.Problem = true, int64(s.Commit)-int64(r.raft.AppliedIndex()), r.store.problem()
		case reply != nil && reply.GetRaft() == v.Replica && reply.GetReplica():
			v.Alive, v.Trails, v.Problem = true, max(0, int64(s.Commit)-int64(reply.GetApplied())), reply.GetProblem()
		case rt.leader != c.cfg.Node && m.Alive():
			v.Alive, v.Problem = true, problems[v.Replica] // only the leader asks the voters
		}
		if v.Alive && v.Problem == "" {
			working++
		}
		s.Voters = append(s.Voters, v)
	}
	s.Tolerance = max(0, working-(len(s.Voters)/2+1))
}

// state returns the catalog state of a node with this replica: Voter, NonVoter while it has no vote, NoQuorum without a
// leader, and WaitingForCatalog until the leader's first message.
func (r *replica) state() State {
	leader, _ := r.leader()
	if leader == "" {
		if len(r.servers()) == 0 {
			return WaitingForCatalog
		}
		return NoQuorum
	}
	if r.votes() {
		return Voter
	}
	return NonVoter
}

// votes reports whether this replica has a vote. A new replica gets its vote when it has nearly all of the log.
func (r *replica) votes() bool {
	return slices.ContainsFunc(r.servers(), func(s raft.Server) bool {
		return s.ID == raft.ServerID(r.name) && s.Suffrage == raft.Voter
	})
}
