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
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/hashicorp/memberlist"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	gossippb "github.com/pullonce/pullonce/proto/gossip"
)

const (
	// maxConcurrentJoins limits the nodes that are contacted at the same time.
	maxConcurrentJoins = 4
	// maxRejoins limits the absent members that one attempt contacts.
	maxRejoins = 3
	// maxContacts limits the queued addresses of members that only peers know.
	maxContacts = 16
	// maxSnapshot limits the members in a snapshot.
	maxSnapshot = 4096
)

// parseSeed parses "host:port", "host", "ip", "[ip6]" or "[ip6]:port". Without a port it returns DefaultPort. It
// fails for other text.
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
		return "", 0, fmt.Errorf("seed %q: want host:port", seed)
	}
	return host, uint16(number), nil
}

// join contacts the seeds with exponential backoff until this node has joined other members. Then it contacts absent
// members and missing seeds every RejoinInterval, until ctx ends. When there is no seed to contact, the node counts as
// joined at once.
func (g *Gossip) join(ctx context.Context, list *memberlist.Memberlist) {
	retry := backoff.NewExponentialBackOff()
	retry.InitialInterval, retry.MaxInterval = g.cfg.Timings.RetryMin, g.cfg.Timings.RetryMax
	timer := time.NewTimer(0)
	defer timer.Stop()
	for rounds := 1; ; {
		select {
		case <-ctx.Done():
			return
		case address := <-g.discovered:
			g.contact(ctx, list, []string{address})
		case <-g.confirmed:
			g.contact(ctx, list, g.sampleUnlisted())
		case <-timer.C:
			targets := g.joinTargets(ctx)
			g.contact(ctx, list, targets)
			wait := g.cfg.Timings.RejoinInterval
			if g.isAlone() && len(targets) > 0 {
				wait = retry.NextBackOff()
				if rounds == 1 {
					g.log.LogAttrs(ctx, slog.LevelWarn, "no seed answers: serving as a farm of one, still trying to join")
				}
			} else {
				retry.Reset()
				g.setJoined()
			}
			rounds++
			timer.Reset(wait)
		}
		if !g.isAlone() {
			g.setJoined()
		}
	}
}

// sampleUnlisted picks maxRejoins other present members at random, and returns the gossip addresses of those that memberlist does
// not list. NotifyAlive refuses a member until it has answered, so memberlist needs its entry once more.
//
// A node that lists nobody gets maxRejoins addresses. A node that lacks one member of many rarely gets one, and waits for gossip.
// Otherwise every node of a large farm would exchange its whole list with each new member.
func (g *Gossip) sampleUnlisted() (addresses []string) {
	others := slices.DeleteFunc(g.Members(), func(m member.Member) bool { return !m.Alive() || m.ID == g.cfg.ID })
	for _, m := range sample(others, maxRejoins) {
		if !g.claims.lists(m.ID) {
			addresses = append(addresses, m.GossipAddr)
		}
	}
	return addresses
}

// setJoined closes the channel of Joined.
func (g *Gossip) setJoined() { g.joinedOnce.Do(func() { close(g.joined) }) }

// contact exchanges member lists with the nodes at these addresses (ip:port), several at a time. It blocks until each node
// has answered or timed out. It then waits at most StreamTimeout until runChecks has asked each newly reported member for
// its announcement. contact only logs nodes that do not answer, and skips addresses that are still host names.
func (g *Gossip) contact(ctx context.Context, list *memberlist.Memberlist, addresses []string) {
	var group errgroup.Group
	group.SetLimit(maxConcurrentJoins)
	for _, address := range addresses {
		group.Go(func() error {
			if _, err := netip.ParseAddrPort(address); err != nil || ctx.Err() != nil {
				return nil // a host name without an address yet
			}
			if _, err := list.Join([]string{address}); err != nil {
				g.log.LogAttrs(ctx, slog.LevelDebug, "node does not answer", slog.String("address", address), slog.Any("error", err))
			}
			return nil
		})
	}
	_ = group.Wait()
	ctx, cancel := context.WithTimeout(ctx, g.cfg.Timings.StreamTimeout)
	defer cancel()
	g.claims.wait(ctx)
}

