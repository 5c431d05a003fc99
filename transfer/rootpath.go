package transfer

import (
	"context"
	"slices"
	"sync"

	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/transfer/exchange"
)

// maxWaitChain limits the number of nodes in a heartbeat's path to the root.
const maxWaitChain = 16

// A rootPath tracks the chain of parents from this node to the swarm's root. The root is the node that is downloading
// the blob from the upstream or already has all of it.
type rootPath struct {
	self string

	mu         sync.Mutex
	parents    []*parent     // oldest first; more than one only if older parents are unresponsive or slow
	changed    chan struct{} // see nextChange; nil if there are no waiters
	handover   *handover     // see nextHandover; nil if there are no waiters
	own        pace          // pace of this node's download while it is the root
	tried      []string      // nodes that turned out not to have the blob
	delegate   string        // node to which a full parent last redirected this node
	neighbours []string      // offered in redirects; contacted once there is a piece list
}

// A parent is a node that this one has registered with.
type parent struct {
	id    string
	leave context.CancelCauseFunc // cancels the registration with an error for tracker.RunSearch
	more  chan struct{}           // signalled when this node needs more neighbours

	// Guarded by rootPath.mu.
	waitsFor []string // nodes the parent is waiting for, nearest first
	pace     pace
}

// A pace describes why pieces are arriving slowly from the root. The zero value means that no cause is known.
type pace struct {
	throttled    bool  // a deliberate rate limit applies somewhere on the path
	slowDownload bool  // the root's download from the upstream is too slow
	downloadRate int64 // bytes per second; valid if slowDownload is set
}

// A handover notifies registered peers that another node has taken over the download.
type handover struct {
	done chan struct{}
	to   string // ID of the new root; valid once done is closed
}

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

// leave cancels the registration with node id and reports whether it existed.
func (r *rootPath) leave(id string, cause error) bool {
	p := r.find(id)
	if p == nil {
		return false
	}
	r.remove(p)
	p.leave(cause)
	return true
}

func (r *rootPath) find(id string) *parent {
	r.mu.Lock()
	defer r.mu.Unlock()
	if i := slices.IndexFunc(r.parents, func(p *parent) bool { return p.id == id }); i >= 0 {
		return r.parents[i]
	}
	return nil
}

// chain returns the node IDs on the path from the newest parent to the root, along with the pace of that path.
func (r *rootPath) chain() (ids []string, _ pace) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.parents) == 0 {
		return nil, pace{}
	}
	newest := r.parents[len(r.parents)-1]
	ids = append([]string{newest.id}, newest.waitsFor...)
	return ids[:min(len(ids), maxWaitChain)], newest.pace
}

// parent returns the ID of the newest parent, or "" if there is none.
func (r *rootPath) parent() string {
	if ids, _ := r.chain(); len(ids) > 0 {
		return ids[0]
	}
	return ""
}

// recordChain records the path to the root that parent p reported. The path can form a cycle while nodes disagree about
// the ring. recordChain reports whether this node has the lowest ID in such a cycle and must therefore break it.
func (r *rootPath) recordChain(p *parent, waitsFor []string, current pace) (breaksCycle bool) {
	waitsFor = waitsFor[:min(len(waitsFor), maxWaitChain)]
	if i := slices.Index(waitsFor, r.self); i >= 0 {
		waitsFor = waitsFor[:i+1]
		breaksCycle = min(p.id, slices.Min(waitsFor)) == r.self
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	if !slices.Equal(p.waitsFor, waitsFor) || p.pace != current {
		p.waitsFor = waitsFor
		p.pace = current
		r.broadcast()
	}

	return breaksCycle
}

// setOwnPace records the pace of this node's download, which is reported in heartbeats.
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

// requestNeighbours asks each parent for more neighbours. It does not block.
func (r *rootPath) requestNeighbours() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, p := range r.parents {
		chans.Notify(p.more)
	}
}

// nextChange returns a channel that is closed when the next heartbeat is due.
func (r *rootPath) nextChange() <-chan struct{} {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.changed == nil {
		r.changed = make(chan struct{})
	}
	return r.changed
}

// sendHeartbeats triggers heartbeats by closing the channel returned by nextChange.
func (r *rootPath) sendHeartbeats() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.broadcast()
}

// broadcast is like sendHeartbeats, but the caller must hold mu.
func (r *rootPath) broadcast() {
	if r.changed != nil {
		close(r.changed)
		r.changed = nil
	}
}

// nextHandover returns a handover whose done channel is closed by the next call to handOver.
func (r *rootPath) nextHandover() *handover {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.handover == nil {
		r.handover = &handover{done: make(chan struct{})}
	}
	return r.handover
}

// handOver redirects all currently registered peers to the given node.
func (r *rootPath) handOver(to string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.handover != nil {
		r.handover.to = to
		close(r.handover.done)
		r.handover = nil
	}
}

// addTried records that node id replied with a redirect and therefore does not have the blob.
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

// addNeighbours saves the neighbours offered in a redirect until a piece list is available. Only the first offer is
// kept, because its sender is closest to the root and picks nodes from across the swarm.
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

// takeNeighbours returns and clears the neighbours saved by addNeighbours.
func (r *rootPath) takeNeighbours() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	ids := r.neighbours
	r.neighbours = nil
	return ids
}
