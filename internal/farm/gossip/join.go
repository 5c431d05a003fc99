package gossip

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/hashicorp/memberlist"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	gossippb "github.com/pullonce/pullonce/proto/gossip"
)

// These constants limit the addresses contacted in one join round, so that large farms do not make rounds more
// expensive.
const (
	maxSeeds   = 8 // a DNS name may resolve to every host
	maxRejoins = 3 // separate limits for gone members and for ring mismatches
)

// serverSeekers is the approximate number of members that contact the seeds per gossip interval when no server is
// alive.
const serverSeekers = 5

// parseSeed parses "host:port", "host", "ip", "[ip6]" or "[ip6]:port". Without a port it returns DefaultPort.
func parseSeed(seed string) (host string, port uint16, err error) {
	if ip, err := netip.ParseAddr(seed); err == nil {
		return ip.String(), DefaultPort, nil
	}

	host, text, err := net.SplitHostPort(seed)
	if err != nil {
		host, text, err = net.SplitHostPort(seed + ":" + strconv.Itoa(DefaultPort))
	}

	number, badPort := strconv.ParseUint(text, 10, 16)
	if err != nil || badPort != nil || host == "" || number == 0 {
		return "", 0, fmt.Errorf("invalid seed %q: expected host:port", seed)
	}
	return host, uint16(number), nil
}

// join searches for other members until ctx is done. While this node is alone, it retries with exponential backoff.
// Once it has joined, it searches every RejoinInterval to heal network partitions.
func (g *Gossip) join(ctx context.Context, list *memberlist.Memberlist) {
	t := g.cfg.Timings
	retry := backoff.NewExponentialBackOff()
	retry.InitialInterval = t.RetryMin
	retry.MaxInterval = t.RetryMax
	warn := sync.OnceFunc(func() {
		g.log.LogAttrs(ctx, slog.LevelWarn, "no seed node is responding; running standalone and still trying to join")
	})

	round := time.NewTimer(0)
	defer round.Stop()
	seek := time.NewTicker(t.GossipInterval)
	defer seek.Stop()
	probe := time.NewTicker(t.ProbeInterval)
	defer probe.Stop()

	searchEnd := time.Now().Add(2 * t.GossipInterval) // give existing members time to find this node; see isSeeker
	var reintroduce <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return
		case address := <-g.discovered:
			g.contact(ctx, list, []string{address})
		case <-g.keyChanged:
			retry.Reset()
			round.Reset(0)
		case <-g.idConflict:
			// This node may have restarted at a new address after a crash. Members reject the new address until they
			// declare the node at the old address dead, so repeat the announcement later.
			if reintroduce == nil {
				reintroduce = time.After(t.ProbeInterval)
			}
		case <-reintroduce:
			reintroduce = nil
			g.contactAny(ctx, list)
			chans.Notify(g.selfChanged) // repeat for members that have not accepted the new address yet
		case <-seek.C:
			if g.isSeeker() && len(g.liveServers()) == 0 {
				g.contact(ctx, list, sample(g.otherSeeds(ctx), maxSeeds))
			}
		case <-probe.C: // don't wait a minute for gossip to declare the servers dead
			if g.isSeeker() && !g.Self().Server && !g.RespondsOverUDP(ctx, g.liveServers()...) {
				g.contact(ctx, list, sample(g.otherSeeds(ctx), maxSeeds))
			}
		case <-round.C:
			seeds := g.otherSeeds(ctx)
			if len(seeds) > 0 && g.lacksKey() {
				continue // SetKey starts the next round
			}

			g.contact(ctx, list, g.joinTargets(seeds))
			g.searchEnd.Store(&searchEnd)
			if !g.isAlone() {
				retry.Reset()
				round.Reset(t.RejoinInterval)
				continue
			}

			if len(seeds) == 0 {
				g.setJoined()
			} else {
				warn()
			}
			round.Reset(retry.NextBackOff())
		}
	}
}

// isSeeker randomly decides whether this node should contact the seeds when no server is reachable. A server that has
// lost its data no longer knows the agents' addresses. Unless an agent contacts it, the server will bootstrap an empty
// catalog.
func (g *Gossip) isSeeker() bool {
	return g.Self().WrittenCatalog != "" && !g.lacksKey() && rand.N(max(g.table.size(), 1)) < serverSeekers
}

// liveServers returns up to udpPings live servers.
func (g *Gossip) liveServers() []member.Member {
	return g.table.find(udpPings, func(m *member.Member) bool { return m.Server && m.Alive() })
}

func (g *Gossip) setJoined() { g.joinedOnce.Do(func() { close(g.joined) }) }

func (g *Gossip) isAlone() bool { return len(g.table.find(1, g.isOther)) == 0 }

// contactAny exchanges member lists with a random live member.
func (g *Gossip) contactAny(ctx context.Context, list *memberlist.Memberlist) {
	others := slices.DeleteFunc(list.Members(), func(n *memberlist.Node) bool { return n.Name == g.cfg.ID })
	for _, n := range sample(others, 1) {
		if m, ok := g.Member(n.Name); ok {
			g.contact(ctx, list, []string{m.GossipAddr})
		}
	}
}

// contact exchanges member lists with the nodes at these addresses. It blocks until each has responded or timed out.
func (g *Gossip) contact(ctx context.Context, list *memberlist.Memberlist, addresses []string) {
	var exchanges sync.WaitGroup
	for _, address := range addresses {
		if _, err := netip.ParseAddrPort(address); err != nil {
			continue // unresolved host name
		}

		exchanges.Go(func() {
			if _, err := list.Join([]string{address}); err != nil {
				g.log.LogAttrs(ctx, slog.LevelDebug, "node is not responding", slog.String("address", address),
					slog.Any("error", err))
			}
		})
	}
	exchanges.Wait()
}

