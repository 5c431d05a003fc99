package catalog

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/chans"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// A voterManager updates the Raft configuration as servers join, fail and leave. It makes changes only while this node
// is the leader.
type voterManager struct {
	cfg     Config
	farm    Farm
	log     *slog.Logger
	local   *localReplica
	members *members
	due     chan struct{} // signaled by wake

	mu     sync.Mutex
	leader lastLeader
	// departed lists the replica names of the obsolete voters, according to the most recent leader. Such a voter may
	// keep its vote (see choose), but is otherwise treated as removed.
	departed []string
}

// lastLeader records the most recent leader and the time of the last contact with it.
type lastLeader struct {
	name string
	at   time.Time
}

// A leaderState holds what a leader has observed since its election. It is not safe for concurrent use.
type leaderState struct {
	replica   *replica
	lastReply map[string]time.Time // by replica name
	lastAdded time.Time            // when a server was last added
	expired   time.Time            // time of the last check for expired pins
	// differsSince is when the leader first detected a replica with a different Raft configuration. It is zero while
	// all replicas agree.
	differsSince time.Time
}

const (
	maxPromotionLag = 64                     // maximum lag, in log entries, for promotion to voter
	changeDelay     = 100 * time.Millisecond // delay between configuration changes
	expireInterval  = 2 * time.Second        // interval between checks for expired pins
	reapplyAfter    = 10 * time.Second       // see reapplyConfiguration
)

// wake triggers a check of the Raft configuration. It does not block.
func (vm *voterManager) wake() {
	chans.Notify(vm.due)
}

// run is the manager's main loop. While this node is the leader, it updates the Raft configuration and deletes expired
// pins. It returns when ctx is done.
func (vm *voterManager) run(ctx context.Context) error {
	var t *leaderState
	var again <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-again:
		case <-vm.due:
		}

		r := vm.local.current()
		if r == nil || !r.isLeader() {
			t = nil
			continue
		}
		if r.hasClockSkew() {
			vm.log.LogAttrs(ctx, slog.LevelWarn, "transferring catalog leadership", slog.Any("error", ErrClockSkew))
			r.stepDown()
			continue
		}

		if t == nil || t.replica != r {
			t = &leaderState{replica: r, lastReply: map[string]time.Time{}}
		}

		changed, err := vm.step(ctx, t)
		if changed {
			again = time.After(changeDelay)
		}
		if err != nil && ctx.Err() == nil {
			vm.log.LogAttrs(ctx, slog.LevelWarn, "cannot change the catalog voters", slog.Any("error", err))
		}
	}
}

// step deletes expired pins, makes at most one change to Raft's configuration, and reports whether it made one.
func (vm *voterManager) step(ctx context.Context, t *leaderState) (changed bool, err error) {
	if err := vm.expirePins(ctx, t); err != nil {
		return false, err
	}

	m := vm.nextChange(ctx, t)
	if m.kind == noChange {
		return false, vm.reapplyConfiguration(ctx, t)
	}

	if err := t.replica.reconfigure(ctx, m); err != nil {
		return false, fmt.Errorf("%s %s: %w", m.kind, vm.members.nameOf(m.node), err)
	}
	vm.log.LogAttrs(ctx, slog.LevelInfo, "voters changed", slog.String("change", m.kind.String()),
		slog.String("server", m.node))

	switch m.kind {
	case add:
		t.lastAdded = time.Now()
		vm.members.helloOne(ctx, m.node) // check whether the new server has already caught up
	case remove:
		delete(t.lastReply, m.name)
	}

	return true, nil
}

// nextChange returns the next change to make to the Raft configuration. It confirms the change by polling the servers
// again, because a cached reply may come from a server that has since stopped. Promoting such a server would endanger
// quorum.
func (vm *voterManager) nextChange(ctx context.Context, t *leaderState) configChange {
	if m := vm.nextAddition(t.replica); m.kind == add && vm.members.helloOne(ctx, m.node) != nil {
		return vm.nextAddition(t.replica)
	}

	servers := vm.replicaStatuses(t)
	vm.recordDeparted(servers)
	if plan(servers, vm.cfg.Expect).kind == noChange {
		return configChange{}
	}

	var responsive []string
	for _, s := range servers {
		if !s.unresponsive && !s.self {
			responsive = append(responsive, s.node)
		}
	}
	vm.members.helloAll(ctx, responsive)

	return plan(vm.replicaStatuses(t), vm.cfg.Expect)
}

