package catalog

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"
)

// maxClockOffset is how far the clocks of two servers may differ and still agree.
const maxClockOffset = 5 * time.Minute

// ErrWrongClock means that most servers contradict the clock of this one.
var ErrWrongClock = errors.New(
	"this server's clock differs from the clocks of most servers: check its time synchronisation")

// clocks compares this server's clock with those of the others. The leader's clock ends pins and retention periods, so
// a server with a wrong one writes nothing, and hands over the leadership.
type clocks struct {
	own func() time.Time

	mu       sync.Mutex
	readings map[string]clockReading // by node ID
}

// A clockReading is the date on another server. It advances with this host's monotonic clock, so a jump of this host's
// date shows at once.
type clockReading struct{ date, arrived time.Time }

func (c *clocks) record(node string, date time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.readings[node] = clockReading{date, time.Now()}
}

// isWrong reports whether a majority of servers agrees on another date than this one's. It forgets all other nodes.
func (c *clocks) isWrong(servers []string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	var offsets []time.Duration
	for node, r := range c.readings {
		if !slices.Contains(servers, node) {
			delete(c.readings, node)
			continue
		}
		if offset := r.date.Add(time.Since(r.arrived)).Sub(c.own()); offset.Abs() > maxClockOffset {
			offsets = append(offsets, offset)
		}
	}
	slices.Sort(offsets)
	majority := len(servers)/2 + 1
	for i := 0; i+majority <= len(offsets); i++ {
		if offsets[i+majority-1]-offsets[i] <= maxClockOffset {
			return true
		}
	}
	return false
}

func (r *replica) hasWrongClock() bool { return r.clocks.isWrong(nodesOf(r.wireServers())) }

// Now returns the date on this host, or ErrWrongClock. It queries the other servers first, because a follower polls
// only the leader.
func (c *Catalog) Now(ctx context.Context) (time.Time, error) {
	c.members.helloAll(ctx, c.serversToPoll(true))
	now := c.cfg.now()
	if r := c.local.current(); r != nil && r.hasWrongClock() {
		return now, ErrWrongClock
	}
	return now, ctx.Err()
}
