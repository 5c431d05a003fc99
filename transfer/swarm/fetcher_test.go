package swarm_test

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/transfer/swarm"
)

const ms = time.Millisecond

func seeded(seed uint64) *rand.Rand { return rand.New(rand.NewPCG(seed, 1)) }

func newFetcher(pieces int, change ...func(*swarm.Config)) *swarm.Fetcher {
	cfg := swarm.Default(pieces)
	for _, c := range change {
		c(&cfg)
	}
	f := swarm.NewFetcher(cfg, nil, seeded(1))
	f.SetKnown(pieces)
	return f
}

func bitmap(n int, pieces ...int) *piece.Bitmap {
	b := piece.NewBitmap(n)
	for _, i := range pieces {
		b.Set(i)
	}
	return b
}

func pieces(requests []swarm.Request) []int {
	var list []int
	for _, r := range requests {
		list = append(list, r.Piece)
	}
	slices.Sort(list)
	return list
}

// warmUp delivers n pieces with the given latency, so that the Fetcher can estimate the typical transfer time. It
// returns the time after the last delivery.
func warmUp(f *swarm.Fetcher, now, latency time.Duration, n int) time.Duration {
	for range n {
		for _, r := range slices.Clone(f.Next(now, 1)) {
			now += latency
			f.Received(r.Peer, r.Piece, now)
		}
	}
	return now
}

func TestFetcherRequestsOnlyVerifiablePieces(t *testing.T) {
	f := swarm.NewFetcher(swarm.Default(10), nil, seeded(1))
	f.AddPeer(1, swarm.PeerInfo{}, piece.FullBitmap(10))
	if got := f.Next(0, 10); len(got) != 0 {
		t.Fatalf("Next() with no known checksums = %v; want no requests", got)
	}

	f.SetKnown(3)
	if got, want := pieces(f.Next(0, 10)), []int{0, 1, 2}; !slices.Equal(got, want) {
		t.Errorf("Next() after SetKnown(3) requested pieces %v; want %v", got, want)
	}
}

// The Fetcher treats a stalled peer's pieces as unavailable until that peer delivers a piece.
func TestFetcherClearsStallWhenPeerDeliversPiece(t *testing.T) {
	f := newFetcher(3)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(3, 0, 1))
	requested := f.Next(0, 1)[0].Piece

	f.MarkStalled()
	f.AddPeer(2, swarm.PeerInfo{}, bitmap(3, 2))
	if f.Held(0) || f.Held(1) || !f.Held(2) {
		t.Errorf("stalled peer's pieces available = %v, %v, new peer's piece available = %v; want false, false, true",
			f.Held(0), f.Held(1), f.Held(2))
	}
	if got := f.Cancels(); len(got) != 0 {
		t.Errorf("cancelled requests after the peer stalled = %v; want none", got)
	}

	f.Received(1, requested, ms)
	if !f.Held(1 - requested) {
		t.Error("stalled peer's second piece is unavailable after it delivered the first; want it available")
	}
}

func TestNeighbourCountGrowsWithPieceCount(t *testing.T) {
	for count, want := range map[int]int{1: 3, 16: 8, 10_000: 24} {
		if got := swarm.NeighboursFor(count); got != want {
			t.Errorf("NeighboursFor(%d) = %d; want %d", count, got, want)
		}
	}
}

func TestFetcherRequestsRarestPieceFirst(t *testing.T) {
	f := newFetcher(4)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(4, 0, 1, 2, 3))
	f.AddPeer(2, swarm.PeerInfo{}, bitmap(4, 0, 1, 3))
	f.AddPeer(3, swarm.PeerInfo{}, bitmap(4, 0, 1))

	if got, want := f.Next(0, 1), (swarm.Request{Peer: 1, Piece: 2}); len(got) != 1 || got[0] != want {
		t.Errorf("Next() = %v; want only %v (the rarest piece)", got, want)
	}
}

