package swarm_test

import (
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/transfer/swarm"
)

func register(change ...func(*swarm.RosterConfig)) *swarm.Roster {
	cfg := swarm.DefaultRoster(64)
	for _, c := range change {
		c(&cfg)
	}
	r := swarm.NewRoster(cfg, seeded(5))
	r.JoinOwner(0, nil)
	return r
}

func TestFewNodesAllKnowEachOther(t *testing.T) {
	r := register()
	for p := swarm.Peer(1); p < 8; p++ {
		got := slices.Clone(r.Join(p, true, nil, 24))
		slices.Sort(got)
		var want []swarm.Peer
		for q := range p {
			want = append(want, q)
		}
		if !slices.Equal(got, want) {
			t.Errorf("Join(%d) = %v; want all before it, %v", p, got, want)
		}
	}
}

func TestNeighboursAreManyEnoughAndOneCanReachAll(t *testing.T) {
	const hosts = 1000
	r := register()
	neighbours := map[swarm.Peer][]swarm.Peer{}
	add := func(p swarm.Peer, list []swarm.Peer) {
		for _, q := range list {
			if q == p || slices.Contains(neighbours[p], q) {
				t.Fatalf("node %d was given %d, itself or a neighbour that it has", p, q)
			}
			neighbours[p], neighbours[q] = append(neighbours[p], q), append(neighbours[q], p)
		}
	}
	for p := swarm.Peer(1); p < hosts; p++ {
		add(p, r.Join(p, true, nil, 24))
	}
	for p := swarm.Peer(1); p < hosts; p++ {
		if n := len(neighbours[p]); n < 24 {
			add(p, r.More(p, 24-n))
		}
	}
	seen, next := map[swarm.Peer]bool{0: true}, []swarm.Peer{0}
	steps := 0
	for ; len(next) > 0; steps++ {
		var further []swarm.Peer
		for _, p := range next {
			for _, q := range neighbours[p] {
				if !seen[q] {
					seen[q] = true
					further = append(further, q)
				}
			}
		}
		next = further
	}
	if len(seen) != hosts || steps > 6 {
		t.Errorf("%d of %d nodes reached in %d steps; want all within 6", len(seen), hosts, steps)
	}
	for p, l := range neighbours {
		if p != 0 && (len(l) < 24 || len(l) > 40) {
			t.Errorf("node %d has %d neighbours; want 24 to about 32", p, len(l))
		}
	}
}

// P11.
func TestScattersStayInTheOwnersZone(t *testing.T) {
	r := register()
	r.Join(1, false, nil, 8)
	r.Join(2, true, nil, 8)
	for p, want := range map[swarm.Peer]bool{0: false, 1: false, 2: true} {
		if got := r.Seeder().IsTarget(p); got != want {
			t.Errorf("IsTarget(%d) = %v; want %v", p, got, want)
		}
	}
}

// P1.
func TestASuccessorReadsOnlyWhatNoNodeHas(t *testing.T) {
	r := register()
	r.Join(1, true, bitmap(64, 0, 1, 2), 8)
	r.Join(2, true, bitmap(64, 2, 3), 8)
	r.Have(1, []uint32{10, 1 << 30})
	missing := r.Missing()
	for i, want := range map[int]bool{0: false, 2: false, 3: false, 10: false, 4: true, 63: true} {
		if got := missing.Has(i); got != want {
			t.Errorf("Missing has %d: %v; want %v", i, got, want)
		}
	}
	r.Leave(1)
	if m := r.Missing(); !m.Has(0) || m.Has(2) {
		t.Error("after node 1 left, 0 is missing and 2 is not")
	}
}

func TestPiecesOfALostNodeAreScatteredAgain(t *testing.T) {
	r := register()
	r.Join(1, true, nil, 8)
	s := r.Seeder()
	s.Add(0)
	for _, p := range s.Next(0, 8) {
		s.Acked(p.Peer, p.Piece, ms)
		r.Have(p.Peer, []uint32{uint32(p.Piece)})
		s.RecordPeerPieces([]uint32{uint32(p.Piece)}) // the node itself has said so
	}
	r.Join(2, true, nil, 8)
	r.Leave(1)
	if got := s.Next(2*ms, 8); len(got) != 1 || got[0] != (swarm.Scatter{Peer: 2, Piece: 0}) {
		t.Errorf("Next = %v; want piece 0 scattered to 2", got)
	}
}

func TestHoldersAreKnownAndGivenFirst(t *testing.T) {
	r := register()
	r.Join(1, true, piece.FullBitmap(64), 8)
	for p := swarm.Peer(2); p < 100; p++ {
		if got := r.Join(p, true, nil, 8); !slices.Contains(got, 1) {
			t.Fatalf("Join(%d) = %v; want the holder among them", p, got)
		}
	}
	if got := r.Holders(); !slices.Equal(got, []swarm.Peer{1}) {
		t.Errorf("Holders = %v; want [1]", got)
	}
	r.Leave(1)
	if got := r.Holders(); len(got) != 0 {
		t.Errorf("Holders after it left = %v", got)
	}
}

func TestConnectionsAreUsedAgain(t *testing.T) {
	run := func(connected func(a, b swarm.Peer) bool) int {
		r := register(func(c *swarm.RosterConfig) { c.Connected = connected })
		n := 0
		for p := swarm.Peer(1); p < 400; p++ {
			for _, q := range r.Join(p, true, nil, 12) {
				if p%4 == q%4 {
					n++
				}
			}
		}
		return n
	}
	with, without := run(func(a, b swarm.Peer) bool { return a%4 == b%4 }), run(nil)
	if float64(with) < 1.4*float64(without) {
		t.Errorf("%d neighbours over known connections, %d without preference; want clearly more", with, without)
	}
}

func TestTheRegisterStaysConsistent(t *testing.T) {
	for seed := range uint64(20) {
		rng := seeded(seed)
		r := register()
		in := map[swarm.Peer]bool{}
		for range 2000 {
			p := swarm.Peer(1 + rng.IntN(60))
			if _, ok := in[p]; ok && rng.IntN(2) == 0 {
				r.Leave(p)
				delete(in, p)
				continue
			}
			in[p] = true
			for _, q := range r.Join(p, rng.IntN(2) == 0, bitmap(64, rng.IntN(64)), rng.IntN(20)) {
				if _, ok := in[q]; !ok && q != 0 {
					t.Fatalf("seed %d: node %d was given %d, which is not there", seed, p, q)
				}
			}
		}
		if r.Len() != len(in)+1 {
			t.Fatalf("seed %d: Len = %d; want %d", seed, r.Len(), len(in)+1)
		}
	}
}

// P14.
func TestATreeOfTenThousandIsFlatAndNarrow(t *testing.T) {
	trees := map[int]*swarm.Tree[int]{0: swarm.NewTree[int](seeded(0))}
	deepest := 0
	for n := 1; n <= 10_000; n++ {
		trees[n] = swarm.NewTree[int](seeded(uint64(n)))
		for at, depth, delegated := 0, 1, true; delegated; depth++ {
			at, _, delegated = trees[at].Admit(n, func(child int) bool { return child != 1 })
			deepest = max(deepest, depth)
		}
	}
	if deepest != 3 {
		t.Errorf("the tree has %d levels; want 3", deepest)
	}
	for n, tree := range trees {
		if got := len(tree.Children()); got > swarm.MaxChildren {
			t.Errorf("node %d has %d children; want at most %d", n, got, swarm.MaxChildren)
		}
	}
	if got := trees[1].Children(); len(got) > 0 {
		t.Errorf("a node that is not usable has the children %v; want none", got)
	}
}
