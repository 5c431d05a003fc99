package health_test

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

func TestTotalsSumAllCounters(t *testing.T) {
	status := adminapi.NodeStatus{
		Store: adminapi.Store{Blobs: 1, Bytes: 2, PartialBytes: 3, MaxBytes: 4},
		Served: adminapi.Served{
			Disk:     adminapi.Source{Bytes: 50, Requests: 5},
			Peer:     adminapi.Source{Bytes: 40, Requests: 6},
			Upstream: adminapi.Source{Bytes: 10, Requests: 7},
		},
		Upstream: adminapi.Upstream{BytesReceived: 11, Requests: 8},
		Peers: adminapi.Peers{
			BytesSent:      12,
			BytesReceived:  13,
			PiecesSent:     14,
			PiecesReceived: 15,
			Duplicates:     16,
			Mismatches:     17,
		},
		Swarms: adminapi.Swarms{Active: 18, Fetching: 19},
	}

	s := assess(testMember{id: "a", node: status}, testMember{id: "b", err: errors.New("down")},
		testMember{id: "c", node: status})

	got := s.Totals
	want := adminapi.Totals{
		Members:      3,
		Answered:     2,
		Blobs:        2,
		Bytes:        4,
		PartialBytes: 6,
		MaxBytes:     8,
		Served: adminapi.Served{
			Disk:     adminapi.Source{Bytes: 100, Requests: 10},
			Peer:     adminapi.Source{Bytes: 80, Requests: 12},
			Upstream: adminapi.Source{Bytes: 20, Requests: 14},
			HitRatio: 0.9,
		},
		UpstreamBytes: 22,
		UpstreamCalls: 16,
		SavedBytes:    178,
		Peers: adminapi.Peers{
			BytesSent:      24,
			BytesReceived:  26,
			PiecesSent:     28,
			PiecesReceived: 30,
			Duplicates:     32,
			Mismatches:     34,
		},
		Swarms: adminapi.Swarms{Active: 36, Fetching: 38},
	}
	if got != want {
		t.Errorf("Totals are\n%+v\nwant\n%+v", got, want)
	}
}

func TestTotalsIgnoreMemberOrder(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	members := make([]testMember, 50)
	for i := range members {
		n := &members[i].node
		n.Store.Bytes = random.Int64N(1e12)
		n.Served.Peer.Bytes = random.Int64N(1e12)
		n.Upstream.BytesReceived = random.Int64N(1e12)
	}

	totals := func() adminapi.Totals {
		for i := range members {
			members[i].id = fmt.Sprintf("m%02d", i)
		}
		s := assess(members...)
		return s.Totals
	}
	want := totals()

	random.Shuffle(len(members), func(i, j int) { members[i], members[j] = members[j], members[i] })
	if got := totals(); got != want {
		t.Errorf("Totals of shuffled members = %+v; want %+v", got, want)
	}
}

// A member must not be able to hide under-replicated blobs by reporting a negative or huge count. Without the warning,
// an operator might shut down the host that has the last replica.
func TestMaliciousMemberCannotHideMissingReplicas(t *testing.T) {
	for _, falseCount := range []int{-2, math.MaxInt} {
		s := assess(
			testMember{id: "a", node: adminapi.NodeStatus{
				Hosted: &adminapi.Hosted{Copies: 3, UnderreplicatedBlobs: 2},
			}},
			testMember{id: "liar", node: adminapi.NodeStatus{
				Hosted: &adminapi.Hosted{Copies: 3, UnderreplicatedBlobs: falseCount},
			}},
		)
		if !s.Degraded || s.Hosted.UnderreplicatedBlobs < 2 {
			t.Errorf("after a malicious member reported %d under-replicated blobs, summary = %q and farm total = %d; "+
				"want a degraded farm and a total of at least 2",
				falseCount, s.Summary, s.Hosted.UnderreplicatedBlobs)
		}
	}
}