// Pieces that a client is waiting for are requested first, but only two at a time. The remaining requests are for the
// rarest pieces.
func TestFetcherPrioritizesPiecesThatClientAwaits(t *testing.T) {
	f := newFetcher(64)
	f.AddPeer(1, swarm.PeerInfo{}, piece.FullBitmap(64))
	f.AddPeer(2, swarm.PeerInfo{}, piece.FullBitmap(64))
	f.AddPeer(3, swarm.PeerInfo{}, bitmap(64, 5, 6, 7, 8))
	f.SetWanted(5, 9)

	got := f.Next(0, 4)
	if len(got) != 4 || got[0].Piece != 5 || got[1].Piece != 6 {
		t.Fatalf("Next() = %v; want 4 requests, starting with pieces 5 and 6", got)
	}
	for _, r := range got[2:] {
		if r.Piece >= 5 && r.Piece < 9 {
			t.Errorf("Next() also requested priority piece %d; want at most 2 priority pieces", r.Piece)
		}
	}
}

func TestFetcherPrefersIdlePeerInSameZone(t *testing.T) {
	f := newFetcher(1)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(1, 0))
	f.AddPeer(2, swarm.PeerInfo{OtherZone: true}, bitmap(1, 0))
	f.AddPeer(3, swarm.PeerInfo{}, bitmap(1, 0))
	f.SetLoad(1, 5)

	if got := f.Next(0, 1); len(got) != 1 || got[0].Peer != 3 {
		t.Errorf("Next() = %v; want one request to peer 3", got)
	}
}

func TestFetcherBacksOffFromBusyPeer(t *testing.T) {
	f := newFetcher(1)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(1, 0))

	f.Next(0, 1)
	f.Busy(1, 0, ms, 10*ms)
	if got := f.Next(10*ms, 1); len(got) != 0 {
		t.Errorf("Next() 1ms before the backoff expires = %v; want no requests", got)
	}
	if at, ok := f.NextWake(10 * ms); !ok || at != 11*ms {
		t.Errorf("NextWake() = %v, %v; want 11ms, true", at, ok)
	}

	if got := f.Next(11*ms, 1); len(got) != 1 {
		t.Errorf("Next() after the backoff expired = %v; want one request", got)
	}
}

func TestFetcherClearsBackoffOnReceivedPiece(t *testing.T) {
	f := newFetcher(2)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(2, 0, 1))
	f.Next(0, 2)

	f.Busy(1, 1, ms, time.Second)
	if got := f.Next(ms, 2); len(got) != 0 {
		t.Fatalf("Next() during the backoff = %v; want no requests", got)
	}

	f.Received(1, 0, 43*ms)
	if got := f.Next(43*ms, 2); len(got) != 1 {
		t.Errorf("Next() = %v; want one retry of the rejected request", got)
	}
}

// An overdue piece is also requested from a second peer. When one peer delivers it, the other request is cancelled.
func TestFetcherHedgesOverdueRequest(t *testing.T) {
	f := swarm.NewFetcher(swarm.Default(20), nil, seeded(1))
	f.AddPeer(1, swarm.PeerInfo{}, piece.FullBitmap(20))
	f.AddPeer(2, swarm.PeerInfo{}, piece.FullBitmap(20))
	f.SetKnown(12)
	now := warmUp(f, 0, 10*ms, 12)

	f.SetKnown(13)
	first := f.Next(now, 8)
	if len(first) != 1 {
		t.Fatalf("Next() = %v; want one request", first)
	}
	orig := first[0]

	if got := f.Next(now+15*ms, 8); len(got) != 0 {
		t.Fatalf("Next() after 1.5 times the typical latency = %v; want no requests", got)
	}

	f.Haves(now + 15*ms)
	at, ok := f.NextWake(now + 15*ms)
	if !ok || at < now+20*ms || at > now+60*ms {
		t.Fatalf("next wakeup is scheduled at %v; want 20ms to 60ms after the request at %v", at, now)
	}

	second := f.Next(at, 8)
	if len(second) != 1 || !second[0].Duplicate || second[0].Piece != orig.Piece || second[0].Peer == orig.Peer {
		t.Fatalf("Next() = %v; want a duplicate request to the other peer for overdue piece %d", second, orig.Piece)
	}

	dup := second[0]
	if !f.Received(dup.Peer, dup.Piece, at+5*ms) {
		t.Error("Received() = false for a new piece; want true")
	}
	if got := f.Cancels(); len(got) != 1 || got[0].Peer != orig.Peer || got[0].Piece != orig.Piece {
		t.Errorf("cancelled requests = %v; want only the original request %v", got, orig)
	}

	if f.Received(orig.Peer, orig.Piece, at+6*ms) {
		t.Error("Received() = true for a duplicate piece; want false")
	}
}

