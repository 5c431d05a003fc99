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

func fetcher(pieces int, change ...func(*swarm.Config)) *swarm.Fetcher {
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

// learn makes some pieces arrive, so that the Fetcher knows the usual time.
func learn(f *swarm.Fetcher, now, took time.Duration, n int) time.Duration {
	for range n {
		for _, r := range slices.Clone(f.Next(now, 1)) {
			now += took
			f.Received(r.Peer, r.Piece, now)
		}
	}
	return now
}

func TestNothingIsAskedBeforeItCanBeChecked(t *testing.T) {
	f := swarm.NewFetcher(swarm.Default(10), nil, seeded(1))
	f.AddPeer(1, swarm.PeerInfo{}, piece.FullBitmap(10))
	if got := f.Next(0, 10); len(got) != 0 {
		t.Fatalf("Next with no midstate known = %v; want nothing", got)
	}
	f.SetKnown(3)
	if got, want := pieces(f.Next(0, 10)), []int{0, 1, 2}; !slices.Equal(got, want) {
		t.Errorf("Next with 3 known = %v; want %v", got, want)
	}
}

func TestAStalledNeighbourCountsAgainWhenItSendsAPiece(t *testing.T) {
	f := fetcher(3)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(3, 0, 1))
	asked := f.Next(0, 1)[0].Piece
	f.MarkStalled()
	f.AddPeer(2, swarm.PeerInfo{}, bitmap(3, 2))
	if f.Held(0) || f.Held(1) || !f.Held(2) {
		t.Errorf("Held = %v, %v, %v; want only the piece of the new neighbour", f.Held(0), f.Held(1), f.Held(2))
	}
	if got := f.Cancels(); len(got) != 0 {
		t.Errorf("Cancels = %v; want none", got)
	}
	f.Received(1, asked, ms)
	if !f.Held(1 - asked) {
		t.Error("Held = false after the neighbour has sent a piece; want true")
	}
}

func TestASmallBlobNeedsFewNeighbours(t *testing.T) {
	for count, want := range map[int]int{1: 3, 16: 8, 10_000: 24} {
		if got := swarm.NeighboursFor(count); got != want {
			t.Errorf("NeighboursFor(%d) = %d; want %d", count, got, want)
		}
	}
}

func TestRarestPieceGoesFirst(t *testing.T) {
	f := fetcher(4)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(4, 0, 1, 2, 3))
	f.AddPeer(2, swarm.PeerInfo{}, bitmap(4, 0, 1, 3))
	f.AddPeer(3, swarm.PeerInfo{}, bitmap(4, 0, 1))
	if got, want := f.Next(0, 1), (swarm.Request{Peer: 1, Piece: 2}); len(got) != 1 || got[0] != want {
		t.Errorf("Next = %v; want %v, which only one neighbour has", got, want)
	}
}

func TestWantedPiecesGoFirstWithinTheirShare(t *testing.T) {
	f := fetcher(64)
	f.AddPeer(1, swarm.PeerInfo{}, piece.FullBitmap(64))
	f.AddPeer(2, swarm.PeerInfo{}, piece.FullBitmap(64))
	f.AddPeer(3, swarm.PeerInfo{}, bitmap(64, 5, 6, 7, 8))
	f.SetWanted(5, 9)
	got := f.Next(0, 4)
	if len(got) != 4 || got[0].Piece != 5 || got[1].Piece != 6 {
		t.Fatalf("Next = %v; want 4 requests that start with 5 and 6", got)
	}
	for _, r := range got[2:] {
		if r.Piece >= 5 && r.Piece < 9 {
			t.Errorf("Next asks for %d as well; want the rarest beyond the share of two", r.Piece)
		}
	}
}

func TestIdlePeersOfTheOwnZoneAreAskedFirst(t *testing.T) {
	f := fetcher(1)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(1, 0))
	f.AddPeer(2, swarm.PeerInfo{OtherZone: true}, bitmap(1, 0))
	f.AddPeer(3, swarm.PeerInfo{}, bitmap(1, 0))
	f.SetLoad(1, 5)
	if got := f.Next(0, 1); len(got) != 1 || got[0].Peer != 3 {
		t.Errorf("Next = %v; want peer 3", got)
	}
}

