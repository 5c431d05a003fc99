package gossip

import (
	"context"
	"reflect"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/pullonce/pullonce/internal/support/sleep"
)

// These constants control how a node handles a burst of changes, such as when many nodes start together. Gossip packets
// are too slow for a burst: a node can send only about 15 announcements per second, and memberlist transmits each
// announcement 8 to 20 times. Nodes therefore switch to full state exchanges (memberlist's push/pull) until the burst
// ends (ADR 29).
const (
	// burstSize is the threshold for a burst. A burst begins when a catchUp round has more than burstSize changes.
	burstSize = 16
	// maxBacklog is the maximum length of the broadcast queue during a burst.
	maxBacklog = 32
	// quietRounds is the number of consecutive rounds without changes after which a burst ends.
	quietRounds = 3
	// membersPerInterval scales catchUp rounds with the farm size, to keep the cost per second constant. A round lasts
	// one extra gossip interval for every membersPerInterval members.
	membersPerInterval = 200
)

// A changeCounter counts how many times members have started or changed state during the current catchUp round.
type changeCounter struct {
	count atomic.Int64
}

// add counts one change, and reports whether it is part of a burst.
func (n *changeCounter) add() bool {
	n.count.Add(1)
	return n.isBurst()
}

func (n *changeCounter) isBurst() bool { return n.count.Load() > burstSize }

// catchUp runs until ctx is done. During a burst, it exchanges full state with a random member once per round.
func (g *Gossip) catchUp(ctx context.Context, list *memberlist.Memberlist) {
	quiet := quietRounds
	for {
		round := g.cfg.Timings.GossipInterval * time.Duration(2+g.table.size()/membersPerInterval)
		if sleep.For(ctx, jitter(round)) != nil {
			return
		}

		changes := g.roundChanges.count.Swap(0)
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

// dropBacklog clears memberlist's broadcast queue if it exceeds maxBacklog. memberlist queues an announcement for every
// member discovered in a full exchange. With 10,000 members, that backlog would delay this node's next announcement by
// ten minutes.
func dropBacklog(list *memberlist.Memberlist) {
	// Use reflection, because memberlist does not export its queue.
	field := reflect.ValueOf(list).Elem().FieldByName("broadcasts")
	if !field.IsValid() || field.Type() != reflect.TypeFor[*memberlist.TransmitLimitedQueue]() {
		return
	}
	if queue := (*memberlist.TransmitLimitedQueue)(field.UnsafePointer()); queue.NumQueued() > maxBacklog {
		queue.Reset()
	}
}
