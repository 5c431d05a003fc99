package transfer

import (
	"slices"
	"sync"
)

// A route is what a node knows of the way to the blob's owner.
type route struct {
	self  string
	leave chan string // gets the node that this one has registered with when it must be left

	mu         sync.Mutex
	at         string   // the node that this one has registered with; "" for none
	waits      []string // the nodes that it waits for
	tried      []string // nodes that turned out to be without the blob
	parent     string   // the node that this one was delegated to last
	neighbours []string // that redirects have named; they are contacted when there is a piece list
}

// registered records the node that this one has registered with; "" means none.
func (r *route) registered(at string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.at, r.waits = at, nil
}

// owner returns the node that this one has registered with, or "" for none.
func (r *route) owner() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.at
}

// leaveOwner reports whether this node is registered with the given one, and ends that call if so.
func (r *route) leaveOwner(node string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if node != r.at || node == "" {
		return false
	}
	select {
	case r.leave <- node:
	default:
	}
	return true
}

// maxWaits limits the chain of waiting nodes that a node reports.
const maxWaits = 16

// waitsFor returns the owner and the nodes that it waits for itself.
func (r *route) waitsFor() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.at == "" {
		return nil
	}
	waits := append([]string{r.at}, r.waits...)
	return waits[:min(len(waits), maxWaits)]
}

// breaksCycle notes the nodes that the owner waits for. While rings differ, nodes may wait for each other in a cycle.
// breaksCycle reports whether this node is in such a cycle and must end it: the one with the lowest id does.
func (r *route) breaksCycle(waits []string) bool {
	waits = waits[:min(len(waits), maxWaits)]
	r.mu.Lock()
	defer r.mu.Unlock()
	i := slices.Index(waits, r.self)
	if i < 0 {
		r.waits = waits
		return false
	}
	r.waits = waits[:i+1]
	return min(r.at, slices.Min(r.waits)) >= r.self
}

// addTried records that the node id has redirected this one, and so does not have the blob.
func (r *route) addTried(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !slices.Contains(r.tried, id) {
		r.tried = append(r.tried, id)
	}
}

func (r *route) setParent(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.parent = id
}

func (r *route) isParent(id string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.parent == id
}

// addNeighbours keeps neighbours until there is a piece list. The first ones stay: in a tree, they come from the whole swarm.
func (r *route) addNeighbours(ids []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.neighbours) == 0 {
		r.neighbours = ids[:min(len(ids), maxNeighbours)]
	}
}

func (r *route) neighbourCount() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.neighbours)
}

// takeNeighbours returns the nodes that addNeighbours has kept, once.
func (r *route) takeNeighbours() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	ids := r.neighbours
	r.neighbours = nil
	return ids
}

// triedNodes returns the nodes that turned out to be without the blob.
func (r *route) triedNodes() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.tried)
}
