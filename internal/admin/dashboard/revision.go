package dashboard

import (
	"strings"
	"sync"
	"time"
)

// refreshInterval limits how often a series of changes makes the pages query the farm. See also Dashboard.scaled.
const refreshInterval = time.Second

// A revision identifies a period in which no change was announced. Later revisions have higher numbers.
type revision struct {
	number uint64
	ended  chan struct{}
}

// A revisions counts the changes to one kind of data, and combines changes that occur in quick succession.
type revisions struct {
	mu        sync.Mutex
	latest    revision
	notBefore time.Time // earliest start of the next revision
	isPending bool      // the next revision is scheduled
}

func newRevisions() *revisions {
	return &revisions{latest: revision{ended: make(chan struct{})}}
}

func (r *revisions) current() revision {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.latest
}

// advance starts the next revision as soon as the current revision has lasted for the interval. It does not block.
func (r *revisions) advance(interval time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.isPending {
		return
	}

	r.isPending = true
	time.AfterFunc(time.Until(r.notBefore), func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		close(r.latest.ended)
		r.latest = revision{number: r.latest.number + 1, ended: make(chan struct{})}
		r.notBefore = time.Now().Add(interval)
		r.isPending = false
	})
}

// Refresh makes the open pages show the effect of a change, which is identified by its path in the admin API. It does
// not block. Changes that it ignores appear when the cached data expires.
func (d *Dashboard) Refresh(path string) {
	switch {
	case strings.HasPrefix(path, "/v1/images/"):
		d.imageRevisions.advance(d.scaled(refreshInterval))
	case strings.HasPrefix(path, "/v1/nodes/"):
		d.statusRevisions.advance(d.scaled(refreshInterval))
	}
}