func TestABusyPeerIsLeftAloneForAsLongAsItSays(t *testing.T) {
	f := fetcher(1)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(1, 0))
	f.Next(0, 1)
	f.Busy(1, 0, ms, 10*ms)
	if got := f.Next(10*ms, 1); len(got) != 0 {
		t.Errorf("Next 1 ms too early = %v; want nothing", got)
	}
	if at, ok := f.NextWake(10 * ms); !ok || at != 11*ms {
		t.Errorf("NextWake = %v, %v; want 11ms", at, ok)
	}
	if got := f.Next(11*ms, 1); len(got) != 1 {
		t.Errorf("Next in time = %v; want the request again", got)
	}
}

func TestAPieceFromABusyPeerEndsItsPause(t *testing.T) {
	f := fetcher(2)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(2, 0, 1))
	f.Next(0, 2)
	f.Busy(1, 1, ms, time.Second)
	f.Received(1, 0, 43*ms)
	if got := f.Next(43*ms, 2); len(got) != 1 {
		t.Errorf("Next = %v; want the refused request again", got)
	}
}

func TestOverduePieceIsAskedTwiceAndTheSlowerAnswerCancelled(t *testing.T) {
	f := swarm.NewFetcher(swarm.Default(20), nil, seeded(1))
	f.AddPeer(1, swarm.PeerInfo{}, piece.FullBitmap(20))
	f.AddPeer(2, swarm.PeerInfo{}, piece.FullBitmap(20))
	f.SetKnown(12)
	now := learn(f, 0, 10*ms, 12)
	f.SetKnown(13)
	first := f.Next(now, 8)
	if len(first) != 1 {
		t.Fatalf("Next = %v; want the only known piece that is missing", first)
	}
	one := first[0]
	if got := f.Next(now+15*ms, 8); len(got) != 0 {
		t.Fatalf("Next after one and a half times the usual = %v; want nothing", got)
	}
	f.Haves(now + 15*ms)
	at, ok := f.NextWake(now + 15*ms)
	if !ok || at < now+20*ms || at > now+60*ms {
		t.Fatalf("NextWake = %v; want soon after twice the usual 10ms from %v", at, now)
	}
	second := f.Next(at, 8)
	if len(second) != 1 || !second[0].Duplicate || second[0].Piece != one.Piece || second[0].Peer == one.Peer {
		t.Fatalf("Next when overdue = %v; want piece %d of the other peer as well", second, one.Piece)
	}
	two := second[0]
	if !f.Received(two.Peer, two.Piece, at+5*ms) {
		t.Error("Received = false for a new piece")
	}
	if got := f.Cancels(); len(got) != 1 || got[0].Peer != one.Peer || got[0].Piece != one.Piece {
		t.Errorf("Cancels = %v; want %v", got, one)
	}
	if f.Received(one.Peer, one.Piece, at+6*ms) {
		t.Error("Received = true for the slower answer")
	}
}

func TestAStalledRequestGetsASecondSourceAndStaysOpen(t *testing.T) {
	f := fetcher(1)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(1, 0))
	f.Next(0, 1)
	f.AddPeer(2, swarm.PeerInfo{}, bitmap(1, 0))
	f.Progress(1, 0, time.Minute)
	if got := f.Next(time.Minute+ms, 1); len(got) != 0 {
		t.Fatalf("Next while bytes arrive = %v; want nothing", got)
	}
	if got := f.Next(time.Hour, 1); len(got) != 1 || got[0].Peer != 2 {
		t.Fatalf("Next after the stall = %v; want peer 2", got)
	}
	if got := f.Cancels(); len(got) != 0 {
		t.Errorf("Cancels = %v; want none", got)
	}
}

