package replicas

import (
	"errors"
	"fmt"
	"time"
)

// A Config determines how many replicas are kept and how they are repaired. Use Default to initialize it.
type Config struct {
	// Node is the ID of this node.
	Node string
	// Copies is the number of servers that keep each hosted blob. Default 3.
	Copies int
	// MinCopies is the number of servers that must have a blob before a push or a drain succeeds. Default 2.
	MinCopies int

	// CheckInterval is the base interval between replica checks. Farms with many servers or blobs check less often.
	// Default 2 s.
	CheckInterval time.Duration
	// RepairDelay is how long blobs remain assigned to an unavailable server, so that a restart does not cause
	// rebalancing. Default 10 min.
	RepairDelay time.Duration
	// RepairRate limits how fast this server fetches missing replicas, in bytes per second; 0 means no limit. Default
	// 64 MiB/s.
	RepairRate int64
	// Grace is how long an unlinked blob is kept after its last use. It must exceed the duration of a push, from the
	// first blob to the manifest. Default 1 h.
	Grace time.Duration
}

// Default returns the default configuration of a node.
func Default(node string) Config {
	return Config{
		Node:          node,
		Copies:        3,
		MinCopies:     2,
		CheckInterval: 2 * time.Second,
		RepairDelay:   10 * time.Minute,
		RepairRate:    64 << 20,
		Grace:         time.Hour,
	}
}

// Validate returns an error that lists every invalid field, or nil.
func (c Config) Validate() error {
	var errs []error
	check := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf("replicas: "+format, args...))
		}
	}

	check(c.Node != "", "the node ID is not set")
	check(c.MinCopies >= 1 && c.MinCopies <= c.Copies, "the minimum number of copies must be between 1 and %d, got %d",
		c.Copies, c.MinCopies)
	check(c.CheckInterval > 0, "the check interval must be positive, got %v", c.CheckInterval)
	check(c.RepairDelay >= 0, "the repair delay must not be negative, got %v", c.RepairDelay)
	check(c.RepairRate >= 0, "the repair rate must not be negative, got %d", c.RepairRate)
	check(c.Grace >= 0, "the grace period must not be negative, got %v", c.Grace)

	return errors.Join(errs...)
}
