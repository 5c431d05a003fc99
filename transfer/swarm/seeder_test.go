package swarm_test

import (
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/transfer/swarm"
)

func newSeeder(pieces int, targets ...swarm.Peer) *swarm.Seeder {
	s := swarm.NewSeeder(swarm.DefaultSeeder(pieces), seeded(2))
	for _, p := range targets {
		s.AddTarget(p, nil)
	}
	return s
}

func TestSeederSendsEachPieceOnce(t *testing.T) {
	for _, hosts := range []int{1, 2, 3, 7, 100} {
		s := newSeeder(200)
		for p := range hosts {
			s.AddTarget(swarm.Peer(p), nil)
		}

		sent := map[int]int{}
		rng := seeded(uint64(hosts))
		var pending []swarm.Scatter
		for now := time.Duration(0); !s.Done(); now += ms {
			if i := int(now / ms); i < 200 {
				s.Add(i) // pieces arrive from the upstream one at a time
			}
			for _, p := range s.Next(now, 8) {
				sent[p.Piece]++
				pending = append(pending, p)
				if sent[p.Piece] > 1 {
					t.Fatalf("with %d hosts, piece %d was sent twice; want once", hosts, p.Piece)
				}
			}

			for len(pending) > 0 && rng.IntN(3) > 0 {
				k := rng.IntN(len(pending))
				s.Acked(pending[k].Peer, pending[k].Piece, now)
				pending = slices.Delete(pending, k, k+1)
			}
			if now > time.Minute {
				t.Fatalf("with %d hosts, seeding is still incomplete after one minute; want it complete", hosts)
			}
		}

		if len(sent) != 200 {
			t.Errorf("with %d hosts, the seeder sent %d pieces; want 200", hosts, len(sent))
		}
	}
}

func TestSeederDistributesPiecesEvenly(t *testing.T) {
	s := newSeeder(64, 1, 2, 3, 4)
	got := map[swarm.Peer]int{}
	for i := range 64 {
		s.Add(i)
		for _, p := range s.Next(time.Duration(i)*ms, 8) {
			got[p.Peer]++
			s.Acked(p.Peer, p.Piece, time.Duration(i)*ms)
		}
	}

	for p := swarm.Peer(1); p <= 4; p++ {
		if got[p] != 16 {
			t.Errorf("pieces sent per peer = %v; want 16 each", got)
		}
	}
}

func TestSeederLimitsUnackedPiecesPerPeer(t *testing.T) {
	s := newSeeder(100, 1, 2)
	for i := range 100 {
		s.Add(i)
	}

	count := map[swarm.Peer]int{}
	for range 50 {
		for _, p := range s.Next(0, 8) {
			count[p.Peer]++
			if p.Peer == 2 {
				s.Acked(2, p.Piece, 0)
			}
		}
	}

	if count[1] != 4 {
		t.Errorf("sent %d pieces to the unresponsive peer; want 4", count[1])
	}
}

// A peer that rejects a piece is left alone until the pause expires or it acknowledges another piece.
func TestSeederPausesAfterRejectionUntilAck(t *testing.T) {
	s := newSeeder(3, 1)
	for i := range 3 {
		s.Add(i)
	}
	s.Next(0, 2)

	s.Rejected(1, 1, false, 0)
	if got := s.Next(time.Millisecond, 2); len(got) != 0 {
		t.Errorf("Next() = %v after a rejection; want no pieces", got)
	}

	s.Acked(1, 0, time.Millisecond)
	want := []swarm.Scatter{{Peer: 1, Piece: 1}, {Peer: 1, Piece: 2}}
	if got := s.Next(time.Millisecond, 2); !slices.Equal(got, want) {
		t.Errorf("Next() = %v after an acknowledgement; want %v", got, want)
	}
}