// nextAddition returns a change that adds a missing server to the Raft configuration, or the zero configChange if there
// is none. A server is added only if it has a replica. Removed servers keep their replicas, so they are added again
// when they come back online.
func (vm *voterManager) nextAddition(r *replica) configChange {
	servers := r.wireServers()
	replies := vm.members.recentReplies()
	for _, node := range slices.Sorted(maps.Keys(replies)) {
		reply := replies[node]
		isListed := slices.ContainsFunc(servers, func(s *catalogpb.Server) bool { return hostsReplica(reply, s) })
		if reply.GetCatalog() == r.catalog && reply.GetRaft() != "" && !reply.GetStopping() && !isListed {
			return configChange{add, reply.GetRaft(), node}
		}
	}
	return configChange{}
}

// replicaStatuses returns the status of each replica in the Raft configuration. A replica's health comes from its Hello
// replies, because agents can forge gossip. Gossip can speed up the removal of an unresponsive server, but never causes
// a demotion or removal by itself.
func (vm *voterManager) replicaStatuses(t *leaderState) []replicaStatus {
	r := t.replica
	now := time.Now()
	replies := vm.members.recentReplies()

	var all []replicaStatus
	for _, server := range r.wireServers() {
		name, node := server.GetRaft(), server.GetNode()
		m, known := vm.farm.Member(node)
		s := replicaStatus{
			name:   name,
			node:   node,
			zone:   m.Zone,
			since:  m.Since,
			voter:  server.GetVoter(),
			self:   name == r.name,
			stable: now.Sub(m.Since) >= vm.cfg.StabilizationTime,
		}

		reply := replies[node]
		switch {
		case s.self:
			s.leaving = m.State == member.Draining
		case hostsReplica(reply, server):
			if at := vm.members.repliedAt(node); !at.IsZero() {
				t.lastReply[name] = at
			}
			s.gone = reply.GetProblem() != ""
			s.unresponsive = s.gone || reply.GetStopping()
			s.leaving = reply.GetDraining()
			s.caughtUp = reply.GetApplied() > 0 && reply.GetLast()+maxPromotionLag >= r.raft.CommitIndex()
		case reply.GetRaft() != "": // the node now has a different replica
			s.unresponsive = true
			s.gone = true
			s.obsolete = true
		default:
			if t.lastReply[name].IsZero() {
				t.lastReply[name] = vm.lastContact(name, now)
			}

			downtime := now.Sub(t.lastReply[name])
			s.unresponsive = true
			hasDeparted := vm.hasDeparted(server) // possibly confirmed by an earlier leader
			s.gone = hasDeparted || downtime >= r.latency.Extend(vm.cfg.VoterTimeout)
			hasLeft := hasDeparted || m.State == member.Left || !known || !m.Server
			hasSuccessor := !s.voter && t.lastAdded.After(t.lastReply[name])
			isPermanent := hasLeft || hasSuccessor || downtime >= vm.cfg.ServerTimeout
			s.obsolete = s.gone && isPermanent
		}

		all = append(all, s)
	}

	return all
}

// reconfigure applies a configuration change and waits until raft has committed it.
func (r *replica) reconfigure(ctx context.Context, m configChange) error {
	id := raft.ServerID(m.name)
	address := replicaAddress(m.name, m.node)

	var future raft.Future
	switch m.kind {
	case noChange:
		return nil
	case add:
		future = r.raft.AddNonvoter(id, address, 0, r.cfg.RPC)
	case promote:
		future = r.raft.AddVoter(id, address, 0, r.cfg.RPC)
	case demote:
		future = r.raft.DemoteVoter(id, 0, r.cfg.RPC)
	case remove:
		future = r.raft.RemoveServer(id, 0, r.cfg.RPC)
	case transferLeadership:
		future = r.raft.LeadershipTransferToServer(id, address)
	}

	err, waited := r.await(ctx, future)
	if !waited {
		return ctx.Err()
	}
	return err
}

