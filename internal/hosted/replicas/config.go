package replicas

import (
	"errors"
	"fmt"
	"time"
)

// A Config says how many copies are kept and what that may cost. Default fills in all fields.
type Config struct {
	// Node is the ID of this node.
	Node string
	// Copies is the number of nodes that keep each hosted blob. Default 3.
	Copies int
	// MinCopies is the number of nodes that must have a blob before a push succeeds, when fewer than Copies can take it. It is also the
	// number of trusted nodes that should keep each blob. Default 2.
	MinCopies int

	// MaxIncoming is the number of blobs that peers may send to this node at once. Four times as many small ones may
	// arrive beside them. If ordinary members use up either limit, a trusted node may send one more. Default 16.
	MaxIncoming int
	// MessageBytes is the largest part of a blob in one message. Default and maximum 1 MiB.
	MessageBytes int
	// StallTimeout is how long a peer may neither send nor accept a byte before the transfer fails. Default 10 s.
	StallTimeout time.Duration
	// CommitTimeout is how long a peer may take to sync a blob after its last byte. Default 1 min.
	CommitTimeout time.Duration

	// RepairRate limits the bytes per second that this node sends to repair missing copies; 0 means no limit. Default
	// 64 MiB.
	RepairRate int64
	// CompareEvery is the time between two comparisons with the same node. Default 1 min.
	CompareEvery time.Duration
	// NotesEvery is the time between two comparisons of the recovery notes with the catalog. Default 10 min.
	NotesEvery time.Duration
	// MaxUnlinked is the number of bytes that each ordinary member may store on this node in blobs that no repository
	// links yet. Default 4 GiB.
	MaxUnlinked int64
	// Grace is how long an unlinked blob stays after its last use. A push must take less time from its first blob to its
	// manifest. Default 1 h.
	Grace time.Duration

	noRepair bool // for tests: differences are found and nothing is sent
}

// maxMessageBytes is the largest Config.MessageBytes that peers accept.
const maxMessageBytes = 1 << 20

// Default returns the default configuration of a node.
func Default(node string) Config {
	return Config{
		Node: node, Copies: 3, MinCopies: 2,
		MaxIncoming: 16, MessageBytes: maxMessageBytes, StallTimeout: 10 * time.Second, CommitTimeout: time.Minute,
		RepairRate: 64 << 20, CompareEvery: time.Minute, NotesEvery: 10 * time.Minute, MaxUnlinked: 4 << 30, Grace: time.Hour,
	}
}

// Validate returns an error that lists every invalid field, or nil.
func (c Config) Validate() error {
	var errs []error
	check := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf("copies: "+format, args...))
		}
	}
	check(c.Node != "", "no node ID")
	check(c.MinCopies >= 1 && c.MinCopies <= c.Copies, "%d copies, at least %d: want 1 <= least <= copies", c.Copies, c.MinCopies)
	check(c.MaxIncoming > 0, "limit of incoming blobs is %d", c.MaxIncoming)
	check(c.MessageBytes > 0 && c.MessageBytes <= maxMessageBytes, "messages of %d bytes: want 1 to %d", c.MessageBytes, maxMessageBytes)
	check(c.RepairRate >= 0, "repair rate is %d", c.RepairRate)
	check(c.MaxUnlinked > 0, "quota of unlinked blobs is %d", c.MaxUnlinked)
	check(c.Grace >= 0, "grace time is %v", c.Grace)
	for name, d := range map[string]time.Duration{
		"stall timeout": c.StallTimeout, "commit timeout": c.CommitTimeout,
		"time between comparisons": c.CompareEvery, "time between comparisons of notes": c.NotesEvery,
	} {
		check(d > 0, "%s is %v", name, d)
	}
	return errors.Join(errs...)
}
