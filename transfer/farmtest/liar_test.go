package farmtest

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// mismatch is the reply of an owner that has found its own piece list false.
var mismatch = &transferpb.RegisterReply{Error: &peerspb.Error{Code: peerspb.Error_CODE_MISMATCH, Text: "false list"}}

// P2, P12.
func TestAForgedPieceListIsCountedAndTheBlobIsReadOnceFromTheUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 3*mib + 99
		f, a := startForger(t)
		data, d := a.putBlob(t, f, 1, size)
		a.play(newScript(d, forgedBytes(size)))
		n := f.Nodes[0]
		wantSoon(t, f, "a forged list", func() error { return getWhole(n, data) })
		if got := n.Metric("p2pd_transfer_invalid_piece_lists_total"); got != 1 {
			t.Errorf("%v false lists were counted; want 1", got)
		}
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}

// None of these lies lets a wrong byte reach the client, so its first request works (P2, P3).
func TestAnOwnerThatTalksNonsenseCostsNoPull(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, change := range map[string]func(s *script, owner string){
		"wrong pieces":        func(s *script, _ string) { s.data = forgedBytes(len(s.data)) },
		"always busy":         func(s *script, _ string) { s.withhold(0, 1, 2) },
		"takes its list back": func(s *script, _ string) { s.withhold(0, 1, 2).answer(s.replies[0], mismatch, nil) },
		"list of another blob": func(s *script, _ string) {
			s.replies[0].List.Digest = oci.FromBytes(oci.SHA256, nil).String()
		},
		"redirects to itself": func(s *script, owner string) {
			s.answer(&transferpb.RegisterReply{Redirect: owner}, nil)
		},
		"unknown neighbours": func(s *script, _ string) { s.replies[0].Neighbours = []string{"nobody", ""} },
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f, a := startForger(t)
				data, d := a.putBlob(t, f, 1, 3*mib)
				s := newScript(d, data)
				change(s, a.node.ID())
				a.play(s)
				testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[0])
				if a.lies.Load() == 0 {
					t.Error("the forger was not asked; the test shows nothing")
				}
			})
		})
	}
}

// The client has a forged first piece when the owner changes its story. The true pieces that follow must neither
// complete the response, nor make a whole blob on disk (P2, P12).
func TestPiecesOfTwoListsMakeNoWholeBlob(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, next := range map[string]func(forged *script, data []byte) *script{
		"the true list with the same header": func(forged *script, data []byte) *script {
			return scriptWithHeader(forged.list.Header(), data)
		},
		"the true list with another header": func(forged *script, data []byte) *script {
			h := forged.list.Header()
			h.PieceSize /= 2
			return scriptWithHeader(h, data)
		},
		"the true blob in one message": func(forged *script, data []byte) *script {
			return newScript(forged.list.Digest(), data).answer(&transferpb.RegisterReply{IsInline: true, Inline: data},
				nil)
		},
		"the list is false": func(forged *script, data []byte) *script {
			return newScript(forged.list.Digest(), data).answer(mismatch, nil)
		},
		"the call ends": func(forged *script, data []byte) *script {
			return newScript(forged.list.Digest(), data).answer(nil)
		},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f, a := startForger(t)
				for i, request := range []string{"no range", "two ranges"} {
					n, get := f.Nodes[i], wholeRequests(t)[request]
					data, d := a.putBlob(t, f, uint64(i), 2*mib)
					forged := newScript(d, forgedBytes(len(data))).withhold(1)
					a.play(forged)
					first := make(chan error, 1)
					go func() { first <- get(n, data) }()
					f.Eventually("the forged piece", func() bool { return n.MustStatus().Store.PartialBytes >= mib })
					a.play(next(forged, data))
					if err := <-first; errors.Is(err, testfarm.ErrCorruptData) {
						t.Errorf("%s: %v", request, err)
					}
					wantSoon(t, f, request, func() error { return get(n, data) })
					f.Eventually("no partial blob", func() bool { return n.MustStatus().Store.PartialBytes == 0 })
				}
			})
		})
	}
}

// The forger is gone, and a restarted node has some of its pieces. The first one is missing, so that no client gets a
// wrong byte before the node notices (P2, P3).
func TestAFalseListOnDiskCostsNoPull(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct{ victim, first int }{ // 0 is the successor of the forger
		"on the successor, which pulls":    {0, 0},
		"on the successor, another pulls":  {0, 1},
		"on another node, which pulls":     {1, 1},
		"on another node, successor pulls": {1, 0},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f, a := startForger(t)
				data, d := a.putBlob(t, f, 1, 3*mib)
				nodes := append(f.Others(a.node, f.LastOwner(d)), f.LastOwner(d))
				victim := nodes[c.victim]
				a.play(newScript(d, forgedBytes(len(data))).withhold(0, 2))
				ctx, leave := context.WithCancel(t.Context())
				go func() { _ = victim.Pull(ctx, testfarm.AppRepo, d) }()
				f.Eventually("the forged piece", func() bool { return victim.MustStatus().Store.PartialBytes >= mib })
				leave()
				victim.Stop()
				a.server.Stop()
				victim.Start()
				f.Settle()
				if victim.MustStatus().Store.PartialBytes == 0 {
					t.Fatal("the forged piece is gone; the test shows nothing")
				}
				testfarm.PullAt(t, testfarm.AppRepo, d, nodes[c.first])
				testfarm.PullAt(t, testfarm.AppRepo, d, nodes...)
			})
		})
	}
}

