package swarm

import (
	"math/rand/v2"
	"slices"
)

const (
	// MaxChildren is the number of registrations that a node accepts before it delegates new nodes to its children.
	MaxChildren = 32
	// crossNeighbours is the number of neighbours from other branches of the tree that are offered to a delegated node.
	crossNeighbours = 24
	maxSample       = 1024
)

// A Tree holds one node's part of a swarm's registration tree (ADR 28), which is rooted at the swarm's source. Once a
// node has MaxChildren children, it delegates new nodes to them, so its number of streams does not grow with the swarm.
// The type parameter N identifies a node.
//
// The piece list, midstates and heartbeats travel down the tree. Pieces are not confined to the tree, because each new
// node also gets neighbours from other branches.
type Tree[N comparable] struct {
	rng      *rand.Rand
	children []N
	cursor   int          // index of the child last chosen for delegation
	sample   []sampled[N] // a uniform sample of the nodes passed to Admit
	seen     int
}

type sampled[N comparable] struct {
	node       N
	neighbours int // number of times the node was offered as a neighbour
}

// NewTree returns a Tree without children.
func NewTree[N comparable](rng *rand.Rand) *Tree[N] { return &Tree[N]{rng: rng} }

// Admit registers node n. If this node has fewer than MaxChildren children, n becomes a child. Otherwise n is
// delegated: Admit returns a usable child for n to register with, and some neighbours for n. If no child is usable, n
// becomes a child despite the limit.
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

// Remove removes child n. If n was admitted several times, each call removes one registration.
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
// neighbours, so that the earliest nodes do not collect most of the connections.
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
