package swarm_test

import (
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/transfer/swarm"
)

func newRoster(change ...func(*swarm.RosterConfig)) *swarm.Roster {
	cfg := swarm.DefaultRoster(64)
	for _, c := range change {
		c(&cfg)
	}
	r := swarm.NewRoster(cfg, seeded(5))
	r.JoinOwner(0, nil)
	return r
}

func TestRosterFullyConnectsSmallSwarm(t *testing.T) {
	r := newRoster()
	for p := swarm.Peer(1); p < 8; p++ {
		got := slices.Clone(r.Join(p, true, nil, 24))
		slices.Sort(got)

		var want []swarm.Peer
		for q := range p {
			want = append(want, q)
		}
		if !slices.Equal(got, want) {
			t.Errorf("Join(%d) = %v; want all earlier members %v", p, got, want)
		}
	}
}

// In a swarm of 1000 nodes, every node has a bounded number of neighbours and is only a few hops from the owner.
func TestRosterConnectsLargeSwarm(t *testing.T) {
	const hosts = 1000
	r := newRoster()
	neighbours := map[swarm.Peer][]swarm.Peer{}
	add := func(p swarm.Peer, list []swarm.Peer) {
		for _, q := range list {
			if q == p || slices.Contains(neighbours[p], q) {
				t.Fatalf("node %d was offered neighbour %d, which is itself or an existing neighbour", p, q)
			}
			neighbours[p] = append(neighbours[p], q)
			neighbours[q] = append(neighbours[q], p)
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

	seen := map[swarm.Peer]bool{0: true}
	next := []swarm.Peer{0}
	steps := 0
	for ; len(next) > 0; steps++ {
		var frontier []swarm.Peer
		for _, p := range next {
			for _, q := range neighbours[p] {
				if !seen[q] {
					seen[q] = true
					frontier = append(frontier, q)
				}
			}
		}
		next = frontier
	}
	if len(seen) != hosts || steps > 6 {
		t.Errorf("graph traversal reached %d of %d nodes in %d steps; want all within 6 steps", len(seen), hosts, steps)
	}

	for p, l := range neighbours {
		if p != 0 && (len(l) < 24 || len(l) > 40) {
			t.Errorf("node %d has %d neighbours; want 24 to 40", p, len(l))
		}
	}
}

// A node that joins becomes a Seeder target only if isTarget is set. Zone-aware scattering relies on this (P11).
func TestRosterJoinSetsSeederTargets(t *testing.T) {
	r := newRoster()
	r.Join(1, false, nil, 8)
	r.Join(2, true, nil, 8)

	for p, want := range map[swarm.Peer]bool{0: false, 1: false, 2: true} {
		if got := r.Seeder().IsTarget(p); got != want {
			t.Errorf("IsTarget(%d) = %v; want %v", p, got, want)
		}
	}
}

// Missing returns only the pieces that no member has. A new owner relies on this after a failover (P1).
func TestRosterReportsMissingPieces(t *testing.T) {
	r := newRoster()
	r.Join(1, true, bitmap(64, 0, 1, 2), 8)
	r.Join(2, true, bitmap(64, 2, 3), 8)
	r.Have(1, []uint32{10, 1 << 30})

	missing := r.Missing()
	for i, want := range map[int]bool{0: false, 2: false, 3: false, 10: false, 4: true, 63: true} {
		if got := missing.Has(i); got != want {
			t.Errorf("Missing().Has(%d) = %v; want %v", i, got, want)
		}
	}

	r.Leave(1)
	if m := r.Missing(); !m.Has(0) || m.Has(2) {
		t.Errorf("after Leave(1): piece 0 missing = %v, piece 2 missing = %v; want true, false", m.Has(0), m.Has(2))
	}
}

func TestRosterRequeuesPiecesLostWhenPeerLeaves(t *testing.T) {
	r := newRoster()
	r.Join(1, true, nil, 8)
	s := r.Seeder()
	s.Add(0)
	for _, p := range s.Next(0, 8) {
		s.Acked(p.Peer, p.Piece, ms)
		r.Have(p.Peer, []uint32{uint32(p.Piece)})
		s.RecordPeerPieces([]uint32{uint32(p.Piece)}) // the recipient announces the piece
	}

	r.Join(2, true, nil, 8)
	if got := s.Next(ms, 8); len(got) != 0 {
		t.Fatalf("scheduled transfers while peer 1 still has the piece = %v; want none", got)
	}

	r.Leave(1)
	if got := s.Next(2*ms, 8); len(got) != 1 || got[0] != (swarm.Scatter{Peer: 2, Piece: 0}) {
		t.Errorf("scheduled transfers after peer 1 left = %v; want piece 0 sent to peer 2", got)
	}
}

// The roster tracks the nodes that hold the complete blob and offers them as neighbours to every new member.
func TestRosterOffersPeersWithWholeBlobToNewMembers(t *testing.T) {
	r := newRoster()
	r.Join(1, true, piece.FullBitmap(64), 8)
	for p := swarm.Peer(2); p < 100; p++ {
		if got := r.Join(p, true, nil, 8); !slices.Contains(got, 1) {
			t.Fatalf("Join(%d) = %v; want it to include peer 1, which has the complete blob", p, got)
		}
	}

	if got := r.Holders(); !slices.Equal(got, []swarm.Peer{1}) {
		t.Errorf("Holders() = %v; want [1]", got)
	}

	r.Leave(1)
	if got := r.Holders(); len(got) != 0 {
		t.Errorf("Holders() after Leave(1) = %v; want none", got)
	}
}

func TestRosterPrefersExistingConnections(t *testing.T) {
	run := func(connected func(a, b swarm.Peer) bool) int {
		r := newRoster(func(c *swarm.RosterConfig) { c.Connected = connected })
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

	with := run(func(a, b swarm.Peer) bool { return a%4 == b%4 })
	without := run(nil)
	if float64(with) < 1.4*float64(without) {
		t.Errorf("roster reused %d connections when told about them and %d otherwise; want at least 1.4 times as many",
			with, without)
	}
}

func TestRosterTracksMembersAcrossRandomJoinsAndLeaves(t *testing.T) {
	for seed := range uint64(20) {
		rng := seeded(seed)
		r := newRoster()
		joined := map[swarm.Peer]bool{}
		for range 2000 {
			p := swarm.Peer(1 + rng.IntN(60))
			if _, ok := joined[p]; ok && rng.IntN(2) == 0 {
				r.Leave(p)
				delete(joined, p)
				continue
			}
			joined[p] = true
			for _, q := range r.Join(p, rng.IntN(2) == 0, bitmap(64, rng.IntN(64)), rng.IntN(20)) {
				if _, ok := joined[q]; !ok && q != 0 {
					t.Fatalf("seed %d: Join(%d) returned peer %d, which is not a member", seed, p, q)
				}
			}
		}

		if r.Len() != len(joined)+1 {
			t.Fatalf("seed %d: Len() = %d; want %d", seed, r.Len(), len(joined)+1)
		}
	}
}

// A tree of 10,000 nodes is only three levels deep, and no node has more than MaxChildren children (P14).
func TestTreeLimitsDepthAndFanOut(t *testing.T) {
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
		t.Errorf("tree depth = %d; want 3", deepest)
	}
	for n, tree := range trees {
		if got := len(tree.Children()); got > swarm.MaxChildren {
			t.Errorf("node %d has %d children; want at most %d", n, got, swarm.MaxChildren)
		}
	}
	if got := trees[1].Children(); len(got) > 0 {
		t.Errorf("Children() of an unusable node = %v; want none", got)
	}
}
