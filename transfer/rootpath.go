package transfer

import (
	"context"
	"slices"
	"sync"

	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/transfer/exchange"
)

// maxWaits limits the chain of waiting nodes that a node reports.
const maxWaits = 16

// A rootPath is a node's view of its path to the root of a swarm. The root is the node that reads the upstream or has
// the whole blob.
type rootPath struct {
	self string

	mu         sync.Mutex
	parents    []*parent     // oldest first; there are several only while the older ones are silent or slow
	changed    chan struct{} // see nextChange; nil while nobody waits
	handover   *handover     // the next one; nil while nobody waits
	own        pace          // of this node's download, while it is the root
	tried      []string      // nodes that turned out to be without the blob
	delegate   string        // the node that this one was delegated to last
	neighbours []string      // that redirects have named; they are contacted when there is a piece list
}

// A parent is a node that this one has registered with.
type parent struct {
	id    string
	leave context.CancelCauseFunc // ends the registration with an error for tracker.RunSearch
	more  chan struct{}           // has a value when this node needs more neighbours

	// The rootPath's lock guards these.
	waits []string // the nodes that the parent waits for, the nearest first
	pace  pace
}

// A pace says why pieces arrive slowly from the root. The zero pace names no reason.
type pace struct {
	throttled    bool  // they are deliberately rate-limited somewhere on the path
	slowDownload bool  // the root's download from the upstream is too slow
	downloadRate int64 // with slowDownload, in bytes a second
}

// A handover tells the nodes that have registered here that another node has taken over.
type handover struct {
	done chan struct{}
	to   string // valid when done is closed
}

// add records a registration until remove is called.
func (r *rootPath) add(p *parent) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.parents = append(r.parents, p)
	r.broadcast()
}

func (r *rootPath) remove(p *parent) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.parents = slices.DeleteFunc(r.parents, func(other *parent) bool { return other == p })
	r.broadcast()
}

// leave ends the registration with a node, and reports whether there was one.
func (r *rootPath) leave(id string, why error) bool {
	p := r.find(id)
	if p == nil {
		return false
	}
	r.remove(p)
	p.leave(why)
	return true
}

// find returns the registration with a node, or nil.
func (r *rootPath) find(id string) *parent {
	r.mu.Lock()
	defer r.mu.Unlock()
	if i := slices.IndexFunc(r.parents, func(p *parent) bool { return p.id == id }); i >= 0 {
		return r.parents[i]
	}
	return nil
}

// chain returns the newest parent and the nodes that it waits for, up to the root, and the pace of that path.
func (r *rootPath) chain() (ids []string, _ pace) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.parents) == 0 {
		return nil, pace{}
	}
	newest := r.parents[len(r.parents)-1]
	ids = append([]string{newest.id}, newest.waits...)
	return ids[:min(len(ids), maxWaits)], newest.pace
}

// parent returns the node that this one has registered with last, or "" for none.
func (r *rootPath) parent() string {
	if ids, _ := r.chain(); len(ids) > 0 {
		return ids[0]
	}
	return ""
}

// noteChain records what a parent reports about the path to the root. While rings differ, nodes may wait for each other
// in a cycle. noteChain reports whether this node is in such a cycle and must break it: the one with the lowest id
// does.
func (r *rootPath) noteChain(p *parent, waits []string, current pace) (breaksCycle bool) {
	waits = waits[:min(len(waits), maxWaits)]
	if i := slices.Index(waits, r.self); i >= 0 {
		waits = waits[:i+1]
		breaksCycle = min(p.id, slices.Min(waits)) == r.self
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if !slices.Equal(p.waits, waits) || p.pace != current {
		p.waits, p.pace = waits, current
		r.broadcast()
	}
	return breaksCycle
}

// setOwnPace records the pace of this node's download, for its heartbeats.
func (r *rootPath) setOwnPace(p pace) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.own != p {
		r.own = p
		r.broadcast()
	}
}

func (r *rootPath) ownPace() pace {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.own
}

// requestNeighbours makes each registration request more neighbours.
func (r *rootPath) requestNeighbours() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, p := range r.parents {
		chans.Notify(p.more)
	}
}

// nextChange returns a channel that is closed when the nodes that have registered here are due a heartbeat.
func (r *rootPath) nextChange() <-chan struct{} {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.changed == nil {
		r.changed = make(chan struct{})
	}
	return r.changed
}

// sendHeartbeats closes the channel of nextChange.
func (r *rootPath) sendHeartbeats() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.broadcast()
}

// broadcast is sendHeartbeats for a caller that holds mu.
func (r *rootPath) broadcast() {
	if r.changed != nil {
		close(r.changed)
		r.changed = nil
	}
}

// nextHandover returns the handover that the next call of handOver completes.
func (r *rootPath) nextHandover() *handover {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.handover == nil {
		r.handover = &handover{done: make(chan struct{})}
	}
	return r.handover
}

// handOver redirects all nodes that have registered here so far.
func (r *rootPath) handOver(to string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.handover != nil {
		r.handover.to = to
		close(r.handover.done)
		r.handover = nil
	}
}

// addTried records that the node id has redirected this one, and so does not have the blob.
func (r *rootPath) addTried(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !slices.Contains(r.tried, id) {
		r.tried = append(r.tried, id)
	}
}

func (r *rootPath) triedNodes() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.tried)
}

func (r *rootPath) setDelegate(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.delegate = id
}

func (r *rootPath) isDelegate(id string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.delegate == id
}

// addNeighbours keeps neighbours until there is a piece list. The first ones stay: in a tree, they come from the whole
// swarm.
func (r *rootPath) addNeighbours(ids []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.neighbours) == 0 {
		r.neighbours = ids[:min(len(ids), exchange.MaxNeighbours)]
	}
}

func (r *rootPath) offeredNeighbours() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.neighbours)
}

// takeNeighbours returns the nodes that addNeighbours has kept, once.
func (r *rootPath) takeNeighbours() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	ids := r.neighbours
	r.neighbours = nil
	return ids
}
