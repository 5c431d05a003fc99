package catalog

import (
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/support/dirguard"
)

const (
	// leaderSeenFile is an empty file in Config.Dir whose modification time records when a leader was last known.
	leaderSeenFile     = "leader-seen"
	leaderSeenInterval = time.Minute // minimum interval between file updates
)

// An outage records that a majority of the voters is unreachable, so that requests fail fast instead of waiting. It
// also records when a leader was last known.
type outage struct {
	path  string    // path of leaderSeenFile
	saved time.Time // the last timestamp written by save

	mu     sync.Mutex
	since  time.Time // start of the outage, or zero if there is none
	leader string    // the presumed leader at the last update, or ""
	term   uint64    // the leader's term
	seen   time.Time // when a leader was last known
}

// openOutage returns an outage tracker with no outage in progress. It loads the time a leader was last seen from dir,
// defaulting to the current time.
func openOutage(dir string) *outage {
	o := &outage{path: filepath.Join(dir, leaderSeenFile), seen: time.Now()}
	if info, err := os.Stat(o.path); err == nil && info.ModTime().Before(o.seen) {
		o.seen = info.ModTime()
	}
	return o
}

// begin records that a majority of the voters is unreachable as of now.
func (o *outage) begin() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.since = time.Now()
}

func (o *outage) ongoing() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return !o.since.IsZero()
}

// update records the current leader from rt. It clears the outage if there is a new leader, or if a majority of the
// voters has replied since the outage began. The majority argument is the result of majorityRepliedAt.
func (o *outage) update(rt route, majority time.Time) {
	o.mu.Lock()
	defer o.mu.Unlock()
	hasChanged := rt.leader != o.leader || rt.term != o.term
	hasNewLeader := rt.leader != "" && hasChanged
	if hasNewLeader || majority.After(o.since) {
		o.since = time.Time{}
	}
	o.leader, o.term = rt.leader, rt.term
	if rt.leader != "" {
		o.seen = time.Now()
	}
}

func (o *outage) leaderSeen() time.Time {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.seen
}

// save persists the time a leader was last seen, at most once a minute. It must not be called concurrently. Errors are
// ignored, because at worst the node overestimates how stale its state is after a restart.
func (o *outage) save(guard dirguard.Guard) {
	if seen := o.leaderSeen(); seen.Sub(o.saved) >= leaderSeenInterval && guard.Check() == nil {
		o.saved = seen
		_ = os.WriteFile(o.path, nil, 0o600)
		_ = os.Chtimes(o.path, seen, seen)
	}
}
