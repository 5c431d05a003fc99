package catalog

import (
	"cmp"
	"context"
	"log/slog"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

const (
	askAtOnce    = 16 // concurrent calls
	askUnknown   = 64 // members that one round asks, at random, while no leader is known
	askStrangers = 2  // members that one round asks at random otherwise, to notice another farm's catalog
)

// poll asks other trusted members for their state in rounds until ctx ends, then returns nil. The pause between rounds is Config.Poll
// on the leader and on nodes that know no leader. It is four times as long on other nodes. pollVoters starts a round sooner.
func (c *Catalog) poll(ctx context.Context) error {
	for allVoters := false; ; {
		began := time.Now()
		c.members.askAll(ctx, c.membersToAsk(allVoters), nil)
		wait := c.cfg.Poll
		if r := c.local.current(); (r == nil || !r.leads()) && c.route().leader != "" {
			wait *= 4
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wait):
			allVoters = c.outage.ongoing()
		case <-c.pollNow:
			allVoters = true
			select {
			case <-ctx.Done():
				return nil
			case <-time.After(c.cfg.Poll/2 - time.Since(began)):
			}
		}
	}
}

// pollVoters makes this node ask all voters for their state soon, at most twice in Config.Poll. It does not block.
func (c *Catalog) pollVoters() {
	select {
	case c.pollNow <- struct{}{}:
	default:
	}
}

// membersToAsk returns the live trusted members for the next round of poll. The result has all nodes with a replica when this node
// leads or knows no leader, or when allVoters is true. Otherwise it has the leader. It also has two random members, or 64 while no
// leader is known. Known members of another catalog are always in it: while one is there, garbage collection must not run.
func (c *Catalog) membersToAsk(allVoters bool) []member.Member {
	others := c.members.others()
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	route, replies := c.route(), c.members.recentReplies()
	leads := route.leader == c.cfg.Node
	random := askUnknown
	if route.leader != "" {
		random = askStrangers
	}
	var ask []member.Member
	for i, m := range others {
		keeps := slices.ContainsFunc(route.servers, func(s *catalogpb.Server) bool {
			return s.GetNode() == m.ID && (allVoters || leads || route.leader == "" || m.ID == route.leader)
		})
		other := replies[m.ID].GetCatalog()
		if keeps || i < random || other != "" && other != c.ID() {
			ask = append(ask, m)
		}
	}
	return ask
}

// staleAfter is the age at which a stored answer expires, as a multiple of Config.Poll. Most nodes ask once in 4 times Config.Poll.
const staleAfter = 10

// follow checks regularly whether this node has to change its catalog or give up its replica, and does so. It also stores how
// far the replica has applied its log, and the rightsRecord. It closes raft streams from nodes that have lost their trust. It logs
// errors and tries again. It returns nil when ctx ends.
func (c *Catalog) follow(ctx context.Context) error {
	tick := time.NewTicker(c.cfg.Poll / 2)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
		if l := c.local.layer(); l != nil {
			l.closeFrom(func(node string) bool { return !c.parts.Trusted(node) })
		}
		if r := c.local.current(); r != nil {
			r.setCalm(c.isCalm(r))
			r.saveApplied()
		}
		c.updateOutage()
		c.outage.save()
		c.rightsIndex() // updates the record, also while no client asks
		c.rights.save()
		c.updateStamps()
		c.voters.rememberLeader()
		c.voters.wake()
		c.members.forgetOld()
		catalog, reason := c.nextCatalog()
		if reason == "" {
			continue
		}
		if err := c.local.change(ctx, func() error { return c.moveTo(ctx, catalog, reason) }); err != nil && ctx.Err() == nil {
			c.log.LogAttrs(ctx, slog.LevelError, "catalog not changed", slog.Any("error", err))
		}
	}
}

// calmBelow is a limit for the time that Parts.Latency adds to timeouts. At or above it, the farm's hosts count as busy. A recent
// delay of 50 ms reaches it.
const calmBelow = 200 * time.Millisecond

// isCalm reports whether r leads, all other replicas answer, and no answer was slow lately.
func (c *Catalog) isCalm(r *replica) bool {
	isSilent := func(s *catalogpb.Server) bool {
		return s.GetNode() != c.cfg.Node && c.members.answeredAt(s.GetNode()).IsZero()
	}
	return r.leads() && c.parts.Latency.Extend(0) < calmBelow && !slices.ContainsFunc(r.wireServers(), isSilent)
}

// nextCatalog decides whether this node has to change its catalog or give up its replica. It returns the ID of the catalog to
// change to, and the reason. The reason is "" when nothing has to change. It uses the stored answers of other members. A change
// is due when the node has no catalog and a member has one, or when its catalog was replaced. When only its replica was removed,
// catalog is the current ID.
func (c *Catalog) nextCatalog() (catalog, reason string) {
	id, r, replies := c.local.identity(), c.local.current(), c.members.recentReplies()
	for _, reply := range replies {
		switch {
		case id.Catalog == "" && reply.GetCatalog() != "":
			return reply.GetCatalog(), "catalog found"
		case id.Catalog != "" && slices.Contains(reply.GetReplaced(), id.Catalog):
			return reply.GetCatalog(), "catalog was replaced"
		}
	}
	if r != nil && c.dropped(r, replies) {
		return r.catalog, "replica was removed"
	}
	return "", ""
}

