package catalog

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// members calls the farm's trusted nodes and keeps the latest answer of each to Hello. Only they keep the catalog, and what
// any other member says about it does not count.
type members struct {
	cfg   Config
	parts Parts

	mu      sync.Mutex
	answers map[string]answer // by node ID
}

// An answer is a member's reply to Hello and when it came.
type answer struct {
	reply *catalogpb.HelloReply
	at    time.Time
}

// confirm reports whether a majority of the voters, r included, has seen no later term than the given one. Then r was still the
// leader when confirm was called, because a newer leader needs a majority in a later term. It asks the voters over the network,
// and returns false when ctx ends before a majority has answered. A voter that is not trusted or cannot be reached counts as a
// no.
func (ms *members) confirm(ctx context.Context, r *replica, term uint64) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var others []raft.Server
	voters, agree := 0, 0
	for _, s := range r.servers() {
		if s.Suffrage != raft.Voter {
			continue
		}
		voters++
		if s.ID == raft.ServerID(r.name) {
			agree++
		} else {
			others = append(others, s)
		}
	}
	answers := make(chan bool, len(others))
	for _, s := range others {
		if agree > voters/2 || !r.spawn(func() { answers <- ms.confirmOne(ctx, r.catalog, s, term) }) {
			break
		}
	}
	for asked := 0; agree <= voters/2 && asked < len(others); asked++ {
		select {
		case yes := <-answers:
			agree += b2i(yes)
		case <-ctx.Done():
			return false
		}
	}
	return agree > voters/2
}

// confirmOne reports whether the voter s has seen no later term than the given one. It returns false when s does not answer,
// and when it is not trusted any more.
func (ms *members) confirmOne(ctx context.Context, catalog string, s raft.Server, term uint64) bool {
	name, node := parseReplicaAddress(s.Address)
	client, err := ms.client(node)
	if err != nil {
		return false
	}
	reply, err := client.Confirm(ctx, &catalogpb.ConfirmRequest{Catalog: catalog, Raft: name})
	return err == nil && reply.GetRefusal() == "" && reply.GetTerm() <= term
}

// client returns a client for calls to a trusted node. It fails when the node is not trusted, or when it or its address is
// unknown.
func (ms *members) client(node string) (catalogpb.CatalogClient, error) {
	if !ms.parts.Trusted(node) {
		return nil, fmt.Errorf("ask %s: it is not trusted", node)
	}
	return ms.clientOfAny(node)
}

// clientOfAny returns a client for calls to a member, trusted or not. The calls fail when another node answers at the
// member's address. It fails when the member or its address is unknown.
func (ms *members) clientOfAny(node string) (catalogpb.CatalogClient, error) {
	m, ok := ms.parts.Farm.Member(node)
	if !ok || m.PeerAddr == "" {
		return nil, fmt.Errorf("ask %s: no such member", node)
	}
	conn, err := ms.parts.Conn(m.PeerAddr)
	if err != nil {
		return nil, fmt.Errorf("ask %s: %w", node, err)
	}
	return catalogpb.NewCatalogClient(peerid.Bind(conn, node)), nil
}

// others returns the live trusted members without this node.
func (ms *members) others() []member.Member {
	return slices.DeleteFunc(slices.Clone(ms.parts.Farm.Members()), func(m member.Member) bool {
		return !m.Alive() || m.ID == ms.cfg.Node || !ms.parts.Trusted(m.ID)
	})
}

// askAll sends Hello to the given members, at most 16 at a time, and stores each answer for recentReplies. It calls use, unless that
// is nil, with each answer, from several goroutines at once. Members that do not answer within Config.Ask are left out.
func (ms *members) askAll(ctx context.Context, members []member.Member, use func(*catalogpb.HelloReply)) {
	var group errgroup.Group
	group.SetLimit(askAtOnce)
	for _, m := range members {
		group.Go(func() error {
			if reply := ms.askOne(ctx, m.ID); reply != nil && use != nil {
				use(reply)
			}
			return nil
		})
	}
	_ = group.Wait()
}

// askOne sends Hello to a member, stores the answer for recentReplies, and returns it. When the call fails or takes longer than
// Config.Ask, it deletes the member's stored answer and returns nil. It also returns nil for a member that is unknown or not
// trusted.
func (ms *members) askOne(ctx context.Context, node string) *catalogpb.HelloReply {
	began := time.Now()
	ctx, cancel := ms.parts.Latency.WithTimeout(ctx, ms.cfg.Ask)
	defer cancel()
	client, err := ms.client(node)
	if err != nil {
		return nil
	}
	reply, err := client.Hello(ctx, &catalogpb.HelloRequest{Node: ms.cfg.Node})
	ms.mu.Lock()
	defer ms.mu.Unlock()
	if err != nil || reply.GetNode() != node {
		delete(ms.answers, node) // its last answer may be wrong by now
		return nil
	}
	ms.parts.Latency.Observe(time.Since(began))
	ms.answers[node] = answer{reply, time.Now()}
	return reply
}

// answeredAt returns when a member sent its stored answer; zero when there is none.
func (ms *members) answeredAt(node string) time.Time {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	return ms.answers[node].at
}

// majorityAnswered returns the time of the oldest answer among the majority of the voters in rt that has answered most recently.
// It returns zero when no majority has answered. This node counts as answering now. Voters that have lost their replica or cannot
// write to it do not count.
func (ms *members) majorityAnswered(rt route) time.Time {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	var times []time.Time
	for _, s := range rt.servers {
		switch a := ms.answers[s.GetNode()]; {
		case !s.GetVoter():
		case s.GetNode() == ms.cfg.Node:
			times = append(times, time.Now())
		case a.reply.GetReplica() && a.reply.GetRaft() == s.GetRaft() && a.reply.GetProblem() == "":
			times = append(times, a.at)
		default:
			times = append(times, time.Time{})
		}
	}
	if len(times) == 0 {
		return time.Time{}
	}
	slices.SortFunc(times, time.Time.Compare)
	return times[(len(times)-1)/2]
}

// recentReplies returns the stored answers of trusted nodes that are at most ten polls old, by node ID.
func (ms *members) recentReplies() map[string]*catalogpb.HelloReply {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	replies := make(map[string]*catalogpb.HelloReply, len(ms.answers))
	for node, h := range ms.answers {
		if time.Since(h.at) <= staleAfter*ms.cfg.Poll && ms.parts.Trusted(node) {
			replies[node] = h.reply
		}
	}
	return replies
}

// forgetOld deletes answers that are too old to use.
func (ms *members) forgetOld() {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	for node, h := range ms.answers {
		if time.Since(h.at) > staleAfter*ms.cfg.Poll {
			delete(ms.answers, node)
		}
	}
}
