package gossip

import (
	"context"
	"reflect"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/pullonce/pullonce/internal/support/sleep"
)

// A node's packets carry about 15 announcements a second, and memberlist sends each one 8 to 20 times. That is too slow
// for a burst, when many nodes start at once or a new node learns of all members. Full state exchanges (memberlist's
// push/pull) carry bursts instead (ADR 29).
const (
	// burstSize is the number of changes in one round of catchUp that makes a burst.
	burstSize = 16
	// maxBacklog is the longest queue of broadcasts that a node keeps during a burst.
	maxBacklog = 32
	// quietRounds is the number of rounds without a change that ends a burst.
	quietRounds = 3
	// membersPerInterval spaces the rounds in a large farm, so that their cost per second does not grow with its size.
	membersPerInterval = 200
)

// news counts the members that have started or changed their state in the current round of catchUp.
type news struct {
	count atomic.Int64
}

// add counts one change, and reports whether it is part of a burst.
func (n *news) add() bool {
	n.count.Add(1)
	return n.isBurst()
}

func (n *news) isBurst() bool { return n.count.Load() > burstSize }

// catchUp does a full exchange with a random member in each round of a burst, until ctx ends.
func (g *Gossip) catchUp(ctx context.Context, list *memberlist.Memberlist) {
	quiet := quietRounds
	for {
		round := g.cfg.Timings.GossipInterval * time.Duration(2+g.table.size()/membersPerInterval)
		if sleep.For(ctx, jitter(round)) != nil {
			return
		}
		changes := g.news.count.Swap(0)
		inBurst := quiet < quietRounds
		switch {
		case changes > burstSize:
			quiet = 0
			dropBacklog(list)
		case inBurst && changes > 0:
			quiet = 0
		case inBurst:
			quiet++
		}
		if quiet < quietRounds {
			g.contactAny(ctx, list)
		}
	}
}

// dropBacklog empties memberlist's broadcast queue if it is long. memberlist queues an announcement for every member
// that it learns from a full exchange. With 10,000 members, this node's next announcement would wait behind them for
// ten minutes.
func dropBacklog(list *memberlist.Memberlist) {
	// The library exports the type of the queue, but not the field.
	field := reflect.ValueOf(list).Elem().FieldByName("broadcasts")
	if !field.IsValid() || field.Type() != reflect.TypeFor[*memberlist.TransmitLimitedQueue]() {
		return
	}
	if queue := (*memberlist.TransmitLimitedQueue)(field.UnsafePointer()); queue.NumQueued() > maxBacklog {
		queue.Reset()
	}
}
