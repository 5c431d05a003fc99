package catalog

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"
)

// maxClockOffset is the maximum clock skew tolerated between servers.
const maxClockOffset = 5 * time.Minute

// ErrClockSkew means that this server's clock disagrees with a majority of the servers.
var ErrClockSkew = errors.New(
	"this server's clock differs from the clocks of most servers: check its time synchronisation")

// clocks detects clock skew between servers. The leader's clock determines when pins and retention periods expire, so a
// leader with a skewed clock rejects writes and transfers leadership.
type clocks struct {
	own func() time.Time

	mu       sync.Mutex
	readings map[string]clockReading // by node ID
}

// A clockReading is a sample of another server's wall clock. Adding the sample's age gives that server's current time.
// The age is measured with the monotonic clock, so a jump in the local wall clock shows up as skew immediately.
type clockReading struct{ date, arrived time.Time }

func (c *clocks) record(node string, date time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.readings[node] = clockReading{date, time.Now()}
}

// isSkewed reports whether a majority of the given servers agree with each other but not with the local clock. It
// discards readings from all other nodes.
func (c *clocks) isSkewed(servers []string) bool {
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

func (r *replica) hasClockSkew() bool { return r.clocks.isSkewed(nodesOf(r.wireServers())) }

// Now returns the local time. It returns ErrClockSkew if the local clock disagrees with a majority of the servers. Now
// first polls all servers to read their clocks, because a follower normally polls only the leader.
func (c *Catalog) Now(ctx context.Context) (time.Time, error) {
	c.members.helloAll(ctx, c.serversToPoll(true))
	now := c.cfg.now()
	if r := c.local.current(); r != nil && r.hasClockSkew() {
		return now, ErrClockSkew
	}
	return now, ctx.Err()
}