func TestSeederResendsPiecesOfRemovedPeer(t *testing.T) {
	s := newSeeder(3, 1)
	for i := range 3 {
		s.Add(i)
	}

	sent := slices.Clone(s.Next(0, 8))
	if len(sent) != 3 {
		t.Fatalf("Next() = %v; want 3 transfers", sent)
	}
	for _, p := range sent {
		if p.Piece != 2 {
			s.Acked(1, p.Piece, ms)
		}
	}

	s.RecordPeerPieces([]uint32{0}) // another node also has piece 0
	s.RemoveTarget(1)
	s.AddTarget(2, nil)

	var resent []int
	for _, p := range s.Next(2*ms, 8) {
		resent = append(resent, p.Piece)
	}
	slices.Sort(resent)
	if want := []int{1, 2}; !slices.Equal(resent, want) {
		t.Errorf("resent pieces = %v; want %v", resent, want)
	}
}

func TestSeederResendsStalledPieceToOtherPeer(t *testing.T) {
	s := newSeeder(1, 1, 2)
	s.Add(0)
	first := s.Next(0, 8)[0]

	at, ok := s.NextWake(0)
	if !ok {
		t.Fatal("NextWake() returned false; want a wakeup at the stall timeout")
	}

	next := s.Next(at, 8)
	if len(next) != 1 || next[0].Peer == first.Peer {
		t.Errorf("Next() = %v after transfer %v stalled; want one transfer to the other peer", next, first)
	}
	if got := s.Overdue(); len(got) != 1 || got[0] != first {
		t.Errorf("timed-out transfers = %v; want only %v", got, first)
	}
}

func TestSeederSetSlackExtendsTransferTimeout(t *testing.T) {
	s := newSeeder(1, 1, 2)
	s.Add(0)
	s.Next(0, 8)
	deadline, _ := s.NextWake(0)

	s.SetSlack(time.Second)
	if at, _ := s.NextWake(0); at != deadline+time.Second {
		t.Errorf("NextWake() = %v; want %v", at, deadline+time.Second)
	}
	if got := s.Next(deadline, 8); len(got) != 0 {
		t.Errorf("Next() before the extended timeout = %v; want no transfers", got)
	}
}

// Transfers do not time out while every peer is receiving a piece. The sender's own link may be the bottleneck, in
// which case restarting the transfers would prevent them from ever completing.
func TestSeederDoesNotTimeOutWhileAllPeersAreReceiving(t *testing.T) {
	s := newSeeder(2, 1, 2)
	s.Add(0)
	s.Add(1)
	if got := s.Next(0, 8); len(got) != 2 {
		t.Fatalf("Next() = %v; want 2 transfers", got)
	}

	at, _ := s.NextWake(0)
	if next, overdue := s.Next(at, 8), s.Overdue(); len(next) > 0 || len(overdue) > 0 {
		t.Errorf("with both transfers stalled: Next() = %v, Overdue() = %v; want both empty", next, overdue)
	}
}

// While unsent pieces remain, the Seeder serves a piece a second time only if the requester has no other source.
func TestSeederPrefersRequestsForUnsentPieces(t *testing.T) {
	s := newSeeder(3, 1, 2)
	for i := range 3 {
		s.Add(i)
	}
	s.Next(0, 1)

	if s.Admit(2, 0, false) {
		t.Error("Admit() = true for a piece that was already sent; want false while unsent pieces remain")
	}
	if !s.Admit(2, 0, true) {
		t.Error("Admit() = false for a requester with no other source; want true")
	}
	if !s.Admit(2, 2, false) {
		t.Error("Admit() = false for an unsent piece; want true")
	}

	if got := s.Next(0, 8); len(got) != 1 || got[0].Piece != 1 {
		t.Errorf("Next() = %v; want only piece 1 because piece 2 was sent on request", got)
	}
}

func TestSeederSkipsPiecesHeldByPeers(t *testing.T) {
	s := newSeeder(4)
	s.AddTarget(1, bitmap(4, 0, 1))
	s.RecordPeerBitmap(bitmap(4, 2))
	for i := range 4 {
		s.Add(i)
	}

	if got := s.Next(0, 8); len(got) != 1 || got[0].Piece != 3 {
		t.Errorf("Next() = %v; want only piece 3", got)
	}

	s.RecordPeerBitmap(piece.FullBitmap(4))
	s.Acked(1, 3, 0)
	if !s.Done() {
		t.Error("Done() = false after all pieces were distributed; want true")
	}
}
