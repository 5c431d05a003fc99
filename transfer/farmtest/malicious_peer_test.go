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

// mismatch is the reply that an owner sends when its piece list does not match the blob's digest.
var mismatch = &transferpb.RegisterReply{Error: &peerspb.Error{Code: peerspb.Error_CODE_MISMATCH, Text: "false list"}}

// If a peer sends a forged piece list (the checksums of a blob's pieces), the node increments a metric and downloads
// the blob from the upstream exactly once (P2, P12).
func TestForgedPieceListCausesUpstreamFallback(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 3*mib + 99
		f, a := startForger(t)
		data, d := a.putBlob(t, f, 1, size)
		a.play(newScript(d, forgedBytes(size)))

		n := f.Nodes[0]
		retryUntilOK(t, f, "forged piece list", func() error { return getWhole(n, data) })
		if got := n.Metric("p2pd_transfer_invalid_piece_lists_total"); got != 1 {
			t.Errorf("p2pd_transfer_invalid_piece_lists_total = %v; want 1", got)
		}
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}

// A pull succeeds on the first attempt even if the blob's owner sends invalid replies, because the node detects them
// before any corrupt data reaches the client (P2, P3).
func TestPullSurvivesInvalidOwnerReplies(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, change := range map[string]func(s *script, owner string){
		"corrupt pieces": func(s *script, _ string) { s.data = forgedBytes(len(s.data)) },
		"always busy":    func(s *script, _ string) { s.withhold(0, 1, 2) },
		"retracted list": func(s *script, _ string) { s.withhold(0, 1, 2).withReplies(s.replies[0], mismatch, nil) },
		"list for different blob": func(s *script, _ string) {
			s.replies[0].List.Digest = oci.FromBytes(oci.SHA256, nil).String()
		},
		"redirect to self": func(s *script, owner string) {
			s.withReplies(&transferpb.RegisterReply{Redirect: owner}, nil)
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
				if a.responses.Load() == 0 {
					t.Error("malicious peer served no requests; want at least one")
				}
			})
		})
	}
}

// A node must never combine forged and valid pieces into a complete response or a stored blob. In this test, a
// malicious peer forges the first piece, and the remaining data is valid (P2, P12).
func TestForgedAndValidPiecesAreNotCombined(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, next := range map[string]func(forged *script, data []byte) *script{
		"valid list with same header": func(forged *script, data []byte) *script {
			return scriptWithHeader(forged.list.Header(), data)
		},
		"valid list with different header": func(forged *script, data []byte) *script {
			h := forged.list.Header()
			h.PieceSize /= 2
			return scriptWithHeader(h, data)
		},
		"valid inline blob": func(forged *script, data []byte) *script {
			return newScript(forged.list.Digest(), data).
				withReplies(&transferpb.RegisterReply{IsInline: true, Inline: data}, nil)
		},
		"mismatch error": func(forged *script, data []byte) *script {
			return newScript(forged.list.Digest(), data).withReplies(mismatch, nil)
		},
		"stream closed": func(forged *script, data []byte) *script {
			return newScript(forged.list.Digest(), data).withReplies(nil)
		},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f, a := startForger(t)
				for i, request := range []string{"no range", "two ranges"} {
					n := f.Nodes[i]
					get := wholeRequests(t)[request]
					data, d := a.putBlob(t, f, uint64(i), 2*mib)
					forged := newScript(d, forgedBytes(len(data))).withhold(1)
					a.play(forged)

					first := make(chan error, 1)
					go func() { first <- get(n, data) }()
					f.Eventually("the forged piece to be stored", func() bool {
						return n.MustStatus().Store.PartialBytes >= mib
					})

					a.play(next(forged, data))
					if err := <-first; errors.Is(err, testfarm.ErrCorruptData) {
						t.Errorf("GET with %s = %v; want the correct blob or an aborted response", request, err)
					}

					retryUntilOK(t, f, request, func() error { return get(n, data) })
					f.Eventually("the partial blob to be removed", func() bool {
						return n.MustStatus().Store.PartialBytes == 0
					})
				}
			})
		})
	}
}