// When a request stops making progress, the Fetcher sends it to a second peer without cancelling the original.
func TestFetcherHedgesStalledRequest(t *testing.T) {
	f := newFetcher(1)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(1, 0))
	f.Next(0, 1)
	f.AddPeer(2, swarm.PeerInfo{}, bitmap(1, 0))

	f.Progress(1, 0, time.Minute)
	if got := f.Next(time.Minute+ms, 1); len(got) != 0 {
		t.Fatalf("Next() while the transfer is making progress = %v; want no requests", got)
	}

	if got := f.Next(time.Hour, 1); len(got) != 1 || got[0].Peer != 2 {
		t.Fatalf("Next() after the transfer stalled = %v; want one request to peer 2", got)
	}
	if got := f.Cancels(); len(got) != 0 {
		t.Errorf("cancelled requests = %v; want none, so that the stalled request can still complete", got)
	}
}

func TestFetcherSetSlackExtendsRequestTimeout(t *testing.T) {
	const slack = 10 * time.Second
	f := newFetcher(1)
	f.SetSlack(slack)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(1, 0))
	f.Next(0, 1)
	f.AddPeer(2, swarm.PeerInfo{}, bitmap(1, 0))

	if got := f.Next(slack, 1); len(got) != 0 || f.Starving(slack) {
		t.Errorf("before the timeout: Next() = %v, Starving() = %v; want no requests, false", got, f.Starving(slack))
	}

	late := slack + swarm.Default(1).StallAfter
	if got := f.Next(late, 1); len(got) != 1 || !f.Starving(late) {
		t.Errorf("after the timeout: Next() = %v, Starving() = %v; want one request, true", got, f.Starving(late))
	}
}

// A peer that sends a corrupt piece receives no further requests and cannot be added again (P2).
func TestFetcherBlocksPeerAfterCorruptPiece(t *testing.T) {
	f := newFetcher(8)
	f.AddPeer(1, swarm.PeerInfo{}, piece.FullBitmap(8))
	r := f.Next(0, 1)[0]

	f.Failed(1, r.Piece, swarm.Mismatch, ms)
	if f.AddPeer(1, swarm.PeerInfo{}, piece.FullBitmap(8)) || !f.Blocked(1) || f.HasPeer(1) {
		t.Error("peer is still accepted after sending a corrupt piece; want it removed and blocked")
	}
	if got := f.Next(time.Hour, 8); len(got) != 0 {
		t.Errorf("Next() = %v; want no requests because the only peer is blocked", got)
	}
}

func TestFetcherDoesNotRequestPieceAlreadyInTransit(t *testing.T) {
	f := newFetcher(2)
	f.AddPeer(1, swarm.PeerInfo{}, piece.FullBitmap(2))
	if !f.Expect(0, 0) || f.Expect(0, 0) {
		t.Fatal("calling Expect() twice for the same piece did not return true and then false")
	}

	if got, want := pieces(f.Next(0, 8)), []int{1}; !slices.Equal(got, want) {
		t.Errorf("Next() requested pieces %v; want %v", got, want)
	}
	if got := f.Outstanding(); got != 2 {
		t.Errorf("outstanding pieces = %d; want 2 (one requested and one arriving without a request)", got)
	}

	f.Unexpect(0)
	if got, want := pieces(f.Next(0, 8)), []int{0}; !slices.Equal(got, want) {
		t.Errorf("Next() after Unexpect(0) requested pieces %v; want %v", got, want)
	}
}

func TestFetcherUsesSeederAsLastResort(t *testing.T) {
	f := newFetcher(1)
	f.AddPeer(1, swarm.PeerInfo{Seeding: true}, bitmap(1, 0))
	if got := f.Next(0, 1); len(got) != 0 {
		t.Fatalf("Next() before SeederDelay elapsed = %v; want no requests", got)
	}

	at, ok := f.NextWake(0)
	if !ok {
		t.Fatal("NextWake() returned false; want a wakeup after SeederDelay")
	}
	got := f.Next(at, 1)
	if len(got) != 1 || !got[0].LastResort || !got[0].Urgent() {
		t.Errorf("Next(%v) = %v; want one urgent request with LastResort set", at, got)
	}
}