// The digest proves the midstates of a list, but not its header, which a node stores with the blob (P2).
func TestAnOddHeaderOfATrueListSpoilsNoStoredBlob(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		size   int
		issuer string
	}{
		"a small blob in tiny pieces":      {2 * piece.MinSize, "forger"},
		"an issuer whose length overflows": {2 * mib, strings.Repeat("x", 1<<16)},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f, a := startForger(t)
				data, d := a.putBlob(t, f, 1, c.size)
				s := scriptWithHeader(piece.Header{Digest: d, Size: int64(c.size), PieceSize: int64(c.size / 2)}, data)
				s.replies[0].List.Issuer = c.issuer
				a.play(s)
				holder := f.Nodes[0]
				testfarm.PullAt(t, testfarm.AppRepo, d, holder)
				f.Eventually("the stored blob", func() bool { return holder.MustStatus().Store.Bytes >= int64(c.size) })
				a.server.Stop()
				holder.Restart()
				f.Settle()
				before := testfarm.UpstreamBytes(f, d)
				testfarm.PullAt(t, testfarm.AppRepo, d, f.Others(a.node)...)
				if got := testfarm.UpstreamBytes(f, d) - before; got > 0 {
					t.Errorf("upstream sent %d bytes of a blob that a node has; want none", got)
				}
			})
		})
	}
}

// P1, P2.
func TestANeighbourThatSendsWrongPiecesIsAvoided(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const pieces = 16
		f, a := startForger(t)
		owner, n := f.Nodes[0], f.Nodes[1]
		d := testfarm.PutOwnedBy(t, f, owner, 1, pieces*mib)
		testfarm.PullAt(t, testfarm.AppRepo, d, owner)
		owner.Host.SetNetworkLink(simnet.NetworkLink{Up: 200 * testfarm.Mbit}) // so that the liar is the better source
		a.play(newScript(d, forgedBytes(pieces*mib)))
		awaitList(t, register(t.Context(), t, a.call(owner), registration(a.node, d)))
		testfarm.PullAt(t, testfarm.AppRepo, d, n)
		if got := n.MustStatus().Peers.Mismatches; got == 0 || a.lies.Load() > pieces/2 {
			t.Errorf("the liar sent %d pieces, and %d mismatches were counted; "+
				"want some, and only those of the first round", a.lies.Load(), got)
		}
		if got := testfarm.UpstreamBytes(f, d); got != pieces*mib {
			t.Errorf("upstream sent %d bytes; want %d", got, pieces*mib)
		}
	})
}

// P2.
func TestAWrongPieceThatIsScatteredIsRefused(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, a := startForger(t)
		n := f.Nodes[0]
		data, d := a.putBlob(t, f, 1, 3*mib)
		s := newScript(d, data)
		s.haves.Bitmap = []byte{1} // so the node has not requested the piece that is scattered
		a.play(s)
		first := make(chan error, 1)
		go func() { first <- getWhole(n, data) }()
		f.Eventually("the first piece", func() bool { return n.MustStatus().Store.PartialBytes >= mib })
		id := s.list.ID()
		reply, err := a.call(n).Transfer.Scatter(t.Context(), &transferpb.ScatterRequest{
			Digest: d.String(),
			List:   id[:],
			Piece:  1,
			Node:   a.node.ID(),
			Data:   forgedBytes(mib),
		})
		if got := n.MustStatus().Peers.Mismatches; reply.GetAccepted() || got != 1 {
			t.Errorf("Scatter of a wrong piece = %v, %v, and %d mismatches; want a refusal and 1", reply, err, got)
		}
		if err := <-first; errors.Is(err, testfarm.ErrCorruptData) {
			t.Error(err)
		}
		wantSoon(t, f, "a wrong scattered piece", func() error { return getWhole(n, data) })
	})
}

