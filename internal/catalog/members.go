package catalog

import (
	"cmp"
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

// members sends RPCs to the other servers and caches the latest Hello reply from each.
type members struct {
	cfg  Config
	deps Deps

	mu      sync.Mutex
	replies map[string]cachedReply // by node ID
}

const (
	maxConcurrentHellos = 16
	// staleAfter is the number of Config.Poll intervals after which a cached Hello reply expires.
	staleAfter = 10
)

type cachedReply struct {
	reply *catalogpb.HelloReply
	at    time.Time
}

// confirm reports whether r was still the leader at the start of the call. It checks that a majority of the voters has
// not advanced past the given term, which rules out a newer leader. It returns false if ctx is done before a majority
// has responded.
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

	votes := make(chan bool, len(others))
	for _, s := range others {
		if agree > voters/2 || !r.spawn(func() { votes <- ms.confirmOne(ctx, r.catalog, s, term) }) {
			break
		}
	}

	for received := 0; agree <= voters/2 && received < len(others); received++ {
		select {
		case yes := <-votes:
			agree += b2i(yes)
		case <-ctx.Done():
			return false
		}
	}

	return agree > voters/2
}

// confirmOne reports whether voter s is still in the given term or an earlier one. It returns false if the call fails.
func (ms *members) confirmOne(ctx context.Context, catalog string, s raft.Server, term uint64) bool {
	name, node := parseReplicaAddress(s.Address)
	client, err := ms.client(node)
	if err != nil {
		return false
	}
	reply, err := client.Confirm(ctx, &catalogpb.ConfirmRequest{Catalog: catalog, Raft: name})
	return err == nil && reply.GetRefusal() == "" && reply.GetTerm() <= term
}

// client returns a gRPC client bound to the given server's node ID.
func (ms *members) client(node string) (catalogpb.CatalogClient, error) {
	m, ok := ms.deps.Farm.Member(node)
	if !ok || m.PeerAddr == "" {
		return nil, fmt.Errorf("call %s: no such member", ms.nameOf(node))
	}
	conn, err := ms.deps.Conn(m.PeerAddr)
	if err != nil {
		return nil, fmt.Errorf("call %s: %w", m.Label(), err)
	}
	return catalogpb.NewCatalogClient(peerid.Bind(conn, node)), nil
}

// liveServers returns the IDs of the other live servers, according to gossip.
func (ms *members) liveServers() []string {
	var ids []string
	for _, m := range ms.deps.Farm.Members() {
		if m.Server && m.Alive() && m.ID != ms.cfg.Node {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

func (ms *members) isDraining() bool {
	self, _ := ms.deps.Farm.Member(ms.cfg.Node)
	return self.State == member.Draining
}

// drainedServer returns the name of a running server that is out of service, or "" if there is none.
func (ms *members) drainedServer() string {
	for _, m := range ms.deps.Farm.Members() {
		if m.Server && m.State == member.Draining {
			return m.Label()
		}
	}
	return ""
}

// nameOf returns a node's name, or its ID if the name is unknown.
func (ms *members) nameOf(node string) string {
	m, _ := ms.deps.Farm.Member(node)
	return cmp.Or(m.Name, node)
}

// helloAll calls helloOne for all nodes concurrently, and returns the replies by node ID.
func (ms *members) helloAll(ctx context.Context, nodes []string) map[string]*catalogpb.HelloReply {
	replies := make([]*catalogpb.HelloReply, len(nodes))
	var group errgroup.Group
	group.SetLimit(maxConcurrentHellos)
	for i, node := range nodes {
		group.Go(func() error {
			replies[i] = ms.helloOne(ctx, node)
			return nil
		})
	}
	_ = group.Wait()

	byNode := make(map[string]*catalogpb.HelloReply, len(nodes))
	for _, reply := range replies {
		if reply != nil {
			byNode[reply.GetNode()] = reply
		}
	}

	return byNode
}

// helloOne sends Hello to a server, and caches and returns the reply. If the call fails or exceeds Config.CallTimeout,
// it removes the server's cached reply and returns nil.
func (ms *members) helloOne(ctx context.Context, node string) *catalogpb.HelloReply {
	began := time.Now()
	call, cancel := ms.deps.Latency.WithTimeout(ctx, ms.cfg.CallTimeout)
	defer cancel()

	var reply *catalogpb.HelloReply
	client, err := ms.client(node)
	if err == nil {
		reply, err = client.Hello(call, &catalogpb.HelloRequest{})
	}
	if ctx.Err() != nil { // cancellation does not indicate a server failure
		return nil
	}

	ms.mu.Lock()
	defer ms.mu.Unlock()

	if err != nil || reply.GetNode() != node {
		delete(ms.replies, node)
		return nil
	}

	ms.deps.Latency.Observe(time.Since(began))
	if ms.cfg.Server && reply.GetTime() != 0 {
		ms.deps.clocks.record(node, time.Unix(0, reply.GetTime()))
	}
	ms.replies[node] = cachedReply{reply, time.Now()}
	return reply
}

// repliedAt returns when a server's cached reply arrived, or the zero time if there is none.
func (ms *members) repliedAt(node string) time.Time {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	return ms.replies[node].at
}

// majorityRepliedAt returns the last time that a majority of the voters in rt was known to be reachable, or the zero
// time. Voters without a writable replica are not counted. This node is counted if hasReplica is true.
func (ms *members) majorityRepliedAt(rt route, hasReplica bool) time.Time {
	ms.mu.Lock()
	defer ms.mu.Unlock()

	var times []time.Time
	for _, s := range rt.servers {
		switch cached := ms.replies[s.GetNode()]; {
		case !s.GetVoter():
		case s.GetNode() == ms.cfg.Node && hasReplica:
			times = append(times, time.Now())
		case hostsReplica(cached.reply, s) && cached.reply.GetProblem() == "":
			times = append(times, cached.at)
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

// recentReplies returns the cached replies by node ID.
func (ms *members) recentReplies() map[string]*catalogpb.HelloReply {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	replies := make(map[string]*catalogpb.HelloReply, len(ms.replies))
	for node, h := range ms.replies {
		replies[node] = h.reply
	}
	return replies
}

// expireReplies deletes cached replies that are older than staleAfter poll intervals. It keeps a reply if gossip shows
// that the server's state has not changed.
func (ms *members) expireReplies() {
	for node := range ms.recentReplies() {
		if ms.isUnchanged(node) {
			continue
		}

		ms.mu.Lock()
		if time.Since(ms.replies[node].at) > staleAfter*ms.cfg.Poll {
			delete(ms.replies, node)
		}
		ms.mu.Unlock()
	}
}