// If a client is waiting for a piece that only a seeding peer has, the Fetcher requests it after SeederDelay.
func TestFetcherRequestsUrgentPieceFromSeederAfterDelay(t *testing.T) {
	f := newFetcher(64)
	f.AddPeer(1, swarm.PeerInfo{Seeding: true}, piece.FullBitmap(64))
	f.AddPeer(2, swarm.PeerInfo{}, bitmap(64, 1, 2, 3))
	f.SetWanted(50, 54)

	initial := f.Next(0, 2)
	if len(initial) == 0 {
		t.Fatal("Next(0) returned no requests; want at least one")
	}
	for _, r := range initial {
		if r.Peer != 2 {
			t.Fatalf("Next(0) returned request %v; want only requests to non-seeding peer 2", r)
		}
	}

	at, ok := f.NextWake(0)
	seederDelay := swarm.Default(64).SeederDelay
	if !ok || at > seederDelay {
		t.Fatalf("NextWake() = %v; want at most SeederDelay (%v)", at, seederDelay)
	}

	found := false
	for _, r := range f.Next(seederDelay, 8) {
		found = found || r == swarm.Request{Peer: 1, Piece: 50, LastResort: true}
	}
	if !found {
		t.Error("Next() after SeederDelay did not request piece 50 from the seeding peer")
	}
}

// Each stored piece is announced once, and only to the peers that lack it.
func TestFetcherAnnouncesEachPieceOnce(t *testing.T) {
	f := newFetcher(8)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(8, 0, 1))
	for p := swarm.Peer(2); p < 6; p++ {
		f.AddPeer(p, swarm.PeerInfo{}, bitmap(8, 1, 2))
	}

	f.Stored(1, 0)
	if got := f.Haves(0); len(got) != 0 {
		t.Errorf("piece announcements = %v; want none because every peer already has the piece", got)
	}

	f.Stored(2, ms)
	if got := f.TakeHaves(1); !slices.Equal(got, []uint32{2}) {
		t.Errorf("pieces to announce to peer 1 = %v; want [2] because the peer already has piece 1", got)
	}
	if got := f.Haves(5 * ms); len(got) != 0 {
		t.Errorf("piece announcements = %v; want none because all new pieces were already announced", got)
	}

	f.Stored(0, 6*ms)
	got := f.Haves(6 * ms)
	if len(got) != 4 {
		t.Fatalf("announcements after storing a rare piece = %v; want one for each of the 4 peers that lack it", got)
	}
	for _, b := range got {
		if b.Peer == 1 || !slices.Equal(b.Pieces, []uint32{0}) {
			t.Errorf("announcement = %v; want piece 0 announced to a peer other than peer 1", b)
		}
	}

	if again := f.Haves(time.Second); len(again) != 0 {
		t.Errorf("piece announcements on the second call = %v; want none", again)
	}
}

func TestFetcherRateLimitsRequestsForMorePeers(t *testing.T) {
	f := newFetcher(8)
	f.AddPeer(1, swarm.PeerInfo{}, nil)

	calls := 0
	for now := ms; now < 10*time.Second; now += ms {
		if f.NeedsPeers(now) {
			calls++
		}
	}
	if calls < 3 || calls > 10 {
		t.Errorf("NeedsPeers() returned true %d times in 10s; want 3 to 10", calls)
	}
}

func TestFetcherIsDeterministic(t *testing.T) {
	run := func() []swarm.Request {
		f := swarm.NewFetcher(swarm.Default(256), nil, seeded(7))
		f.SetKnown(256)
		for p := range swarm.Peer(20) {
			f.AddPeer(p, swarm.PeerInfo{}, piece.FullBitmap(256))
		}

		var all []swarm.Request
		for now := time.Duration(0); !f.Complete(); now += ms {
			for _, r := range slices.Clone(f.Next(now, 3)) {
				all = append(all, r)
				f.Received(r.Peer, r.Piece, now)
			}
		}
		return all
	}

	if a, b := run(), run(); !slices.Equal(a, b) {
		t.Error("two runs with the same seed produced different requests")
	}
}