// Pulls succeed after a node restarts with a forged piece of the blob on disk. The blob's first piece is not on disk,
// so the node detects the forgery before it sends any corrupt data to a client (P2, P3).
func TestForgedPieceListOnDiskDoesNotFailPull(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct{ victim, first int }{ // node 0 is the forger's successor on the ring
		"stored on successor, pulled locally": {0, 0},
		"stored on successor, pulled by peer": {0, 1},
		"stored on peer, pulled locally":      {1, 1},
		"stored on peer, pulled by successor": {1, 0},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f, a := startForger(t)
				data, d := a.putBlob(t, f, 1, 3*mib)
				nodes := append(f.Others(a.node, f.LastOwner(d)), f.LastOwner(d))
				victim := nodes[c.victim]

				a.play(newScript(d, forgedBytes(len(data))).withhold(0, 2))
				ctx, cancel := context.WithCancel(t.Context())
				go func() { _ = victim.Pull(ctx, testfarm.AppRepo, d) }()
				f.Eventually("the forged piece to be stored", func() bool {
					return victim.MustStatus().Store.PartialBytes >= mib
				})

				cancel()
				victim.Stop()
				a.server.Stop()
				victim.Start()
				f.Settle()
				if victim.MustStatus().Store.PartialBytes == 0 {
					t.Fatal("PartialBytes = 0 after restart; want the forged piece still on disk")
				}

				testfarm.PullAt(t, testfarm.AppRepo, d, nodes[c.first])
				testfarm.PullAt(t, testfarm.AppRepo, d, nodes...)
			})
		})
	}
}

// A cached blob must remain usable even if a peer supplied unusual metadata for it, such as a tiny piece size. Nodes
// store this metadata (the piece list header) with the blob, but cannot verify it against the digest (P2).
func TestForgedMetadataDoesNotMakeCachedBlobUnusable(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		size   int
		issuer string
	}{
		"small blob with tiny pieces": {2 * piece.MinSize, "forger"},
		"issuer length overflow":      {2 * mib, strings.Repeat("x", 1<<16)},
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
				f.Eventually("the blob to be stored", func() bool {
					return holder.MustStatus().Store.Bytes >= int64(c.size)
				})
				if a.responses.Load() == 0 {
					t.Error("forger served no requests; want at least one")
				}

				a.server.Stop()
				holder.Restart()
				f.Settle()

				before := testfarm.UpstreamBytes(f, d)
				testfarm.PullAt(t, testfarm.AppRepo, d, f.Others(a.node)...)
				if got := testfarm.UpstreamBytes(f, d) - before; got > 0 {
					t.Errorf("upstream sent %d bytes of a cached blob; want 0", got)
				}
			})
		})
	}
}

// A node stops requesting pieces from a peer that sends corrupt data, and fetches them from other peers (P1, P2).
func TestPullAvoidsPeerWithCorruptPieces(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const pieces = 16
		f, a := startForger(t)
		owner, n := f.Nodes[0], f.Nodes[1]
		d := testfarm.PutOwnedBy(t, f, owner, 1, pieces*mib)
		testfarm.PullAt(t, testfarm.AppRepo, d, owner)
		owner.Host.SetNetworkLink(simnet.NetworkLink{Up: 200 * testfarm.Mbit}) // make the forger the faster source

		a.play(newScript(d, forgedBytes(pieces*mib)))
		awaitList(t, register(t.Context(), t, a.dial(owner), registration(a.node, d)))

		testfarm.PullAt(t, testfarm.AppRepo, d, n)
		if got := n.MustStatus().Peers.Mismatches; got == 0 || a.responses.Load() > pieces/2 {
			t.Errorf("malicious peer sent %d pieces, %d were rejected; want at most %d sent and at least 1 rejected",
				a.responses.Load(), got, pieces/2)
		}
		if got := testfarm.UpstreamBytes(f, d); got != pieces*mib {
			t.Errorf("upstream sent %d bytes; want %d", got, pieces*mib)
		}
	})
}