// reapplyConfiguration works around a bug in raft 1.8, which can miss a configuration entry when it truncates its log.
// If a replica's configuration has differed from the leader's for reapplyAfter, the leader appends its configuration
// again.
func (vm *voterManager) reapplyConfiguration(ctx context.Context, t *leaderState) error {
	r := t.replica
	replies := vm.members.recentReplies()
	servers := r.wireServers()
	mine := configurationOf(servers)
	differs := slices.ContainsFunc(servers, func(s *catalogpb.Server) bool {
		reply := replies[s.GetNode()]
		return hostsReplica(reply, s) && reply.GetProblem() == "" && configurationOf(reply.GetServers()) != mine
	})

	switch {
	case !differs:
		t.differsSince = time.Time{}
	case t.differsSince.IsZero():
		t.differsSince = time.Now()
	case time.Since(t.differsSince) >= reapplyAfter:
		t.differsSince = time.Time{}
		if err := r.reconfigure(ctx, configChange{promote, r.name, vm.cfg.Node}); err != nil {
			return fmt.Errorf("reapply the raft configuration: %w", err)
		}
	}

	return nil
}

// configurationOf returns a canonical string for comparing Raft configurations.
func configurationOf(servers []*catalogpb.Server) string {
	lines := make([]string, 0, len(servers))
	for _, s := range servers {
		lines = append(lines, fmt.Sprintf("%s@%s %t", s.GetRaft(), s.GetNode(), s.GetVoter()))
	}
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}

// expirePins appends an Expire command if any pins have expired. The state machine has no clock, so it deletes expired
// pins only when it applies a command.
func (vm *voterManager) expirePins(ctx context.Context, t *leaderState) error {
	now := time.Now()
	machine := t.replica.machine
	if now.Sub(t.expired) < expireInterval {
		return nil
	}

	t.expired = now
	if !machine.View().HasExpired(vm.cfg.now()) || machine.Health() != nil {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, vm.cfg.QuorumTimeout)
	defer cancel()
	if _, err := t.replica.apply(ctx, state.Command{Do: state.Expire{}}); err != nil {
		return fmt.Errorf("delete expired pins: %w", err)
	}
	return nil
}

// recordLeader records when this node last heard from the leader. If this node is elected next, it uses that time to
// compute the previous leader's downtime.
func (vm *voterManager) recordLeader() {
	r := vm.local.current()
	if r == nil || r.isLeader() {
		return
	}
	if _, name := r.leader(); name != "" {
		vm.mu.Lock()
		defer vm.mu.Unlock()
		vm.leader = lastLeader{name, r.raft.LastContact()}
	}
}

// recordDeparted records which voters this node, as the leader, has found to be obsolete.
func (vm *voterManager) recordDeparted(servers []replicaStatus) {
	var names []string
	for _, s := range servers {
		if s.voter && s.obsolete {
			names = append(names, s.name)
		}
	}

	vm.mu.Lock()
	defer vm.mu.Unlock()
	vm.departed = names
}

// copyDeparted records which voters another node reports as departed, provided that it is the leader. The list is kept
// during elections, so that a departed voter does not briefly reappear.
func (vm *voterManager) copyDeparted(leader string) {
	reply := vm.members.recentReplies()[leader]
	if reply == nil || reply.GetLeader() != leader {
		return
	}

	var names []string
	for _, s := range reply.GetServers() {
		if s.GetDeparted() && s.GetNode() != vm.cfg.Node {
			names = append(names, s.GetRaft())
		}
	}

	vm.mu.Lock()
	defer vm.mu.Unlock()
	vm.departed = names
}

func (vm *voterManager) hasDeparted(s *catalogpb.Server) bool {
	vm.mu.Lock()
	defer vm.mu.Unlock()
	return slices.Contains(vm.departed, s.GetRaft())
}

// lastContact returns when this node last heard from the named replica, if that replica was the previous leader. For
// any other replica, it returns now.
func (vm *voterManager) lastContact(name string, now time.Time) time.Time {
	vm.mu.Lock()
	defer vm.mu.Unlock()
	if vm.leader.name == name {
		return vm.leader.at
	}
	return now
}
