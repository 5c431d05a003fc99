package transfer

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
)

// A gapWriter drops all bytes and measures the longest time without a write.
type gapWriter struct {
	last    time.Time
	longest time.Duration
}

func (w *gapWriter) Write(p []byte) (int, error) {
	w.longest, w.last = max(w.longest, time.Since(w.last)), time.Now()
	return len(p), nil
}

// pullAll reads all blobs on all nodes at once. It returns the total time and the longest time that a reader waited for a byte.
func pullAll(t *testing.T, nodes []*testNode, blobs []oci.Digest, size int64) (took, gap time.Duration) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	began := time.Now()
	var group sync.WaitGroup
	var writers []*gapWriter
	for _, n := range nodes {
		for _, d := range blobs {
			w := &gapWriter{last: began}
			writers = append(writers, w)
			group.Go(func() {
				h, err := n.Get(Want{Repository: testRepo, Digest: d, Size: size})
				if err != nil {
					t.Error(err)
					return
				}
				defer func() { _ = h.Close() }()
				if err = h.Ready(ctx, 0); err == nil {
					err = h.WriteRange(ctx, w, 0, size)
				}
				if err != nil {
					t.Errorf("read at %s = %v; want nil", n.cfg.Self.ID, err)
				}
			})
		}
	}
	group.Wait()
	for _, w := range writers {
		gap = max(gap, w.longest)
	}
	return time.Since(began), gap
}

func TestSeveralBlobsFlowSteadilyAtALowDownloadLimit(t *testing.T) {
	const count, size, limit = 6, 12 * mib, 3 * mib
	for name, c := range map[string]struct {
		before, nodes int // how many nodes pull beforehand, and how many exist
	}{
		"from holders": {before: 3, nodes: 4},
		"with others":  {nodes: 4},
		"alone":        {nodes: 2},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ids := []string{"a", "b", "c", "d"}[:c.nodes]
				f := newTestFarm(t)
				f.change = func(id string, n *nodeConfig) {
					if id == ids[len(ids)-1] {
						n.peers.Download = limit
					}
				}
				all := f.nodes(ids...)
				for _, n := range all {
					n.known.set(all[:1], all...)
				}
				time.Sleep(time.Minute) // the owner knows all holders
				var blobs []oci.Digest
				for i := range count {
					_, d := f.ownedBy(all[0].known.View(), "a", size, fmt.Sprint("limit", i))
					blobs = append(blobs, d)
				}
				pullAll(t, all[:c.before], blobs, size)
				took, gap := pullAll(t, all[c.before:], blobs, size)
				if want := count * size / limit * time.Second; took < want*3/4 || took > want*4/3 {
					t.Errorf("the pull took %v; want about %v", took, want)
				}
				if want := 10 * time.Second; gap >= want { // the registry's timeout for the first byte
					t.Errorf("a reader waited %v for a byte; want less than %v", gap, want)
				}
			})
		})
	}
}

func TestALowUploadLimitIsKeptAndNotWasted(t *testing.T) {
	const size = 12 * mib
	for name, c := range map[string]struct {
		nodes        int
		blobs, limit int64
		everywhere   bool // all nodes have the limit, not only the owner
	}{
		"to several nodes": {nodes: 4, blobs: 6, limit: 3 * mib},
		"on all nodes":     {nodes: 4, blobs: 6, limit: 3 * mib, everywhere: true},
		"very low":         {nodes: 2, blobs: 1, limit: mib / 4},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newTestFarm(t)
				f.change = func(id string, n *nodeConfig) {
					if id == "a" || c.everywhere {
						n.peers.Upload = c.limit
					}
				}
				all := f.nodes([]string{"a", "b", "c", "d"}[:c.nodes]...)
				for _, n := range all {
					n.known.set(all[:1], all...)
				}
				time.Sleep(time.Minute) // the owner knows all holders
				var blobs []oci.Digest
				for i := range c.blobs {
					_, d := f.ownedBy(all[0].known.View(), "a", size, fmt.Sprint("limit", i))
					blobs = append(blobs, d)
				}
				took, _ := pullAll(t, all, blobs, size)
				least := time.Duration(c.blobs*size-peers.MaxMessage) * time.Second / time.Duration(c.limit)
				if most := time.Duration(c.blobs*size/c.limit) * time.Second * 3 / 2; took < least-time.Second || took > most {
					t.Errorf("the pull took %v; want %v to %v", took, least, most)
				}
			})
		})
	}
}

func TestUnderAnUploadLimitTheLowestPieceLeavesAndNoRequestStalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		data, _, list := randomBlob(6 * mib)
		n := openNode(t, func(c *nodeConfig) { c.peers.Upload = mib })
		n.network.Upload.Spend(peers.MaxMessage)
		x := n.idleExchange(t, list, blobData{small: data})
		x.registerAll(t, "a")
		x.register.Seeder().MarkOut(x.pieces()) // no pushes
		go x.run()
		began := time.Now()
		var group sync.WaitGroup
		for _, i := range []int{5, 3, 1, 4} {
			group.Go(func() {
				reply, err := x.sendPiece(t.Context(), requestOf(list, "a", i))
				if err != nil {
					t.Error(err)
					return
				}
				defer reply.Free()
				if sent, took := reply.Data.Len() > 0, time.Since(began); sent != (i == 1) || took >= n.cfg.PieceTimeout {
					t.Errorf("piece %d: sent = %v after %v; want only piece 1, and all answers within %v", i, sent, took, n.cfg.PieceTimeout)
				}
			})
			synctest.Wait()
		}
		group.Wait()
	})
}