// otherSeeds resolves the seeds and returns their addresses, except this node's own.
func (g *Gossip) otherSeeds(ctx context.Context) []string {
	var addresses []string
	for _, seed := range g.cfg.Seeds {
		addresses = append(addresses, g.resolve(ctx, seed)...)
	}
	return slices.DeleteFunc(addresses, g.isOwnAddress)
}

// joinTargets returns the addresses to contact in one join round. It selects nodes that may be in another partition,
// and members with a mismatched ring hash.
func (g *Gossip) joinTargets(seeds []string) []string {
	gone := gossipAddresses(g.Find(func(m *member.Member) bool { return m.State == member.Gone }))
	unused := make(map[string]bool)
	for _, address := range slices.Concat(seeds, gone, g.known.list()) {
		unused[address] = true
	}
	for _, m := range g.Find(func(m *member.Member) bool { return unused[m.GossipAddr] && m.Alive() }) {
		delete(unused, m.GossipAddr)
	}

	missing := func(addresses []string, limit int) []string {
		return sample(slices.DeleteFunc(slices.Clone(addresses), func(a string) bool { return !unused[a] }), limit)
	}

	known := 1 // try only one, since most stored addresses are obsolete
	if g.isAlone() {
		known = maxKnownAddresses
	}
	targets := slices.Concat(missing(seeds, maxSeeds), missing(gone, maxRejoins), missing(g.known.list(), known))

	isStale := func(d hashDifference) bool { return time.Since(d.lastSeen) >= g.cfg.Timings.DisagreeAfter }
	for _, id := range sample(g.ringHashes.matching(isStale), maxRejoins) {
		if m, ok := g.Member(id); ok && m.Alive() {
			targets = append(targets, m.GossipAddr)
		}
	}

	slices.Sort(targets)
	return slices.Compact(targets)
}

func gossipAddresses(members []member.Member) []string {
	addresses := make([]string, len(members))
	for i, m := range members {
		addresses[i] = m.GossipAddr
	}
	return addresses
}

// sample shuffles the slice in place and returns up to n elements.
func sample[T any](all []T, n int) []T {
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all[:min(n, len(all))]
}

// resolve returns a seed's addresses as ip:port, or nil if the seed is invalid. If the DNS lookup fails, it returns
// host:port, so that the seed is treated as unreachable instead of being dropped.
func (g *Gossip) resolve(ctx context.Context, seed string) []string {
	host, port, err := parseSeed(seed)
	if err != nil {
		return nil // checked by Validate
	}
	if ip, err := netip.ParseAddr(host); err == nil {
		return []string{netip.AddrPortFrom(ip.Unmap(), port).String()}
	}

	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	ips, err := g.cfg.Network.Resolve(ctx, host)
	if err != nil {
		g.log.LogAttrs(ctx, slog.LevelDebug, "cannot resolve a seed", slog.String("seed", seed), slog.Any("error", err))
		return []string{net.JoinHostPort(host, strconv.Itoa(int(port)))}
	}

	var out []string
	for _, ip := range ips {
		out = append(out, netip.AddrPortFrom(ip, port).String())
	}
	return out
}

// isOwnAddress reports whether a connection to address reaches this node.
func (g *Gossip) isOwnAddress(address string) bool {
	if address == g.Self().GossipAddr {
		return true
	}

	a, err := netip.ParseAddrPort(address)
	if err != nil || g.cfg.Transport != nil {
		return false
	}

	listen, _, err := g.cfg.addresses()
	if err != nil || a.Port() != listen.Port() {
		return false
	}

	if listen.Addr().IsUnspecified() {
		return a.Addr().IsLoopback() || hostnet.HasAddress(g.cfg.Network, a.Addr())
	}
	return a.Addr() == listen.Addr()
}

// snapshotSize is the approximate maximum number of members in a Snapshot. A sample is sufficient, because the receiver
// can discover all members by contacting any one of them.
const snapshotSize = 256

// Snapshot encodes the IDs and gossip addresses of live members for a peer to pass to Merge. In a large farm, it
// includes only a random sample.
func (g *Gossip) Snapshot() []byte {
	s := &gossippb.Snapshot{GossipAddresses: make(map[string]string)}
	size := g.table.size()
	inSample := func(m *member.Member) bool { return m.Alive() && rand.IntN(size) < snapshotSize }
	for _, m := range g.Find(inSample) {
		s.GossipAddresses[m.ID] = m.GossipAddr
	}
	return marshal(s)
}

// Merge processes a peer's Snapshot. If the snapshot lists members that this node does not consider alive, Merge
// contacts a few of them in the background.
func (g *Gossip) Merge(snapshot []byte) error {
	var s gossippb.Snapshot
	if err := proto.Unmarshal(snapshot, &s); err != nil {
		return fmt.Errorf("cannot decode a peer's member list: %w", err)
	}

	var unknown []string
	for id, address := range s.GossipAddresses {
		if m, _ := g.Member(id); !m.Alive() {
			unknown = append(unknown, address)
		}
	}

	for _, address := range sample(unknown, maxRejoins) {
		select {
		case g.discovered <- address:
		default: // the queue is full
		}
	}

	return nil
}
