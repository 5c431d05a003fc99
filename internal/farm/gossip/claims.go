package gossip

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
)

const (
	// maxClaims limits the members that are checked at the same time, so that invented ones cost little.
	maxClaims = 4096
	// maxQuestions limits the unknown members that are asked at the same time.
	maxQuestions = 64
	// shortPause is the time until the same member is asked again when it had news. Otherwise the pause grows from longPause
	// on, so that false claims about a member cause few questions. It grows to answeredPause while the member answers, so
	// that its end is noticed, and to silentPause while it does not.
	shortPause, longPause, answeredPause, silentPause = 100 * time.Millisecond, time.Second, 30 * time.Second, 5 * time.Minute
	// maxSilent is the number of questions in a row without an answer after which a member counts as gone although gossip
	// lists it.
	maxSilent = 5
)

// claims are what gossip says about other members. Every member holds the gossip key, so any of them may have invented a
// claim. It only causes a question to the member that it is about.
type claims struct {
	mu     sync.Mutex
	listed map[string]member.Member // the members that gossip takes for alive, by ID
	open   map[string]*claim        // about members that are to be asked, by ID
	news   chan struct{}            // receives a value when open has a claim that no goroutine checks
	slots  chan struct{}            // limits the questions to unknown members at the same time
}

// A claim is what gossip says about one member, until that member has answered for itself.
type claim struct {
	address string        // peer address of the member, as gossip says
	fresh   bool          // came after the last question to the member
	checked bool          // a goroutine checks it
	asked   chan struct{} // closed when the first question was answered or has failed
}

func newClaims() *claims {
	return &claims{
		listed: make(map[string]member.Member), open: make(map[string]*claim),
		news: make(chan struct{}, 1), slots: make(chan struct{}, maxQuestions),
	}
}

// list records that gossip takes m for alive.
func (c *claims) list(m member.Member) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.listed[m.ID] = m
}

// unlist records that gossip takes a member for gone.
func (c *claims) unlist(id string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.listed, id)
}

// lists reports whether gossip takes a member for alive.
func (c *claims) lists(id string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, ok := c.listed[id]
	return ok
}

// all returns the members that gossip takes for alive, in no order.
func (c *claims) all() []member.Member {
	c.mu.Lock()
	defer c.mu.Unlock()
	out := make([]member.Member, 0, len(c.listed))
	for _, m := range c.listed {
		out = append(out, m)
	}
	return out
}

// add queues a member, so that runChecks asks it for its announcement. address is its peer address according to gossip, and
// replaces an address queued earlier.
func (c *claims) add(id, address string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	one := c.open[id]
	if one == nil {
		one = &claim{asked: make(chan struct{})}
		c.open[id] = one
	}
	one.address, one.fresh = address, true
	if !one.checked {
		signal(c.news)
	}
}

// full reports whether so many members are to be asked that NotifyAlive queues no unknown ones.
func (c *claims) full() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.open) >= maxClaims
}

// release frees the slot of a question that began at start and ended with err. After an error it does so no earlier than
// longPause after start: each tried address costs a connection for some seconds, and a refusal takes no time.
func (c *claims) release(start time.Time, err error) {
	if err == nil {
		<-c.slots
		return
	}
	time.AfterFunc(longPause-time.Since(start), func() { <-c.slots })
}

// take returns the IDs of the members that no goroutine checks yet. It marks them as being checked, so the caller must check
// them.
func (c *claims) take() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	var ids []string
	for id, one := range c.open {
		if !one.checked {
			one.checked = true
			ids = append(ids, id)
		}
	}
	return ids
}

// next returns the peer address for the next question to a member, and marks its claim as handled. It returns false, and
// forgets the claim, when gossip has said nothing new since the last question.
func (c *claims) next(id string) (address string, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	one := c.open[id]
	if !one.fresh {
		delete(c.open, id)
		return "", false
	}
	one.fresh = false
	return one.address, true
}

// answered records that a member was asked, even if it did not answer, so that wait no longer blocks for it. repeat requests
// another question.
func (c *claims) answered(id string, repeat bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	one := c.open[id]
	one.fresh = one.fresh || repeat
	select {
	case <-one.asked:
	default:
		close(one.asked)
	}
}

// wait blocks until each member that is to be asked now has been asked once, or until ctx ends.
func (c *claims) wait(ctx context.Context) {
	c.mu.Lock()
	var asked []<-chan struct{}
	for _, one := range c.open {
		asked = append(asked, one.asked)
	}
	c.mu.Unlock()
	for _, one := range asked {
		select {
		case <-one:
		case <-ctx.Done():
			return
		}
	}
}

// runChecks asks the members about which gossip claims something new, until ctx ends. Regularly it also asks those whose
// state in the table differs from what gossip says.
func (g *Gossip) runChecks(ctx context.Context) {
	var checks sync.WaitGroup
	defer checks.Wait()
	compare := time.NewTicker(g.cfg.Timings.RejoinInterval)
	defer compare.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-compare.C:
			g.checkDifferences()
			checks.Go(func() { g.compareHoldDowns(ctx) })
		case <-g.claims.news:
			for _, id := range g.claims.take() {
				checks.Go(func() { g.check(ctx, id) })
			}
		}
	}
}

