package catalog

import (
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/support/dirguard"
)

const (
	// leaderSeenFile is an empty file in Config.Dir. Its modification time records when this node last saw a leader.
	leaderSeenFile     = "leader-seen"
	leaderSeenInterval = time.Minute // minimum interval between file updates
)

// An outage tracks whether a majority of the voters is unreachable, so that requests can fail fast. It also records
// when this node last saw a leader.
type outage struct {
	path  string    // path of leaderSeenFile
	saved time.Time // the last timestamp written by save

	mu     sync.Mutex
	since  time.Time // start of the outage, or zero if there is none
	leader string    // the presumed leader at the last update, or ""
	term   uint64    // the leader's term
	seen   time.Time // when this node last saw a leader
}

// openOutage returns an outage tracker with no outage in progress. It reads leaderSeenFile in dir, and uses the current
// time if the file is missing.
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

// update records the current leader from rt. The majority argument is the last time that a majority of the voters was
// reachable. update clears the outage if that time is after the outage began, or if there is a new leader.
func (o *outage) update(rt route, majority time.Time) {
	o.mu.Lock()
	defer o.mu.Unlock()

	hasChanged := rt.leader != o.leader || rt.term != o.term
	hasNewLeader := rt.leader != "" && hasChanged
	if hasNewLeader || majority.After(o.since) {
		o.since = time.Time{}
	}

	o.leader = rt.leader
	o.term = rt.term
	if rt.leader != "" {
		o.seen = time.Now()
	}
}

func (o *outage) leaderSeen() time.Time {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.seen
}

// save updates leaderSeenFile, at most once a minute. It must not be called concurrently. Errors are ignored, because
// at worst a restarted node overestimates how long it has been without a leader.
func (o *outage) save(guard dirguard.Guard) {
	if seen := o.leaderSeen(); seen.Sub(o.saved) >= leaderSeenInterval && guard.Check() == nil {
		o.saved = seen
		_ = os.WriteFile(o.path, nil, 0o600)
		_ = os.Chtimes(o.path, seen, seen)
	}
}