// joinTargets returns the addresses that join contacts next: seeds and known peers that are not present members, some
// absent members (another part of a divided farm may have them), some members that memberlist lacks, and some members
// whose last reported ring differed from this node's.
func (g *Gossip) joinTargets(ctx context.Context) []string {
	here := make(map[string]bool)
	var gone, out []string
	for _, m := range g.Members() {
		switch {
		case m.Alive():
			here[m.GossipAddr] = true
		case m.State == member.Gone:
			gone = append(gone, m.GossipAddr)
		}
	}
	for _, seed := range g.cfg.Seeds {
		out = append(out, g.resolve(ctx, seed)...)
	}
	for _, address := range g.cfg.KnownPeers {
		out = append(out, g.resolve(ctx, address)...)
	}
	out = slices.DeleteFunc(out, func(address string) bool { return here[address] })
	out = append(out, sample(gone, maxRejoins)...) // even if a present member claims the same address
	out = append(out, g.sampleUnlisted()...)
	for _, id := range sample(g.ringHashes.stale(time.Now(), g.cfg.Timings.DisagreeAfter), maxRejoins) {
		if m, ok := g.Member(id); ok && m.Alive() {
			out = append(out, m.GossipAddr)
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// sample returns up to n random elements of all. It changes the order of all.
func sample[T any](all []T, n int) []T {
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all[:min(n, len(all))]
}

// resolve looks up a seed and returns its addresses as ip:port. When the lookup fails, it returns the host name with
// the port, so that the caller still counts the seed as one that does not answer. For invalid text it returns nil.
func (g *Gossip) resolve(ctx context.Context, seed string) []string {
	host, port, err := parseSeed(seed)
	if err != nil {
		return nil // Validate has reported it
	}
	if ip, err := netip.ParseAddr(host); err == nil {
		return []string{netip.AddrPortFrom(ip.Unmap(), port).String()}
	}
	ctx, cancel := context.WithTimeout(ctx, g.cfg.Timings.StreamTimeout)
	defer cancel()
	ips, err := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
	if err != nil {
		g.log.LogAttrs(ctx, slog.LevelDebug, "seed not resolved", slog.String("seed", seed), slog.Any("error", err))
		return []string{net.JoinHostPort(host, strconv.Itoa(int(port)))}
	}
	var out []string
	for _, ip := range ips {
		out = append(out, netip.AddrPortFrom(ip.Unmap(), port).String())
	}
	return out
}

// IsSelf reports whether a seed is the gossip address of this node. It looks up the seed's name, which may block for
// some seconds, and returns false when the name has no address. Call it only after Started.
func (g *Gossip) IsSelf(ctx context.Context, seed string) bool {
	self, err := netip.ParseAddrPort(g.Self().GossipAddr)
	if err != nil {
		return false
	}
	listen, _, err := g.cfg.addresses()
	everywhere := err == nil && g.cfg.Transport == nil && listen.Addr().IsUnspecified()
	return slices.ContainsFunc(g.resolve(ctx, seed), func(text string) bool {
		a, err := netip.ParseAddrPort(text)
		return err == nil && a.Port() == self.Port() && (a.Addr() == self.Addr() || everywhere && isHostAddress(a.Addr()))
	})
}

// isHostAddress reports whether an IP address belongs to this host.
func isHostAddress(ip netip.Addr) bool {
	all, err := net.InterfaceAddrs()
	return ip.IsLoopback() || err == nil && slices.ContainsFunc(all, func(a net.Addr) bool {
		n, ok := a.(*net.IPNet)
		return ok && n.IP.Equal(net.IP(ip.AsSlice()))
	})
}

// isAlone reports whether no other member is present.
func (g *Gossip) isAlone() bool {
	for _, m := range g.Members() {
		if m.Alive() && m.ID != g.cfg.ID {
			return false
		}
	}
	return true
}

// Snapshot returns an encoded list of the IDs and gossip addresses of at most maxSnapshot present members. Blocked
// members are left out. A peer passes the result to Merge.
func (g *Gossip) Snapshot() []byte {
	s := &gossippb.Snapshot{Farm: g.cfg.Farm}
	for _, m := range g.Members() {
		if m.Alive() && m.GossipAddr != "" && len(s.Contacts) < maxSnapshot && !g.isBlocked(m.ID) {
			s.Contacts = append(s.Contacts, &gossippb.Contact{Id: m.ID, GossipAddress: m.GossipAddr})
		}
	}
	raw, err := proto.Marshal(s)
	if err != nil {
		return nil
	}
	return raw
}

// Merge decodes a peer's Snapshot and queues the addresses of some members that this node does not know or believes
// absent. Run contacts them later; Merge does not wait for that. It fails when snapshot is invalid or belongs to
// another farm.
func (g *Gossip) Merge(snapshot []byte) error {
	contacts, err := decodeSnapshot(snapshot, g.cfg.Farm)
	if err != nil {
		return fmt.Errorf("merge a peer's members: %w", err)
	}
	var unknown []string
	for id, address := range contacts {
		if m, ok := g.Member(id); (!ok || !m.Alive()) && !g.isBlocked(id) {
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

// decodeSnapshot returns the gossip addresses in a snapshot by member ID. It fails when raw or one of its members is
// invalid, when there are more than maxSnapshot members, or when the snapshot belongs to another farm.
func decodeSnapshot(raw []byte, farm string) (map[string]string, error) {
	var s gossippb.Snapshot
	if err := proto.Unmarshal(raw, &s); err != nil {
		return nil, fmt.Errorf("invalid snapshot: %w", err)
	}
	if s.Farm != farm || len(s.Contacts) > maxSnapshot {
		return nil, fmt.Errorf("snapshot of farm %.64q with %d members", s.Farm, len(s.Contacts))
	}
	contacts := make(map[string]string, len(s.Contacts))
	for _, c := range s.Contacts {
		if err := validateTexts(c.Id); err != nil {
			return nil, err
		}
		address, err := parseAddress(c.GossipAddress)
		if err != nil {
			return nil, err
		}
		contacts[c.Id] = address
	}
	return contacts, nil
}

// parseAddress parses the gossip address of a member that another node sent. It fails when nobody can connect to it, and
// when it has an IPv6 zone. A zone can be any text of any length, which this node would store and pass on.
func parseAddress(text string) (string, error) {
	a, err := netip.ParseAddrPort(text)
	if err != nil || a.Addr().IsUnspecified() || a.Addr().IsMulticast() || a.Addr().Zone() != "" || a.Port() == 0 {
		return "", fmt.Errorf("gossip address %.80q", text)
	}
	return a.String(), nil
}
