package transfer

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/piece"
)

// imitate returns a list with the header of honest and the midstates of other bytes, and these bytes.
func imitate(t *testing.T, honest *piece.List) (*piece.List, []byte) {
	t.Helper()
	evil := bytes.Repeat([]byte{6}, int(honest.Size()))
	forged := listWithoutMidstates(t, honest)
	if err := forged.Extend(1, listOf(honest.Digest(), evil, "mallory").Midstates(1)); err != nil {
		t.Fatal(err)
	}
	return forged, evil
}

// The member that has sent the list is gone. The first piece is missing, so the client gets no byte before the node notices.
func TestAFalseListOnDiskKeepsNobodyFromAnHonestHolder(t *testing.T) {
	for _, owner := range []string{"holder", "client"} {
		t.Run(owner+" owns the blob", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newHostingFarm(t)
				all := f.nodes("holder", "client")
				holder, client := all[0], all[1]
				data, d := f.hostedBy(holder.known.View(), owner, 4*mib, "imitated")
				honest := listOf(d, data, "holder")
				holder.keepReplica(t, honest.Header(), data)
				forged, evil := imitate(t, honest)
				leavePieces(t, client.store, forged, evil, 1)
				for pull := range 3 {
					if got, err := client.getHosted(t, d); err != nil || !bytes.Equal(got, data) {
						t.Errorf("pull %d = %d bytes, %v; want the blob", pull, len(got), err)
					}
					if got := client.blocklist.about(d); len(got) > 0 {
						t.Errorf("%q are avoided; want nobody", got)
					}
					time.Sleep(time.Minute)
				}
			})
		})
	}
}

func TestAFalseListOnDiskIsBlamedOnNobody(t *testing.T) {
	for name, notice := range map[string]func(listChange, *exchange){
		"first piece of the owner": func(c listChange, x *exchange) { c.receivedWrongPiece(x.list, 0, "honest") },
		"last piece of the owner":  func(c listChange, x *exchange) { c.receivedWrongPiece(x.list, 1, "honest") },
		"piece of the upstream":    func(c listChange, x *exchange) { _ = c.keepAlone(x, 0, c.data[:mib]) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newListChange(t, newTestFarm(t))
				forged, evil := imitate(t, c.honest)
				leavePieces(t, c.e.store, forged, evil, 0)
				if err := c.openStored(); err != nil {
					t.Fatal(err)
				}
				c.route.registered("honest")
				if err := c.useList(listWithoutMidstates(t, c.honest), "honest"); err != nil {
					t.Fatal(err)
				}
				notice(c, c.current())
				c.end(nil)
				if avoided, kept := c.e.blocklist.about(c.digest), c.e.store.HasPartial(c.digest); len(avoided) > 0 || kept {
					t.Errorf("%q are avoided, partial blob kept: %v; want nobody, and the blob dropped", avoided, kept)
				}
			})
		})
	}
}

func TestAFalseListOnAnotherDiskDoesNotStopTheOwner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		all := f.nodes("owner", "other")
		data, d := f.ownedBy(all[0].known.View(), "owner", 4*mib, "imitated")
		honest := piece.Issue(d, 4*mib, mib, "owner")
		if err := piece.NewHasher(honest).Piece(data[:mib]); err != nil {
			t.Fatal(err)
		}
		forged, evil := imitate(t, honest)
		leavePieces(t, all[0].store, honest, data, 0)
		leavePieces(t, all[1].store, forged, evil, 1)
		time.Sleep(time.Minute) // a full announcement would delete the next record
		all[0].tracker.AddPart(d, "other")
		for range 3 {
			all[0].mustGet(t, d, data)
			time.Sleep(time.Minute)
		}
	})
}

// A sizelessUpstream does not announce the sizes of blobs.
type sizelessUpstream struct{ Upstream }

func (u sizelessUpstream) Blob(ctx context.Context, r Reader, d oci.Digest, off, _ int64) (Body, error) {
	body, err := u.Upstream.Blob(ctx, r, d, off, -1)
	body.Size, body.End = -1, -1
	return body, err
}

func TestAnImpossibleSizeThatNoUpstreamConfirmsMakesNoPieceList(t *testing.T) {
	for _, w := range []Want{{Size: math.MaxInt64, node: "mallory"}, {Size: math.MaxInt64}} {
		t.Run(fmt.Sprintf("%d bytes from %q", w.Size, w.node), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newTestFarm(t)
				f.change = func(_ string, c *nodeConfig) {
					c.parts.Upstream = sizelessUpstream{c.parts.Upstream}
				}
				n := f.nodes("a")[0]
				data, _, _ := randomBlob(3 * mib)
				w.Repository, w.Digest = testRepo, f.up.put(data)
				s, err := n.swarm(w) // as Register does
				if err != nil {
					t.Fatal(err)
				}
				defer s.addUser(-1)
				if err := s.await(t.Context(), s.listed); err != nil {
					t.Fatal(err)
				}
				if got := s.current().list.Size(); got != 3*mib {
					t.Fatalf("the piece list is for %d bytes; want %d", got, 3*mib)
				}
				n.mustGet(t, w.Digest, data)
			})
		})
	}
}

func TestAnImpossibleSizeFromTheUpstreamIsAnError(t *testing.T) {
	n := openNode(t, nil)
	_, d, _ := randomBlob(mib)
	if err := newUpstreamReader(n.idleSwarm(t, d)).issueList(math.MaxInt64); err == nil {
		t.Error("issueList of the largest int64 = nil; want an error")
	}
	if _, err := n.partialFor(d, math.MaxInt64); err == nil {
		t.Error("partialFor of the largest int64 = nil; want an error")
	}
}

// A node that has dropped a false list registers again at once. The owner may not have seen the end of the first stream yet.
func TestANodeThatStartsAgainGetsItsNeighboursAgain(t *testing.T) {
	data, _, list := randomBlob(2 * mib)
	x := openNode(t, nil).idleExchange(t, list, blobData{small: data})
	q := &transferpb.RegisterRequest{Node: &transferpb.Node{Id: "client", Address: "client", Zone: x.cfg.Self.Zone}}
	for i := range 2 {
		if _, got, err := x.addRegistration(q, newOutbox[*transferpb.RegisterReply]()); err != nil || len(got) != 1 {
			t.Errorf("registration %d = neighbours %q, %v; want the owner", i, got, err)
		}
	}
}