// checkDifferences requests a question to each member that only gossip or only the table takes for alive, or that they
// describe differently. While most members in gossip are unknown, it requests a question to every live member.
func (g *Gossip) checkDifferences() {
	listed, known := g.claims.all(), g.table.members()
	crowded := len(listed) > 2*len(known) // gossip then probes removed members, and misses what happens to real ones
	for _, m := range listed {
		if !g.isConfirmed(m) && !g.isBlocked(m.ID) {
			g.claims.add(m.ID, m.PeerAddr)
		}
	}
	for _, m := range known {
		if (crowded || !g.claims.lists(m.ID)) && m.Alive() && m.ID != g.cfg.ID {
			g.claims.add(m.ID, m.PeerAddr)
		}
	}
}

// compareHoldDowns exchanges announcements with one random trusted member, if any member is gone. Nodes notice a death at
// different times. They take the earliest time from these exchanges, so that their rings change at the same moment.
func (g *Gossip) compareHoldDowns(ctx context.Context) {
	members := g.table.members()
	if !slices.ContainsFunc(members, func(m member.Member) bool { return m.State == member.Gone }) {
		return
	}
	members = slices.DeleteFunc(members, func(m member.Member) bool { return m.ID == g.cfg.ID || !m.Alive() || !g.trusts(m.ID) })
	if len(members) > 0 {
		m := members[rand.IntN(len(members))]
		_, _ = g.introduce(ctx, m.ID, m.PeerAddr) // the next interval tries again
	}
}

// trusts reports whether this node believes what a member says about absent members.
func (g *Gossip) trusts(id string) bool { return g.cfg.Trusted == nil || g.cfg.Trusted(id) }

// isConfirmed reports whether the table has the same as m says in all that decides how this node uses the member.
func (g *Gossip) isConfirmed(m member.Member) bool {
	known, ok := g.table.member(m.ID)
	return ok && known.Alive() && known.BootID == m.BootID && known.State == m.State && known.Zone == m.Zone && known.Version == m.Version &&
		known.Egress == m.Egress && known.PeerAddr == m.PeerAddr && known.PeerAddr6 == m.PeerAddr6 && known.GossipAddr == m.GossipAddr
}

// check asks a member for its announcement, and again for as long as gossip claims something new about it. A member that
// does not answer is marked as gone once gossip also takes it for gone, or after maxSilent questions.
func (g *Gossip) check(ctx context.Context, id string) {
	pause, silent := shortPause, 0
	for {
		address, ok := g.claims.next(id)
		if !ok {
			return
		}
		news, err := g.ask(ctx, id, address)
		if ctx.Err() != nil {
			return
		}
		listed := g.claims.lists(id)
		switch {
		case err != nil:
			if silent++; silent == 1 {
				pause = longPause
			} else {
				pause = min(2*pause, silentPause)
			}
			g.log.LogAttrs(ctx, slog.LevelDebug, "member does not confirm what gossip says", slog.String("member", id), slog.Any("error", err))
			if !listed || silent >= maxSilent {
				g.markGone(id)
			}
		case news:
			pause, silent = shortPause, 0
		default:
			pause, silent = min(max(2*pause, longPause), answeredPause), 0
		}
		g.claims.answered(id, err != nil && listed && !g.isBlocked(id))
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
		}
	}
}

// markGone marks a member as absent in the table, if it is present there, and signals Changed. It ignores this node's own
// ID.
func (g *Gossip) markGone(id string) {
	if id == g.cfg.ID {
		return // only a copy of this node does not answer
	}
	m, gone := g.table.markGone(id, time.Now())
	if !gone {
		return
	}
	g.log.LogAttrs(context.Background(), slog.LevelInfo, "member gone", slog.String("member", id), slog.String("address", m.GossipAddr))
	g.noteChange()
}

// ask asks the member id for its announcement and writes the answer to the table. It tries the address at which the member
// has answered before, and then claimed. news is true when the answer has changed the table. It fails when the member
// answers at neither address.
func (g *Gossip) ask(ctx context.Context, id, claimed string) (news bool, err error) {
	known, wasKnown := g.table.member(id)
	if !known.Alive() { // invented members must not delay the questions to real ones
		select {
		case g.claims.slots <- struct{}{}:
			defer func(start time.Time) { g.claims.release(start, err) }(time.Now())
		case <-ctx.Done():
			return false, context.Cause(ctx)
		}
	}
	err = errors.New("no peer address")
	for _, address := range slices.Compact([]string{known.PeerAddr, claimed}) {
		if address == "" || address == g.Self().PeerAddr {
			continue
		}
		if news, err = g.introduce(ctx, id, address); err == nil {
			if !wasKnown {
				signal(g.confirmed)
			}
			return news, nil
		}
	}
	return false, err
}

// introduce exchanges announcements with the node at a peer address, and writes the answer to the table. news is true when
// the answer has changed the table. It fails when another node than id answers, or none.
func (g *Gossip) introduce(ctx context.Context, id, address string) (news bool, err error) {
	a, err := g.exchange(ctx, id, address)
	if err != nil {
		return false, err
	}
	return g.learn(a), nil
}

// exchange sends this node's announcement to a peer address and returns the answer. It fails when another node than id
// answers, or none, and when the answer is invalid or from another farm. It does not change the table.
func (g *Gossip) exchange(ctx context.Context, id, address string) (announcement, error) {
	answering, answer, err := g.cfg.Ask(ctx, address, g.encodeAnnouncement())
	if err != nil {
		return announcement{}, err
	}
	if answering != id {
		return announcement{}, fmt.Errorf("%s is the address of %.64q", address, answering)
	}
	a, err := decodeAnnouncement(answer, id, g.cfg.Farm)
	if err != nil {
		return announcement{}, fmt.Errorf("announcement of %s: %w", address, err)
	}
	return a, nil
}
