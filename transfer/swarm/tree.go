package swarm

import (
	"math/rand/v2"
	"slices"
)

const (
	// MaxChildren is how many nodes may be registered with one node.
	MaxChildren = 32
	// crossNeighbours is the number of neighbours from other branches offered with a delegation. A node that is
	// delegated several times keeps only the neighbours offered by the root.
	crossNeighbours = 24
	// maxSample limits the sample from which cross-branch neighbours are drawn.
	maxSample = 1024
)

// A Tree is one node's part of the registration tree (ADR 28), which is rooted at the swarm's source. A node with
// MaxChildren children delegates new nodes to them, so its stream count does not grow with the swarm.
//
// The piece list, midstates and heartbeats travel down the tree. Pieces do not: a newcomer also gets neighbours from
// other branches. N identifies a node.
type Tree[N comparable] struct {
	rng      *rand.Rand
	children []N
	cursor   int          // index of the child that gets the next newcomer
	sample   []sampled[N] // a uniform sample of the nodes passed to Admit
	seen     int
}

type sampled[N comparable] struct {
	node       N
	neighbours int // how many neighbours this Tree has given it
}

// NewTree returns a Tree without children.
func NewTree[N comparable](rng *rand.Rand) *Tree[N] { return &Tree[N]{rng: rng} }

// Admit handles the registration of node n. If there is room, n becomes a child of this node, and delegated is false.
// With MaxChildren children, Admit delegates n instead: it returns the next usable child as the parent that n must
// register with, and some neighbours for n. If no child is usable, n becomes a child despite the limit.
func (t *Tree[N]) Admit(n N, usable func(child N) bool) (parent N, neighbours []N, delegated bool) {
	defer t.addSample(n)
	if len(t.children) >= MaxChildren && !slices.Contains(t.children, n) {
		for range t.children {
			t.cursor = (t.cursor + 1) % len(t.children)
			if child := t.children[t.cursor]; usable(child) {
				return child, t.draw(), true
			}
		}
	}
	t.children = append(t.children, n)
	return parent, nil, false
}

// Remove reverses one Admit call that added n as a child.
func (t *Tree[N]) Remove(n N) {
	if i := slices.Index(t.children, n); i >= 0 {
		t.children = slices.Delete(t.children, i, i+1)
	}
}

// Children returns the children. The slice is valid until the next call.
func (t *Tree[N]) Children() []N { return t.children }

// addSample adds n to the sample, by reservoir sampling (Vitter 1985).
func (t *Tree[N]) addSample(n N) {
	t.seen++
	if len(t.sample) < maxSample {
		t.sample = append(t.sample, sampled[N]{node: n})
	} else if i := t.rng.IntN(t.seen); i < maxSample {
		t.sample[i] = sampled[N]{node: n}
	}
}

// draw returns crossNeighbours random nodes from the sample, possibly with duplicates. It prefers nodes with few
// neighbours. Otherwise early nodes would collect most of the connections, and later nodes would receive fewer pieces.
func (t *Tree[N]) draw() []N {
	nodes := make([]N, crossNeighbours)
	for i := range nodes {
		best := &t.sample[t.rng.IntN(len(t.sample))]
		for range 2 {
			if other := &t.sample[t.rng.IntN(len(t.sample))]; other.neighbours < best.neighbours {
				best = other
			}
		}
		best.neighbours++
		nodes[i] = best.node
	}
	return nodes
}
