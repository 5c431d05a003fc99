package catalog

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	"github.com/pullonce/pullonce/internal/farm/member"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// A voterManager chooses the catalog's voters among the trusted nodes while this node leads.
type voterManager struct {
	cfg     Config
	farm    Farm
	trusted func(id string) bool
	log     *slog.Logger
	local   *localReplica
	members *members
	due     chan struct{} // see wake

	mu     sync.Mutex
	leader lastLeader
}

// lastLeader is the replica that this node's replica followed last, and when it last heard from it.
type lastLeader struct {
	name string
	at   time.Time
}

// replicaHistory holds what a leader has observed of the replicas in earlier checks. One goroutine uses it.
type replicaHistory struct {
	replica           *replica
	lastAnswer        map[string]time.Time // replica name -> when it last answered
	added             map[string]time.Time // replica name -> when it was added to the configuration
	failed            map[string]time.Time // node -> until when it is no candidate, because it failed to start a replica
	expired           time.Time            // last check for expired pins
	tombstonesChecked time.Time            // last check for old tombstones
	differsSince      time.Time            // since when a replica uses another configuration than the leader; zero: none does
}

const (
	catchUp     = 15 * time.Second // time for a new replica to receive most of the log
	nearly      = 64               // entries that a replica may lack when it gets its vote
	failedPause = 5 * time.Second
	changePause = 100 * time.Millisecond // pause between the changes that replace one voter
)

// wake makes manageVoters check the voters. It does not block. Catalog.follow calls it regularly, so that both share one timer.
func (vm *voterManager) wake() {
	select {
	case vm.due <- struct{}{}:
	default:
	}
}

// manageVoters regularly adds, promotes and removes replicas while this node leads, and deletes expired pins and old tombstones.
// It only logs errors. It returns nil when ctx ends.
func (vm *voterManager) manageVoters(ctx context.Context) error {
	next := time.NewTimer(vm.cfg.Poll / 2)
	defer next.Stop()
	var s *replicaHistory
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-next.C:
		case <-vm.due:
		}
		r := vm.local.current()
		if r == nil || !r.leads() {
			s = nil
			continue
		}
		if s == nil || s.replica != r {
			s = &replicaHistory{
				replica: r, lastAnswer: map[string]time.Time{}, added: map[string]time.Time{}, failed: map[string]time.Time{}, tombstonesChecked: time.Now(),
			}
		}
		more, err := vm.improveVoters(ctx, s)
		if more {
			next.Reset(changePause)
		}
		if err != nil && ctx.Err() == nil {
			vm.log.LogAttrs(ctx, slog.LevelWarn, "voters not changed", slog.Any("error", err))
		}
	}
}

// improveVoters makes at most one change to the voters: it adds, promotes or removes a replica, or transfers the leadership.
// It also deletes expired pins and old tombstones. Call it only while this node leads. It fails when there is no quorum, or
// when the member that should start a replica refuses or does not answer; the next call tries again. more reports whether
// another change is due soon: after a change, and while a new replica receives the log.
func (vm *voterManager) improveVoters(ctx context.Context, s *replicaHistory) (more bool, err error) {
	if err := vm.expire(ctx, s); err != nil {
		return false, err
	}
	for _, server := range s.replica.servers() {
		if server.Suffrage != raft.Voter { // its vote depends on how much of the log it has now
			_, node := parseReplicaAddress(server.Address)
			more = vm.members.askOne(ctx, node) != nil || more
		}
	}
	servers, members := vm.replicaStatuses(s), 0
	for _, m := range vm.farm.Members() {
		if m.State != member.Draining && m.State != member.Left && vm.trusted(m.ID) && (m.Alive() || time.Since(m.GoneSince) < vm.cfg.VoterGone) {
			members++
		}
	}
	m := plan(servers, vm.candidates(s, servers), members, func(m candidate) bool {
		return time.Since(m.since) >= vm.cfg.Settled
	})
	if m.kind == stay {
		return more, vm.repeatConfiguration(ctx, s)
	}
	err = vm.makeMove(ctx, s, m)
	return err == nil, err
}

// repeatAfter is how long a replica may use another configuration than the leader before the leader repeats it.
const repeatAfter = 10 * time.Second