// moveTo deletes this node's replica, if any, and makes the node belong to the catalog with that ID. The replica of
// another catalog is written to a backup file first; when that fails, nothing changes. moveTo does nothing when
// nextCatalog no longer returns the same catalog and reason.
func (c *Catalog) moveTo(ctx context.Context, catalog, reason string) error {
	if again, why := c.nextCatalog(); again != catalog || why != reason {
		return nil // another change came first
	}
	c.log.LogAttrs(ctx, slog.LevelInfo, "node changes its catalog or replica", slog.String("reason", reason), slog.String("catalog", catalog))
	if r := c.local.current(); r != nil && r.catalog != catalog {
		if err := c.local.writeReplacedBackup(ctx, r); err != nil {
			return err
		}
	}
	return c.local.retire(catalog)
}

// dropped reports whether the catalog has removed the replica r while r could not learn of it: r has not heard from a
// leader for at least 15 s, and another node leads the catalog and does not list r. replies are the answers of the
// other members.
func (c *Catalog) dropped(r *replica, replies map[string]*catalogpb.HelloReply) bool {
	silent := max(catchUp, 2*c.cfg.VoterGone)
	if r.leads() || time.Since(r.born) < silent || time.Since(r.raft.LastContact()) < silent {
		return false
	}
	for node, reply := range replies {
		leads := reply.GetCatalog() == r.catalog && reply.GetReplica() && reply.GetLeader() == node && reply.GetTerm() >= r.raft.CurrentTerm()
		if leads && !slices.ContainsFunc(reply.GetServers(), func(s *catalogpb.Server) bool { return s.GetRaft() == r.name }) {
			return true
		}
	}
	return false
}

// otherFarm returns the ID of a member that belongs to another farm's catalog, or "". Only a catalog with a leader counts, and
// only while this node has a catalog. Two farms meet when trust is off and a node of one joins the other. Catalogs that replaced
// each other belong to one farm. It uses the stored answers of other members.
func (c *Catalog) otherFarm() string {
	id := c.ID()
	if id == "" {
		return ""
	}
	var replaced []string
	if r := c.local.current(); r != nil {
		replaced = r.machine.View().Replaced()
	}
	for node, reply := range c.members.recentReplies() {
		other := reply.GetCatalog()
		if other != "" && other != id && reply.GetLeader() != "" &&
			!slices.Contains(replaced, other) && !slices.Contains(reply.GetReplaced(), id) {
			return node
		}
	}
	return ""
}

// A route lists the catalog's replicas and says which node leads.
type route struct {
	leader  string // node ID; "" when unknown
	servers []*catalogpb.Server
	term    uint64
}

// route returns the catalog's replicas, its leader and its term as this node knows them: from its own replica or from
// another member's answer, whichever has the later term. The leader is "" when unknown. The result is empty when the
// node belongs to no catalog.
func (c *Catalog) route() route {
	catalog := c.ID()
	if catalog == "" {
		return route{}
	}
	best := route{}
	if r := c.local.current(); r != nil {
		best = r.route()
	}
	for _, reply := range c.members.recentReplies() {
		if reply.GetCatalog() != catalog || reply.GetTerm() < best.term || len(reply.GetServers()) == 0 {
			continue
		}
		switch {
		case reply.GetReplica() && (reply.GetTerm() > best.term || best.leader == ""):
			best = route{reply.GetLeader(), reply.GetServers(), reply.GetTerm()}
		case len(best.servers) == 0:
			// Nodes without a replica repeat what they were told. That is good enough to know whom to ask, but not who leads:
			// otherwise they would tell each other of a dead leader for ever.
			best.servers = reply.GetServers()
		}
	}
	return best
}

// route returns the replicas, the leader and the term as this replica knows them.
func (r *replica) route() route {
	leader, _ := r.leader()
	return route{leader, r.wireServers(), r.raft.CurrentTerm()}
}

// votersByProgress returns the IDs of the voters in rt. Those with a recent answer come first: the leader, and then the others
// by how much of the log they have applied.
func (c *Catalog) votersByProgress(rt route) []string {
	nodes := make([]string, 0, len(rt.servers))
	for _, s := range rt.servers {
		if s.GetVoter() {
			nodes = append(nodes, s.GetNode())
		}
	}
	if rt.leader != "" && !slices.Contains(nodes, rt.leader) { // a new replica lists the voters of the past until it has caught up
		nodes = append(nodes, rt.leader)
	}
	replies := c.members.recentReplies()
	leads := func(node string) int { return b2i(node == rt.leader && replies[node] != nil) }
	slices.SortStableFunc(nodes, func(a, b string) int {
		return cmp.Or(cmp.Compare(leads(b), leads(a)), cmp.Compare(replies[b].GetApplied(), replies[a].GetApplied()))
	})
	return nodes
}

func b2i(b bool) int {
	if b {
		return 1
	}
	return 0
}