// A piece requested from a degraded peer is requested again as soon as a healthy peer announces it.
func TestFetcherHedgesRequestToDegradedPeer(t *testing.T) {
	const count = 40
	const slow, alsoSlow, healthy = 1, 2, 3
	f := newFetcher(count)
	f.AddPeer(slow, swarm.PeerInfo{}, piece.FullBitmap(count))
	pending := pieces(f.Next(0, 2))
	f.AddPeer(alsoSlow, swarm.PeerInfo{}, bitmap(count, pending...))
	f.AddPeer(healthy, swarm.PeerInfo{}, nil)

	f.SetDegraded(slow, true)
	f.SetDegraded(alsoSlow, true)
	if got := f.Next(ms, 1); len(got) != 1 || got[0].Duplicate || len(f.Cancels()) != 0 {
		t.Fatalf("Next() with only degraded sources = %v; want one request for a new piece and no cancellations", got)
	}

	f.Have(healthy, []uint32{uint32(pending[0])})
	want := []swarm.Request{{Peer: healthy, Piece: pending[0], Duplicate: true}}
	if got := f.Next(2*ms, 1); !slices.Equal(got, want) {
		t.Errorf("Next() after a healthy peer announced the piece = %v; want %v", got, want)
	}
}

// A request moves to another peer only if that peer is known to be several times as fast, and has nothing else to send.
func TestFetcherHedgesOutpacedRequest(t *testing.T) {
	const count, slow, fast = 4, 1, 2
	for _, c := range []struct {
		name     string
		timed    int      // the piece that the fast peer delivers in 10 ms
		received float64  // the share of its piece that the slow peer sends in that time
		offered  []uint32 // the pieces that the fast peer then announces
		want     bool
	}{
		{"much slower", 1, 0.05, []uint32{0}, true},
		{"slightly slower", 1, 0.3, []uint32{0}, false},
		{"only last piece timed", count - 1, 0.05, []uint32{0}, false}, // it may be tiny
		{"other pieces remain", 1, 0.05, []uint32{0, 2}, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newFetcher(count)
			f.AddPeer(slow, swarm.PeerInfo{}, bitmap(count, 0))
			f.AddPeer(fast, swarm.PeerInfo{}, bitmap(count, c.timed))
			f.Next(0, 2)
			f.Received(fast, c.timed, 10*ms)
			f.Have(fast, c.offered)

			f.SetReceived(slow, 0, c.received, 10*ms)
			got := f.Next(10*ms, 1)
			if slices.Equal(got, []swarm.Request{{Peer: fast, Piece: 0, Duplicate: true}}) != c.want {
				t.Errorf("Next() = %v; want a duplicate request to the fast peer: %t", got, c.want)
			}
		})
	}
}

// A duplicate request that is cancelled shortly after it was sent reveals nothing about its peer's speed.
func TestFetcherIgnoresTimeOfCancelledHedge(t *testing.T) {
	const count, original, hedged = 8, 1, 2
	f := newFetcher(count)
	f.AddPeer(original, swarm.PeerInfo{}, bitmap(count, 0))
	f.Next(0, 1)
	f.AddPeer(hedged, swarm.PeerInfo{}, bitmap(count, 0))
	if got := f.Next(600*ms, 1); len(got) != 1 || !got[0].Duplicate {
		t.Fatalf("Next() after a stall = %v; want a duplicate request", got)
	}
	f.Received(original, 0, 601*ms)

	f.Have(original, []uint32{1})
	f.Next(601*ms, 1)
	f.Have(hedged, []uint32{1})
	f.SetReceived(original, 1, 0.5, 611*ms)

	if got := f.Next(611*ms, 1); len(got) > 0 {
		t.Errorf("Next() = %v; want no request to a peer that has delivered nothing", got)
	}
}

func TestFetcherKeepsRequestSlotsForHealthyPeers(t *testing.T) {
	const count = 40
	const slow, healthy = 1, 2
	f := newFetcher(count)
	f.AddPeer(slow, swarm.PeerInfo{}, piece.FullBitmap(count))
	f.AddPeer(healthy, swarm.PeerInfo{}, piece.FullBitmap(count))
	f.SetDegraded(slow, true)

	f.Busy(healthy, 0, 0, 10*ms)
	requests := 0
	for now := time.Duration(0); now < 10*ms; now += ms {
		for _, r := range f.Next(now, count) {
			if r.Peer == slow {
				requests++
			}
		}
	}
	if requests == 0 {
		t.Error("degraded peer received no requests while the healthy peer was busy; want at least one")
	}

	if got := f.Next(10*ms, 1); len(got) != 1 || got[0].Peer != healthy {
		t.Errorf("Next() = %v; want one request to the healthy peer after its backoff expired", got)
	}
}