// A node verifies unsolicited pieces that a peer pushes with the Scatter RPC (P2).
func TestScatterRPCRejectsCorruptPiece(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, a := startForger(t)
		n := f.Nodes[0]
		data, d := a.putBlob(t, f, 1, 3*mib)
		s := newScript(d, data)
		s.haves.Bitmap = []byte{1} // offer only piece 0, so that the node does not request piece 1
		a.play(s)

		first := make(chan error, 1)
		go func() { first <- getWhole(n, data) }()
		f.Eventually("the first piece to be stored", func() bool { return n.MustStatus().Store.PartialBytes >= mib })

		id := s.list.ID()
		reply, err := a.dial(n).Transfer.Scatter(t.Context(), &transferpb.ScatterRequest{
			Digest: d.String(),
			List:   id[:],
			Piece:  1,
			Node:   a.node.ID(),
			Data:   forgedBytes(mib),
		})
		if got := n.MustStatus().Peers.Mismatches; reply.GetAccepted() || got != 1 {
			t.Errorf("Scatter(corrupt piece) = %v, %v, mismatch count = %d; want a rejection and a count of 1",
				reply, err, got)
		}

		if err := <-first; errors.Is(err, testfarm.ErrCorruptData) {
			t.Error(err)
		}
		retryUntilOK(t, f, "corrupt piece sent with Scatter", func() error { return getWhole(n, data) })
	})
}

// Clients get the correct blob even if a malicious peer claims to have a partial copy and then supplies forged
// checksums for its pieces (P2, P12).
func TestForgedAnnouncementCannotCorruptBlob(t *testing.T) {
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
			if _, err := a.dial(owner).Tracker.Announce(t.Context(), announcement); err != nil {
				t.Fatal(err)
			}

			retryUntilOK(t, f, fmt.Sprint("forged piece list for ", forgedSize, " bytes"), func() error {
				return getWhole(owner, data)
			})
		}

		if a.responses.Load() == 0 {
			t.Error("malicious peer served no requests; want at least one")
		}
	})
}

// A blob's owner must keep serving other nodes while a malicious peer repeatedly requests the blob and disconnects
// without acknowledging the pieces pushed to it (P4).
func TestPushingPiecesToHungPeerDoesNotBlockOtherPeers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 9 * mib
		f, a := startForger(t)
		owner := f.Nodes[0]
		d := testfarm.PutOwnedBy(t, f, owner, 1, size)
		testfarm.PullAt(t, testfarm.AppRepo, d, owner)

		for range 10 {
			ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
			for range 2 { // with two registrations, the owner does not wait for piece 0
				register(ctx, t, a.dial(owner), registration(a.node, d))
			}
			<-ctx.Done()
			cancel()
		}
		if a.scatters.Load() == 0 {
			t.Error("forger received no Scatter calls; want at least one")
		}

		testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[1])
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}

// Corrupt data returned for a range request must not affect later pulls of the same blob. Such data could come from a
// repository that an attacker controls (P2, P12).
func TestForgedRangeDoesNotPoisonCache(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size, at, proxy = 8 * mib, 5 * mib, "mallory/proxy"
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		data := testfarm.RandomBytes(1, size)
		d := testfarm.PutBlob(t, f, 1, size, testfarm.AppRepo, proxy)
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.FlipAt, At: at, Count: 1})

		r := f.Nodes[0].Request(t.Context(), http.MethodGet, proxy+"/blobs/"+d.String(), "Range",
			fmt.Sprintf("bytes=%d-%d", at, at))
		if r.Size != 1 || r.Body[0] == data[at] {
			t.Fatalf("range GET from the proxy repository = %d, %q; want 1 corrupt byte", r.Status, r.Body)
		}

		retryUntilOK(t, f, "forged range", func() error { return getWhole(f.Nodes[1], data) })
		if err := testfarm.GetRange(f.Nodes[1], data, at, 1); err != nil {
			t.Errorf("GetRange() after a full pull = %v; want nil", err)
		}
	})
}

// FuzzOwnerReplies merges arbitrary fields into an owner's valid replies. A pull may fail, but must never complete with
// corrupt data.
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