// repeatConfiguration appends raft's configuration to the log once more when a replica has used another configuration for 10 s.
// Raft 1.8 can miss a configuration entry when it deletes the end of its log. repeatConfiguration records in s when the
// difference began. It waits for the commit, and fails when raft does or ctx ends.
func (vm *voterManager) repeatConfiguration(ctx context.Context, s *replicaHistory) error {
	r, replies := s.replica, vm.members.recentReplies()
	mine := configurationOf(r.wireServers())
	differs := false
	for _, server := range r.servers() {
		name, node := parseReplicaAddress(server.Address)
		reply := replies[node]
		differs = differs || reply.GetReplica() && reply.GetRaft() == name && configurationOf(reply.GetServers()) != mine
	}
	now := time.Now()
	switch {
	case !differs:
		s.differsSince = time.Time{}
		return nil
	case s.differsSince.IsZero():
		s.differsSince = now
		return nil
	case now.Sub(s.differsSince) < repeatAfter:
		return nil
	}
	s.differsSince = time.Time{}
	err, waited := r.await(ctx, r.raft.AddVoter(raft.ServerID(r.name), replicaAddress(r.name, vm.cfg.Node), 0, vm.cfg.RPC))
	if !waited {
		return ctx.Err()
	}
	if err != nil {
		return fmt.Errorf("append the configuration anew: %w", err)
	}
	return nil
}

// configurationOf returns a text that is equal for equal raft configurations.
func configurationOf(servers []*catalogpb.Server) string {
	lines := make([]string, 0, len(servers))
	for _, s := range servers {
		lines = append(lines, fmt.Sprintf("%s@%s %t", s.GetRaft(), s.GetNode(), s.GetVoter()))
	}
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}

// replicaStatuses returns one status for each replica in raft's configuration, voter or not. It combines the members'
// latest answers with gossip, and records in s when each replica last answered.
func (vm *voterManager) replicaStatuses(s *replicaHistory) []replicaStatus {
	now := time.Now()
	replies := vm.members.recentReplies()
	commit, goneAfter := s.replica.raft.CommitIndex(), s.replica.latency.Extend(vm.cfg.VoterGone)
	var all []replicaStatus
	for _, server := range s.replica.servers() {
		name, node := parseReplicaAddress(server.Address)
		m, known := vm.farm.Member(node)
		st := replicaStatus{
			name: name, node: node, zone: m.Zone, voter: server.Suffrage == raft.Voter, self: name == s.replica.name,
			leaving: m.State == member.Draining || m.State == member.Left || !vm.trusted(node), since: m.Since,
		}
		if s.lastAnswer[name].IsZero() {
			s.lastAnswer[name] = vm.lastHeard(name, now)
		}
		if s.added[name].IsZero() {
			s.added[name] = now
		}
		reply := replies[node]
		answers := st.self || reply.GetReplica() && reply.GetRaft() == name
		if answers {
			s.lastAnswer[name] = now
			if at := vm.members.answeredAt(node); !st.self && !at.IsZero() {
				s.lastAnswer[name] = at
			}
			st.near = st.self || reply.GetApplied()+nearly >= commit && reply.GetApplied() > 0
		}
		st.silent = !answers
		st.gone = now.Sub(s.lastAnswer[name]) >= goneAfter || !known ||
			!m.Alive() && now.Sub(m.GoneSince) >= vm.cfg.VoterGone
		if reply != nil && reply.GetRaft() != "" && reply.GetRaft() != name {
			st.gone, st.silent = true, true // the node has lost this replica and has a new one
		}
		st.gone = st.gone && !st.self
		st.late = now.Sub(s.added[name]) >= catchUp
		all = append(all, st)
	}
	return all
}

// lastHeard returns when this node, which leads now, last heard from the replica with that name. It knows this only for the
// previous leader. For any other replica it returns the time just before now.
func (vm *voterManager) lastHeard(name string, now time.Time) time.Time {
	vm.mu.Lock()
	defer vm.mu.Unlock()
	if vm.leader.name == name {
		return vm.leader.at
	}
	return now.Add(-time.Nanosecond)
}

// candidates returns the live trusted members that could keep a replica and keep none. A replica that is gone counts as none. It
// leaves out this node, draining members, members of other catalogs, and members that failed to start a replica in the last
// seconds.
func (vm *voterManager) candidates(s *replicaHistory, servers []replicaStatus) []candidate {
	taken := map[string]bool{}
	for _, st := range servers {
		if !st.gone {
			taken[st.node] = true
		}
	}
	replies := vm.members.recentReplies()
	var all []candidate
	for _, m := range vm.members.others() {
		if other := replies[m.ID].GetCatalog(); other != "" && other != s.replica.catalog {
			continue
		}
		if !taken[m.ID] && m.State != member.Draining && time.Now().After(s.failed[m.ID]) {
			all = append(all, candidate{m.ID, m.Zone, m.Since})
		}
	}
	return all
}