func TestSlackDelaysASecondSource(t *testing.T) {
	const slack = 10 * time.Second
	f := fetcher(1)
	f.SetSlack(slack)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(1, 0))
	f.Next(0, 1)
	f.AddPeer(2, swarm.PeerInfo{}, bitmap(1, 0))
	if got := f.Next(slack, 1); len(got) != 0 || f.Starving(slack) {
		t.Errorf("within the slack: Next = %v, Starving = %v; want nothing, false", got, f.Starving(slack))
	}
	late := slack + swarm.Default(1).StallAfter
	if got := f.Next(late, 1); len(got) != 1 || !f.Starving(late) {
		t.Errorf("after the slack: Next = %v, Starving = %v; want a second source, true", got, f.Starving(late))
	}
}

// P2.
func TestAPeerThatSentAWrongPieceIsNeverAskedAgain(t *testing.T) {
	f := fetcher(8)
	f.AddPeer(1, swarm.PeerInfo{}, piece.FullBitmap(8))
	r := f.Next(0, 1)[0]
	f.Failed(1, r.Piece, swarm.Mismatch, ms)
	if f.AddPeer(1, swarm.PeerInfo{}, piece.FullBitmap(8)) || !f.Blocked(1) || f.HasPeer(1) {
		t.Error("a peer that lied is a neighbour again")
	}
	if got := f.Next(time.Hour, 8); len(got) != 0 {
		t.Errorf("Next = %v; want nothing, the only peer lied", got)
	}
}

func TestAnExpectedPieceIsNotRequested(t *testing.T) {
	f := fetcher(2)
	f.AddPeer(1, swarm.PeerInfo{}, piece.FullBitmap(2))
	if !f.Expect(0, 0) || f.Expect(0, 0) {
		t.Fatal("Expect must take a piece once")
	}
	if got, want := pieces(f.Next(0, 8)), []int{1}; !slices.Equal(got, want) {
		t.Errorf("Next = %v; want %v", got, want)
	}
	if got := f.Outstanding(); got != 2 {
		t.Errorf("Outstanding = %d; want 2", got)
	}
	f.Unexpect(0)
	if got, want := pieces(f.Next(0, 8)), []int{0}; !slices.Equal(got, want) {
		t.Errorf("Next after the scatter broke = %v; want %v", got, want)
	}
}

func TestASeedingPeerIsTheLastResort(t *testing.T) {
	f := fetcher(1)
	f.AddPeer(1, swarm.PeerInfo{Seeding: true}, bitmap(1, 0))
	if got := f.Next(0, 1); len(got) != 0 {
		t.Fatalf("Next = %v; want nothing yet", got)
	}
	at, ok := f.NextWake(0)
	if !ok {
		t.Fatal("NextWake = never; want when patience ends")
	}
	got := f.Next(at, 1)
	if len(got) != 1 || !got[0].LastResort || !got[0].Urgent() {
		t.Errorf("Next at %v = %v; want a last resort", at, got)
	}
}

func TestAClientThatWaitsLongIsServedByASeedingPeer(t *testing.T) {
	f := fetcher(64)
	f.AddPeer(1, swarm.PeerInfo{Seeding: true}, piece.FullBitmap(64))
	f.AddPeer(2, swarm.PeerInfo{}, bitmap(64, 1, 2, 3))
	f.SetWanted(50, 54)
	for _, r := range f.Next(0, 2) {
		if r.Peer != 2 {
			t.Fatalf("Next at once = %v; want the peer that is not seeding", r)
		}
	}
	at, ok := f.NextWake(0)
	patience := swarm.Default(64).SeederDelay
	if !ok || at > patience {
		t.Fatalf("NextWake = %v; want when patience ends, after %v", at, patience)
	}
	found := false
	for _, r := range f.Next(patience, 8) {
		found = found || r == swarm.Request{Peer: 1, Piece: 50, LastResort: true}
	}
	if !found {
		t.Error("the piece that the client waits for was not asked of the only peer that has it")
	}
}

