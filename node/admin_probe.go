package node

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

// probeSpacing staggers probes to avoid a burst of handshakes in a large farm.
const probeSpacing = 2 * time.Millisecond

// maxProbedAgents limits how many agents Probe connects to in a large farm. Probe tests this node's own connectivity,
// so it must open every connection itself.
const maxProbedAgents = 100

// sampleMembers returns all servers and a random sample of the agents, sorted by ID.
func sampleMembers(members []member.Member) []member.Member {
	var sample []member.Member
	agents := 0
	for _, i := range rand.Perm(len(members)) {
		m := members[i]
		if !m.Server {
			agents++
		}
		if m.Server || agents <= maxProbedAgents {
			sample = append(sample, m)
		}
	}

	slices.SortFunc(sample, func(a, b member.Member) int { return cmp.Compare(a.ID, b.ID) })
	return sample
}

// Probe tests connectivity to members and, unless egress is disabled, to upstreams.
func (o adminBackend) Probe(ctx context.Context) adminapi.Probes {
	n := o.n
	var names []string
	if n.cfg.Egress != EgressNo {
		names = slices.Collect(maps.Keys(n.upstreams.Stats()))
	}

	var members []member.Member
	for _, m := range o.Members() {
		if m.ID != n.id && m.State != member.Left {
			members = append(members, m)
		}
	}
	all := len(members)
	members = sampleMembers(members)

	p := adminapi.Probes{
		Unprobed:      all - len(members),
		Members:       make([]adminapi.MemberProbe, len(members)),
		Upstreams:     map[string]string{},
		MinFreeBytes:  n.cfg.Store.MinFreeBytes,
		ChurnExpected: n.cfg.Hosts.ExpectsChurn(),
	}

	problems := make([]error, len(names))
	var probes sync.WaitGroup
	for i, name := range names {
		probes.Go(func() { problems[i] = n.upstreams.Ping(ctx, name) })
	}
	for i, m := range members {
		probes.Go(func() { p.Members[i] = o.probeMember(ctx, m) })
		_ = sleep.For(ctx, probeSpacing)
	}
	probes.Wait()

	for i, name := range names {
		p.Upstreams[name] = ""
		if problems[i] != nil {
			p.Upstreams[name] = problems[i].Error()
		}
		if errors.Is(problems[i], oci.ErrUpstreamFailed) {
			p.Failing = append(p.Failing, name)
		}
	}

	return p
}

// ReachedBy implements adminserver.Farm.
func (o adminBackend) ReachedBy(ctx context.Context, id string) (bool, error) {
	m, _ := o.n.gossip.Member(id) // an unknown member has no address, so PingBack fails
	return o.n.network.PingBack(ctx, m)
}

// probeMember checks m's UDP gossip, peer port and clock, and whether m can connect back to this node.
func (o adminBackend) probeMember(ctx context.Context, m member.Member) adminapi.MemberProbe {
	p := adminapi.MemberProbe{Member: m, UDP: o.n.gossip.RespondsOverUDP(ctx, m)}
	offset, err := o.n.network.ClockOffset(ctx, m)
	if err == nil {
		p.ReachesBack, err = o.n.network.PingBack(ctx, m)
	}

	if errors.Is(err, context.DeadlineExceeded) {
		err = errors.New("timed out waiting for a response")
	}
	if err != nil {
		p.Error = cmp.Or(shortError(ctx, o.n.cfg.Network, m.PeerAddr, err).Error(), "refused")
		return p
	}

	p.ClockOffset = offset.Seconds()
	return p
}
