package transfer

import (
	"bytes"
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/piece"
)

// A listOwner sends each registering node a list several times, and then nothing.
type listOwner struct {
	transferpb.UnimplementedTransferServer
	list  *piece.List
	times int
}

func (o *listOwner) Register(s transferpb.Transfer_RegisterServer) error {
	for range o.times {
		if err := s.Send(&transferpb.RegisterReply{List: encodeHeader(o.list.Header())}); err != nil {
			return err
		}
	}
	<-s.Context().Done()
	return nil
}

// Node a downloads with mallory's list during the revocation. Its next owner b takes the list over, and nobody waits for the end.
func TestARunningDownloadPassesOnNoFalseListThatOutlastsARevocation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, owner := newTestFarm(t), &listOwner{times: 1}
		f.hostile, f.up.pace = map[string]transferpb.TransferServer{"mallory": owner}, time.Second
		all := f.nodes("a", "b", "mallory")
		a, b, view := all[0], all[1], all[0].known.View()
		var data []byte
		var d oci.Digest
		for i := 0; data == nil || view.OwnerWithout(d, "mallory") != "b"; i++ {
			data, d = f.ownedBy(view, "mallory", 20*mib, fmt.Sprint(i))
		}
		forged := bytes.Repeat([]byte{1}, mib)
		owner.list = piece.Issue(d, int64(len(data)), mib, "mallory")
		if err := piece.NewHasher(owner.list).Piece(forged); err != nil {
			t.Fatal(err)
		}
		leavePieces(t, a.store, owner.list, forged, 0)
		h, err := a.Get(Want{Repository: testRepo, Digest: d})
		if err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		_ = h.Close()

		for _, n := range all[:2] {
			n.known.set(all[:2], all[:2]...)
			if err := n.store.DiscardPartials(); err != nil {
				t.Fatal(err)
			}
		}
		all[2].stop()
		time.Sleep(5 * time.Minute)
		b.mustGet(t, d, data)
	})
}

// A sizeTracker counts the calls of Document, and answers that each blob has size bytes.
type sizeTracker struct {
	trackerpb.UnimplementedTrackerServer
	size      int64
	questions atomic.Int64
}

func (c *sizeTracker) Document(_ context.Context, q *trackerpb.DocumentRequest) (*trackerpb.DocumentReply, error) {
	c.questions.Add(1)
	return &trackerpb.DocumentReply{Digest: q.GetReference(), Size: c.size}, nil
}

// The client knows no manifest, so its node asks a trusted one for the size of a large blob.
func TestAnOwnerThatRepeatsItsListCausesOneQuestion(t *testing.T) {
	const size = 2 * maxUnprovenList
	for name, answer := range map[string]int64{"known size": size, "unknown size": -1} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, trusted, owner := newTestFarm(t), &sizeTracker{size: answer}, &listOwner{times: 100}
				f.window = 4 * mib
				f.change = func(_ string, c *nodeConfig) { c.trusted = func(id string) bool { return id == "trusted" } }
				f.liars = map[string]trackerpb.TrackerServer{"trusted": trusted}
				f.hostile = map[string]transferpb.TransferServer{"mallory": owner}
				n := f.nodes("a", "trusted", "mallory")[0]
				_, d := f.ownedBy(n.known.View(), "mallory", 100, "large")
				owner.list = piece.Issue(d, size, mib, "mallory")
				h, err := n.Get(Want{Repository: testRepo, Digest: d})
				if err != nil {
					t.Fatal(err)
				}
				defer func() { _ = h.Close() }()
				synctest.Wait()
				if got := trusted.questions.Load(); got != 1 {
					t.Errorf("the trusted node got %d questions; want 1", got)
				}
			})
		})
	}
}

// A member with a right to push can give a hosted blob a false size, which the range of a client then exceeds.
func TestARangeBeyondASmallBlobInMemoryFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		f.window = mib
		all := f.nodes("a", "b")
		_, d := f.ownedBy(all[0].known.View(), "b", 100, "small")
		h, err := all[0].Get(Want{Repository: testRepo, Digest: d})
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = h.Close() }()
		if err := h.Done(t.Context()); err != nil {
			t.Fatal(err)
		}
		for _, n := range []int64{101, mib} {
			if err := h.WriteRange(t.Context(), &bytes.Buffer{}, 0, n); err == nil {
				t.Errorf("WriteRange of %d bytes of 100 = nil; want an error", n)
			}
		}
	})
}