func TestNeighboursHearOfEachPieceOnce(t *testing.T) {
	f := fetcher(8)
	f.AddPeer(1, swarm.PeerInfo{}, bitmap(8, 0, 1))
	for p := swarm.Peer(2); p < 6; p++ {
		f.AddPeer(p, swarm.PeerInfo{}, bitmap(8, 1, 2))
	}
	f.Stored(1, 0)
	if got := f.Haves(0); len(got) != 0 {
		t.Errorf("Haves at once = %v; want none for what all have", got)
	}
	f.Stored(2, ms)
	if got := f.TakeHaves(1); !slices.Equal(got, []uint32{2}) {
		t.Errorf("TakeHaves(1) = %v; want [2]: it has 1", got)
	}
	if got := f.Haves(5 * ms); len(got) != 0 {
		t.Errorf("Haves after 5 ms = %v; want none, nobody lacks them", got)
	}
	f.Stored(0, 6*ms)
	got := f.Haves(6 * ms)
	if len(got) != 4 {
		t.Fatalf("Haves of a rare piece = %v; want it told at once to the four that lack it", got)
	}
	for _, b := range got {
		if b.Peer == 1 || !slices.Equal(b.Pieces, []uint32{0}) {
			t.Errorf("batch %v; want piece 0, and none for peer 1", b)
		}
	}
	if again := f.Haves(time.Second); len(again) != 0 {
		t.Errorf("Haves again = %v; want nothing new", again)
	}
}

func TestRequestsForNeighboursBecomeRarer(t *testing.T) {
	f := fetcher(8)
	f.AddPeer(1, swarm.PeerInfo{}, nil)
	calls := 0
	for now := ms; now < 10*time.Second; now += ms {
		if f.NeedsPeers(now) {
			calls++
		}
	}
	if calls < 3 || calls > 10 {
		t.Errorf("NeedsPeers was true %d times in 10 s; want a few", calls)
	}
}

func TestTheSameSeedMakesTheSameChoices(t *testing.T) {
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
		t.Error("two runs with one seed differ")
	}
}

func TestAPieceOfADegradedNeighbourIsAlsoRequestedFromTheFirstHealthyOne(t *testing.T) {
	const count, slow, alsoSlow, healthy = 40, 1, 2, 3
	f := fetcher(count)
	f.AddPeer(slow, swarm.PeerInfo{}, piece.FullBitmap(count))
	open := pieces(f.Next(0, 2))
	f.AddPeer(alsoSlow, swarm.PeerInfo{}, bitmap(count, open...))
	f.AddPeer(healthy, swarm.PeerInfo{}, nil)
	f.SetDegraded(slow, true)
	f.SetDegraded(alsoSlow, true)
	if got := f.Next(ms, 1); len(got) != 1 || got[0].Duplicate || len(f.Cancels()) != 0 {
		t.Fatalf("Next while only degraded neighbours have pieces = %v; want a new piece, and no request cancelled",
			got)
	}
	f.Have(healthy, []uint32{uint32(open[0])})
	want := []swarm.Request{{Peer: healthy, Piece: open[0], Duplicate: true}}
	if got := f.Next(2*ms, 1); !slices.Equal(got, want) {
		t.Errorf("Next after a healthy neighbour has got the piece = %v; want %v", got, want)
	}
}

func TestRequestsToADegradedNeighbourLeaveRoomForOthers(t *testing.T) {
	const count, slow, healthy = 40, 1, 2
	f := fetcher(count)
	f.AddPeer(slow, swarm.PeerInfo{}, piece.FullBitmap(count))
	f.AddPeer(healthy, swarm.PeerInfo{}, piece.FullBitmap(count))
	f.SetDegraded(slow, true)
	f.Busy(healthy, 0, 0, 10*ms)
	for now := time.Duration(0); now < 10*ms; now += ms {
		f.Next(now, count)
	}
	if got := f.Next(10*ms, 1); len(got) != 1 || got[0].Peer != healthy {
		t.Errorf("Next when the healthy neighbour is no longer busy = %v; want a request to it", got)
	}
}