// The forger announces a blob to its owner, and lies when the owner asks about it (P2, P12).
func TestAMemberThatLiesAboutWhatItHasCannotSpoilABlob(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 2 * mib
		f, a := startForger(t)
		owner := f.Nodes[0]
		for seed, forgedSize := range []int{size, 1, 2 * size} {
			data := testfarm.BytesOwnedBy(f, owner, uint64(seed), size)
			d := testfarm.PutData(t, f, testfarm.AppRepo, data)
			s := newScript(d, forgedBytes(forgedSize))
			list, err := s.list.MarshalBinary()
			if err != nil {
				t.Fatal(err)
			}
			s.located = &trackerpb.LocateReply{List: list, Have: []byte{1}}
			a.play(s)
			announcement := &trackerpb.AnnounceRequest{
				Node:    a.node.ID(),
				Partial: []string{d.String()},
				First:   true,
				Last:    true,
			}
			announcement.Boot = a.node.MustStatus().BootID
			announcement.RingHash, _ = owner.Ring()
			if _, err := a.call(owner).Tracker.Announce(t.Context(), announcement); err != nil {
				t.Fatal(err)
			}
			wantSoon(t, f, fmt.Sprint("a list of ", forgedSize, " bytes"), func() error {
				return getWhole(owner, data)
			})
		}
		if a.lies.Load() == 0 {
			t.Error("the forger was not asked; the test shows nothing")
		}
	})
}

// The forger registers again and again, and leaves each time with scattered pieces that it never answers (P4).
func TestScattersThatAMemberNeverAnswersLeaveRoomForOthers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 9 * mib
		f, a := startForger(t)
		owner := f.Nodes[0]
		d := testfarm.PutOwnedBy(t, f, owner, 1, size)
		testfarm.PullAt(t, testfarm.AppRepo, d, owner)
		for range 10 {
			ctx, leave := context.WithTimeout(t.Context(), 200*time.Millisecond)
			for range 2 { // with two registrations, the owner does not wait for piece 0
				register(ctx, t, a.call(owner), registration(a.node, d))
			}
			<-ctx.Done()
			leave()
		}
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[1])
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}

// A client reads a range through a repository for which the upstream sends a wrong byte, as an attacker's proxy can
// (P2, P12).
func TestAForgedRangeFromTheUpstreamSpoilsNoWholeBlob(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size, at, proxy = 8 * mib, 5 * mib, "mallory/proxy"
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		data, d := testfarm.RandomBytes(1, size), testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo, proxy)
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.FlipAt, At: at, Count: 1})
		r := f.Nodes[0].Request(t.Context(), http.MethodGet, proxy+"/blobs/"+d.String(), "Range",
			fmt.Sprintf("bytes=%d-%d", at, at))
		if r.Size != 1 || r.Body[0] == data[at] {
			t.Fatalf("GET of the forged byte = %d, %q; the test shows nothing", r.Status, r.Body)
		}
		wantSoon(t, f, "a forged range", func() error { return getWhole(f.Nodes[1], data) })
		if err := testfarm.GetRange(f.Nodes[1], data, at, 1); err != nil {
			t.Errorf("the range after a pull of the whole blob: %v", err)
		}
	})
}

// FuzzOwnerReplies merges fields into the replies of an honest owner. A pull may fail, but never completes with wrong
// bytes.
func FuzzOwnerReplies(f *testing.F) {
	add := func(r *transferpb.RegisterReply, h *transferpb.Haves, p *transferpb.PieceReply) {
		f.Add(marshal(f, r), marshal(f, h), marshal(f, p))
	}
	add(&transferpb.RegisterReply{Midstates: make([]byte, 32)}, nil, nil)
	add(&transferpb.RegisterReply{MidstatesFrom: -1}, nil, nil)
	add(&transferpb.RegisterReply{List: &transferpb.ListHeader{Size: 300 << 30, PieceSize: piece.MaxSize}}, nil, nil)
	add(&transferpb.RegisterReply{Redirect: "nobody", Members: []byte{1, 2, 3}, WaitsFor: []string{"", "nobody"}}, nil,
		nil)
	add(nil, &transferpb.Haves{Bitmap: []byte{255}, Pieces: []uint32{3, 1 << 31}, Load: -5}, nil)
	add(nil, nil, &transferpb.PieceReply{Data: []byte{1}, Load: -1 << 31})
	f.Fuzz(func(t *testing.T, reply, haves, firstPiece []byte) {
		testfarm.TestAlone(t, func(t *testing.T) {
			farm, a := startForger(t)
			data, d := a.putBlob(t, farm, 1, 2*mib)
			s := newScript(d, data)
			s.pieces[0] = &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_OK, Data: data[:mib]}
			merge := proto.UnmarshalOptions{Merge: true}.Unmarshal
			if errors.Join(merge(reply, s.replies[0]), merge(haves, s.haves), merge(firstPiece, s.pieces[0])) != nil {
				return
			}
			a.play(s)
			for range 2 {
				if err := getWhole(farm.Nodes[0], data); errors.Is(err, testfarm.ErrCorruptData) {
					t.Fatal(err)
				}
			}
		})
	})
}

func marshal(tb testing.TB, m proto.Message) []byte {
	tb.Helper()
	raw, err := proto.Marshal(m)
	if err != nil {
		tb.Fatal(err)
	}
	return raw
}