// makeMove carries out the change m to the voters and waits until raft has committed it. To add a replica, it first asks the node
// to start one; when the node refuses or does not answer, makeMove fails and the node is no candidate for 5 s. It also fails when
// there is no quorum or ctx ends. After a removal it tells the node to delete its replica.
func (vm *voterManager) makeMove(ctx context.Context, s *replicaHistory, m move) error {
	if m.kind == stay {
		return nil
	}
	r := s.replica
	var future raft.Future
	switch m.kind {
	case add:
		name, err := vm.requestReplica(ctx, r, m.node)
		if err != nil {
			s.failed[m.node] = time.Now().Add(failedPause)
			return fmt.Errorf("add %s: %w", m.node, err)
		}
		m.name = name
		future = r.raft.AddNonvoter(raft.ServerID(name), replicaAddress(name, m.node), 0, vm.cfg.RPC)
	case promote:
		future = r.raft.AddVoter(raft.ServerID(m.name), replicaAddress(m.name, m.node), 0, vm.cfg.RPC)
	case remove:
		future = r.raft.RemoveServer(raft.ServerID(m.name), 0, vm.cfg.RPC)
	case handOver:
		future = r.raft.LeadershipTransfer()
	}
	err, waited := r.await(ctx, future)
	if !waited {
		return ctx.Err()
	}
	if err != nil {
		return fmt.Errorf("%s %s: %w", m.kind, m.node, err)
	}
	delete(s.lastAnswer, m.name)
	if m.kind == add {
		delete(s.added, m.name)
	}
	vm.log.LogAttrs(ctx, slog.LevelInfo, "voters changed", slog.String("change", m.kind.String()), slog.String("voter", m.node))
	if m.kind == remove {
		vm.retireReplica(ctx, r.catalog, m)
	}
	return nil
}

func (k moveKind) String() string {
	return [...]string{"stay", "add", "promote", "remove", "hand over"}[k]
}

// requestReplica asks a member to start a replica of r's catalog and returns the name of the new replica. It fails when
// the member refuses or does not answer.
func (vm *voterManager) requestReplica(ctx context.Context, r *replica, node string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, vm.cfg.RPC)
	defer cancel()
	client, err := vm.members.client(node)
	if err != nil {
		return "", err
	}
	reply, err := client.Join(ctx, &catalogpb.JoinRequest{Catalog: r.catalog, Leader: vm.cfg.Node})
	if err != nil {
		return "", err
	}
	if reply.GetRefusal() != "" || reply.GetRaft() == "" {
		return "", fmt.Errorf("refused: %.200s", reply.GetRefusal())
	}
	return reply.GetRaft(), nil
}

// retireReplica tells a node that its replica was removed from the catalog. A node that does not get the call finds out
// by itself.
func (vm *voterManager) retireReplica(ctx context.Context, catalog string, m move) {
	ctx, cancel := context.WithTimeout(ctx, vm.cfg.Ask)
	defer cancel()
	if client, err := vm.members.clientOfAny(m.node); err == nil { // it may have lost its trust
		_, _ = client.Retire(ctx, &catalogpb.RetireRequest{Catalog: catalog, Raft: m.name})
	}
}

const (
	expireEvery     = 2 * time.Second // interval of checks for expired pins
	tombstonesEvery = time.Hour       // interval of checks for old tombstones, which may be many
)

// expire appends a command that deletes expired pins and tombstones older than Config.Tombstones, when there are any. It
// checks pins every 2 s and tombstones every hour, and does nothing in between. It fails when the command cannot be
// committed within Config.Patience.
func (vm *voterManager) expire(ctx context.Context, s *replicaHistory) error {
	now := time.Now()
	if now.Sub(s.expired) < expireEvery {
		return nil
	}
	s.expired = now
	v, limit := s.replica.machine.View(), now.Add(-vm.cfg.Tombstones)
	due := v.HasExpired(now)
	if now.Sub(s.tombstonesChecked) >= tombstonesEvery {
		s.tombstonesChecked = now
		due = due || v.HasTombstoneBefore(limit)
	}
	if !due || s.replica.machine.Health() != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, vm.cfg.Patience)
	defer cancel()
	if _, err := s.replica.apply(ctx, state.Command{Do: state.Forget{Before: limit}}); err != nil {
		return fmt.Errorf("delete expired pins and tombstones: %w", err)
	}
	return nil
}

// rememberLeader stores the name of the replica that leads now and when this node last heard from it, for lastHeard. It does
// nothing while this node leads, has no replica, or knows no leader.
func (vm *voterManager) rememberLeader() {
	r := vm.local.current()
	if r == nil || r.leads() {
		return
	}
	if _, name := r.leader(); name != "" {
		vm.mu.Lock()
		defer vm.mu.Unlock()
		vm.leader = lastLeader{name, r.raft.LastContact()}
	}
}
