package hosts

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	hostspb "github.com/pullonce/pullonce/proto/hosts"
)

// maxQueried is the number of servers that Missing queries concurrently. Querying several avoids waiting for an
// unresponsive server.
const maxQueried = 3

var errNoServer = errors.New("no server is running")

// Register registers the Hosts service with the peer gRPC server.
func (k *Keeper) Register(s grpc.ServiceRegistrar) { hostspb.RegisterHostsServer(s, service{k: k}) }

type service struct {
	hostspb.UnimplementedHostsServer
	k *Keeper
}

// ListMissing returns the registered hosts that are not running. It compares the stored host list with gossip, so the
// result is current even if the catalog has no leader.
func (s service) ListMissing(context.Context, *hostspb.ListMissingRequest) (*hostspb.ListMissingReply, error) {
	stored, err := s.k.read()
	if err != nil {
		return nil, err
	}

	reply := &hostspb.ListMissingReply{}
	now := time.Now()
	for id, h := range s.k.updated(stored, s.k.deps.Gossip.Members(), now) {
		if h.MissingSince == 0 {
			continue
		}
		if h.MissingSince == now.Unix() {
			h.MissingSince = stored[id].GetMissingSince() // may be 0 (unknown) after a power failure
		}
		reply.Hosts = append(reply.Hosts, h)
	}
	return reply, nil
}

// Missing returns the registered hosts that are not running, in no particular order. Their state is member.Gone.
// Missing requires one reachable catalog server, but not a quorum.
func (k *Keeper) Missing(ctx context.Context) ([]member.Member, error) {
	reply, err := k.listMissing(ctx)
	if err != nil {
		return nil, fmt.Errorf("read the list of hosts: %w", err)
	}
	var missing []member.Member
	for _, h := range reply.GetHosts() {
		missing = append(missing, missingMember(h))
	}
	return missing, nil
}

// listMissing returns the missing hosts. A server reads its local host list. An agent queries several servers and uses
// the first successful reply.
func (k *Keeper) listMissing(ctx context.Context) (*hostspb.ListMissingReply, error) {
	if k.deps.Self.Server {
		return service{k: k}.ListMissing(ctx, nil)
	}

	servers := k.liveServers()
	servers = servers[:min(len(servers), maxQueried)]

	type result struct {
		reply *hostspb.ListMissingReply
		err   error
	}
	results := make(chan result, len(servers))

	var calls sync.WaitGroup
	defer calls.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	for _, m := range servers {
		calls.Go(func() {
			conn, err := k.deps.Conn(m.PeerAddr)
			if err != nil {
				results <- result{err: err}
				return
			}

			client := hostspb.NewHostsClient(peerid.Bind(conn, m.ID))
			reply, err := client.ListMissing(ctx, &hostspb.ListMissingRequest{})
			results <- result{reply, err}
		})
	}

	last := result{err: errNoServer}
	for range servers {
		last = <-results
		if last.err == nil {
			break
		}
	}
	return last.reply, last.err
}

// liveServers returns the running catalog servers in random order.
func (k *Keeper) liveServers() []member.Member {
	servers := slices.DeleteFunc(slices.Clone(k.deps.Gossip.Members()), func(m member.Member) bool {
		return !m.Server || !m.Alive()
	})
	rand.Shuffle(len(servers), func(i, j int) { servers[i], servers[j] = servers[j], servers[i] })
	return servers
}
