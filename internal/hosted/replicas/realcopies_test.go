package replicas

import (
	"context"
	"math/big"
	"math/bits"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/sleep"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

// In these tests, members try to leave a blob with so few real copies that the loss of one host destroys it.

// openLiars adds nodes that answer as server does.
func (f *farm) openLiars(server copiespb.CopiesServer, ids ...string) {
	for _, id := range ids {
		f.open(id, tempDir(f.t)).serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, server) })
	}
}

// findBlob returns the first blob of size bytes whose digest fits.
func findBlob(size int, fits func(oci.Digest) bool) []byte {
	for seed := uint64(0); ; seed++ {
		if raw := data(seed, size); fits(oci.FromBytes(oci.SHA256, raw)) {
			return raw
		}
	}
}

// With a join token, the attacker is two members. Each announces a zone of its own, so the ring names both for every blob.
func TestTwoLyingMembersLeaveNoBlobOnOneHost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		honest := f.build("a", "b", "c", "d", "e")
		blobs := f.putMany(f.replicaNodes)
		f.openLiars(impostor{}, "eve", "mallory")
		f.distrust("eve", "mallory")
		for _, n := range honest {
			n.seeAlso(member.Member{ID: "eve", Zone: "x"}, member.Member{ID: "mallory", Zone: "y"})
		}
		time.Sleep(5 * time.Minute)
		alone := 0
		for _, d := range blobs {
			if len(holders(values(honest), d)) < 2 {
				alone++
			}
		}
		if alone > 0 {
			t.Errorf("%d of %d blobs have one real copy; want all to survive the loss of a host", alone, len(blobs))
		}
	})
}

// A staller is an impostor that delays a push for 162 s, within all timeouts. It holds each transfer, and refuses the first two.
type staller struct {
	impostor
	transfers atomic.Int32
	denies    atomic.Bool // the next offer is that of the push
}

func (s *staller) Offer(ctx context.Context, q *copiespb.OfferRequest) (*copiespb.OfferReply, error) {
	if s.denies.Swap(false) {
		return &copiespb.OfferReply{}, nil
	}
	return s.impostor.Offer(ctx, q)
}

func (s *staller) Store(stream grpc.ClientStreamingServer[copiespb.StoreRequest, copiespb.StoreReply]) error {
	if err := sleep.For(stream.Context(), 54*time.Second); err != nil {
		return err
	}
	if s.transfers.Add(1) < 3 {
		s.denies.Store(true)
		return stream.SendAndClose(&copiespb.StoreReply{Status: copiespb.StoreReply_STATUS_BUSY})
	}
	return s.impostor.Store(stream)
}

// fillCache stores a cached blob that displaces all others, as a pull does.
func (n *node) fillCache(ctx context.Context) error {
	raw := data(99, mebi)
	return n.store.Put(ctx, oci.FromBytes(oci.SHA256, raw), raw, blobstore.Origin{})
}

// startPush uploads a blob, and replicates it in the background. It links the blob only after a success. pushed gets the result.
func (n *node) startPush(ctx context.Context, raw []byte) (d oci.Digest, pushed chan error) {
	d, pushed = n.upload(raw, oci.SHA256), make(chan error, 1)
	n.farm.catalog.setLinked(d, false)
	go func() {
		err := n.Replicate(ctx, d, nil)
		n.farm.catalog.setLinked(d, err == nil)
		pushed <- err
	}()
	return d, pushed
}

// A client pushes through an honest ordinary member that is no replica node. While the liars delay the push, that member gives up
// its copy, and the other honest nodes demote theirs because the link is still missing.
func TestADelayedPushSucceedsOnlyWithARealCopy(t *testing.T) {
	for name, c := range map[string]struct {
		ring      []string
		minCopies int
	}{
		"two liars":              {[]string{"trusted", "eve", "mallory"}, 2},
		"one liar, min_copies 1": {[]string{"trusted", "other", "mallory"}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFarm(t, 0, func(cfg *Config) { cfg.MinCopies = c.minCopies }, func(_ string, cfg *blobstore.Config) { cfg.MaxBytes = mebi })
				honest := f.build("pusher", "trusted", "other", "more")
				for _, id := range []string{"eve", "mallory"} {
					f.open(id, tempDir(t))
				}
				f.distrust("pusher", "other", "more", "eve", "mallory")
				f.setRing(append(c.ring, "pusher")...)
				raw := findBlob(1000, func(d oci.Digest) bool { return !slices.Contains(f.replicaNodes(d), honest["pusher"]) })
				for _, id := range []string{"eve", "mallory"} {
					f.node(id).serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, &staller{}) })
				}
				d, pushed := honest["pusher"].startPush(t.Context(), raw)

				time.Sleep(20 * time.Second)
				for _, id := range holders(values(honest), d) { // so the copies last until the pusher has given up its own
					if id != "pusher" {
						f.offer(t, id, d)
					}
				}
				time.Sleep(140 * time.Second)
				for _, n := range honest {
					if err := n.fillCache(t.Context()); err != nil {
						t.Fatal(err)
					}
				}
				if err := <-pushed; err != nil {
					return
				}
				if !slices.ContainsFunc(values(honest), func(n *node) bool { _, err := n.store.Stat(d); return err == nil }) {
					t.Error("Replicate = nil, and no honest node has the blob; want an error or a real copy")
				}
			})
		})
	}
}

// fill has mallory take all space for hosted blobs on the target with one blob, and offer it again until ctx ends.
func (f *farm) fill(ctx context.Context, t *testing.T, target string, size int) {
	t.Helper()
	raw := data(99, size)
	d := oci.FromBytes(oci.SHA256, raw)
	f.catalog.setLinked(d, false)
	if got := f.send(t, target, raw); got != copiespb.StoreReply_STATUS_STORED {
		t.Fatalf("Store = %v; want STORED", got)
	}
	client := f.attacker(target)
	go func() {
		for sleep.For(ctx, linkWithin/2) == nil {
			_, _ = client.Offer(ctx, &copiespb.OfferRequest{Digests: []string{d.String()}})
		}
	}()
}

// An honest farm with full nodes looks the same, so its pushes and drains fail too.
// Mallory has no join token. It fills all nodes except a, and confirms every blob.
func TestAMemberThatFillsTheDisksLeavesNoBlobOnOneHost(t *testing.T) {
	for _, how := range []string{"push", "drain"} {
		t.Run(how, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFarm(t, 0, nil, func(_ string, c *blobstore.Config) { c.MaxHosted = mebi })
				honest := f.build("a", "b", "c", "d")
				f.openLiars(impostor{}, "mallory")
				f.distrust("mallory")
				f.setRing("a", "b", "c", "d", "mallory")
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				for _, id := range []string{"b", "c", "d"} {
					f.fill(ctx, t, id, mebi)
				}
				d := honest["a"].upload(data(1, 1000), oci.SHA256)
				var err error
				if how == "push" {
					err = honest["a"].Replicate(ctx, d, nil)
				} else {
					old := f.open("old", tempDir(t))
					f.put(data(1, 1000), old)
					_, err = old.handOver(ctx)
				}
				if got := holders(values(honest), d); err == nil && len(got) < 2 {
					t.Errorf("the %s succeeds with the blob on %v; want an error or two real copies", how, got)
				}
			})
		})
	}
}

// blobsWithHashOf returns an odd number of tiny blobs whose summary has the same hash as that of d. It solves the linear equations
// by Gaussian elimination.
func blobsWithHashOf(d oci.Digest) (blobs [][]byte) {
	type row struct {
		hash  uint64
		seeds big.Int // one bit for each blob
	}
	var basis [64]*row
	reduce := func(r *row) *row {
		for r.hash != 0 && basis[bits.Len64(r.hash)-1] != nil {
			b := basis[bits.Len64(r.hash)-1]
			r.hash ^= b.hash
			r.seeds.Xor(&r.seeds, &b.seeds)
		}
		return r
	}
	for seed := 1000; ; seed++ {
		next := &row{hash: summaryOf(oci.FromBytes(oci.SHA256, data(uint64(seed), 8))).hash}
		next.seeds.SetBit(&next.seeds, seed, 1)
		if reduce(next).hash != 0 {
			basis[bits.Len64(next.hash)-1] = next
			continue
		}
		want := reduce(&row{hash: summaryOf(d).hash})
		want.seeds.Xor(&want.seeds, &next.seeds)
		blobs = nil
		for i := range want.seeds.BitLen() {
			if want.seeds.Bit(i) == 1 {
				blobs = append(blobs, data(uint64(i), 8))
			}
		}
		if want.hash == 0 && len(blobs)%2 == 1 {
			return blobs
		}
	}
}

// Node b reboots during a push. Mallory then sends a and b tiny blobs that make their summaries equal.
func TestAMemberCannotHideAMissingCopyFromComparisons(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b")
		f.openLiars(impostor{}, "mallory")
		f.distrust("mallory")
		f.setRing("a", "b", "mallory")
		all["b"].stop()
		d := all["a"].upload(data(1, 1000), oci.SHA256)
		if err := all["a"].Replicate(t.Context(), d, nil); err != nil {
			t.Fatal(err)
		}
		all["b"] = all["b"].restart()
		targets := make(map[oci.Digest]string)
		for i, raw := range blobsWithHashOf(d) {
			sent, target := oci.FromBytes(oci.SHA256, raw), []string{"b", "a"}[i%2]
			f.catalog.setLinked(sent, false)
			f.send(t, target, raw)
			targets[sent] = target
		}
		for range 130 {
			time.Sleep(linkWithin / 2)
			for sent, target := range targets {
				f.offer(t, target, sent)
			}
		}
		if !all["b"].has(d) {
			t.Errorf("after 65 minutes the blob is only on a, which counts %d blobs with too few copies; want it on b too", all["a"].Stats().BelowCopies)
		}
	})
}

// holdPlace begins an upload to the target and sends only empty messages, until ctx ends or the target refuses it.
func holdPlace(ctx context.Context, target copiespb.CopiesClient) {
	stream, err := target.Store(ctx)
	if err == nil {
		err = stream.SendMsg(head(&copiespb.StoreRequest_Head{Algorithm: "sha256"}))
	}
	for err == nil && sleep.For(ctx, 5*time.Second) == nil {
		err = stream.SendMsg(&copiespb.StoreRequest{})
	}
}

func TestIdleUploadsOfOneMemberStopNoRepairs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c")
		f.open("mallory", tempDir(t))
		f.distrust("mallory")
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		for id := range all {
			for range 8 {
				go holdPlace(ctx, f.attacker(id))
			}
		}
		synctest.Wait()
		d := f.put(data(1, mebi+1), all["a"])
		time.Sleep(30 * time.Minute)
		if got := f.holders(d); len(got) != 3 {
			t.Errorf("after 30 minutes the blob is on %v; want it on a, b and c", got)
		}
	})
}

// A client pushes through an honest ordinary member. Mallory has no join token. It delays the push until the other replica node has
// demoted its copy, and then fills that node. No node has refused the blob, so mallory counts as one of two holders.
func TestAMemberThatFillsTheDisksDuringAPushLeavesNoBlobOnOneHost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, func(_ string, c *blobstore.Config) { c.MaxBytes, c.MaxHosted = mebi, mebi })
		honest := f.build("pusher", "a", "b", "c")
		f.openLiars(&staller{}, "mallory")
		f.distrust("pusher", "mallory")
		f.setRing("pusher", "a", "b", "c", "mallory")
		var replicas []string
		raw := findBlob(1000, func(d oci.Digest) bool {
			replicas = sortedIDs(f.replicaNodes(d))
			return slices.Contains(replicas, "pusher") && slices.Contains(replicas, "mallory")
		})
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		for _, id := range []string{"a", "b", "c"} {
			if id != replicas[0] {
				f.fill(ctx, t, id, mebi)
			}
		}
		d, pushed := honest["pusher"].startPush(ctx, raw)
		for time.Sleep(time.Second); honest[replicas[0]].has(d) && len(pushed) == 0; {
			time.Sleep(100 * time.Millisecond)
		}
		if len(pushed) == 0 {
			pulled := data(98, mebi) // displaces the demoted copy; mallory can cause such pulls
			if err := honest[replicas[0]].store.Put(ctx, oci.FromBytes(oci.SHA256, pulled), pulled, blobstore.Origin{}); err != nil {
				t.Fatal(err)
			}
			f.fill(ctx, t, replicas[0], mebi)
		}
		if err := <-pushed; err != nil {
			return
		}
		time.Sleep(3 * time.Hour)
		if got := holders(values(honest), d); len(got) < 2 {
			t.Errorf("3 hours after a successful push, the blob is on %v; want an error or two real copies", got)
		}
	})
}

// Node b reboots during a push, and mallory makes the summaries of a and b equal. Mallory is before a on the ring, so a waits for
// mallory to repair the blob. The next comparison finds equal summaries and ends that wait.
func TestAMemberThatIsFirstOnTheRingHidesNoMissingCopyForGood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b")
		f.openLiars(impostor{}, "mallory")
		f.distrust("mallory")
		f.setRing("a", "b", "mallory")
		raw := findBlob(1000, func(d oci.Digest) bool { return f.order(d)[0].id == "mallory" })
		all["b"].stop()
		d := all["a"].upload(raw, oci.SHA256)
		if err := all["a"].Replicate(t.Context(), d, nil); err != nil {
			t.Fatal(err)
		}
		all["b"] = all["b"].restart()
		time.Sleep(20 * time.Second) // mallory need not be faster than the first comparison
		sent := make(map[string][]string)
		for i, raw := range blobsWithHashOf(d) {
			junk, target := oci.FromBytes(oci.SHA256, raw), []string{"b", "a"}[i%2]
			f.catalog.setLinked(junk, false)
			f.send(t, target, raw)
			sent[target] = append(sent[target], junk.String())
		}
		for end := time.Now().Add(12 * time.Hour); time.Now().Before(end); time.Sleep(linkWithin / 2) {
			for target, digests := range sent {
				if _, err := f.attacker(target).Offer(t.Context(), &copiespb.OfferRequest{Digests: digests}); err != nil {
					t.Fatal(err)
				}
			}
		}
		if !all["b"].has(d) {
			t.Errorf("after 12 hours the blob is only on a, and %d blobs count as having too few copies; want it on b too",
				all["a"].Stats().BelowCopies+all["b"].Stats().BelowCopies)
		}
	})
}

// With a join token, the attacker is two members with zones of their own. A trusted node drains, and its host is removed at once.
// The other trusted nodes are up and have space.
func TestADrainLeavesMinCopiesOnTrustedNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		honest := f.build("old", "a", "b", "c")
		f.openLiars(impostor{}, "eve", "mallory")
		f.distrust("eve", "mallory")
		liars := []member.Member{{ID: "eve", Zone: "x"}, {ID: "mallory", Zone: "y"}}
		for _, n := range honest {
			n.seeAlso(liars...)
		}
		old := honest["old"]
		blobs := f.putMany(func(oci.Digest) []*node { return []*node{old} })
		time.Sleep(30 * time.Minute)

		f.setRing("a", "b", "c")
		slices.Reverse(liars) // seeAlso remembers a ring by its arguments
		for _, n := range honest {
			n.seeAlso(liars...)
		}
		if left, err := old.handOver(t.Context()); left > 0 {
			t.Fatalf("HandOver = %d, %v; want no blob left", left, err)
		}
		old.stop()
		delete(honest, "old")
		alone := slices.DeleteFunc(slices.Clone(blobs), func(d oci.Digest) bool { return len(holders(values(honest), d)) >= 2 })
		if len(alone) > 0 {
			t.Errorf("after the drain, %d of %d blobs have one real copy; want two on trusted nodes", len(alone), len(blobs))
		}
	})
}

// All nodes are honest and have space. The third replica takes 25 s, and the node of the second one reboots meanwhile.
func TestALongPushSurvivesTheRebootOfOneReplicaNode(t *testing.T) {
	for name, ordinary := range map[string]bool{"only trusted nodes": false, "one ordinary member": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFarm(t, 6, nil, nil)
				raw := data(1, 1000)
				nodes := f.order(oci.FromBytes(oci.SHA256, raw))
				if ordinary {
					f.distrust(nodes[2].id)
				}
				nodes[2].serve(nil, grpc.StreamInterceptor(func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
					time.Sleep(25 * time.Second)
					return next(srv, s)
				}))
				time.AfterFunc(10*time.Second, nodes[1].stop)
				if err := nodes[0].Replicate(t.Context(), nodes[0].upload(raw, oci.SHA256), nil); err != nil {
					t.Errorf("Replicate = %v; want success, because two nodes have the blob and three others have space", err)
				}
			})
		})
	}
}

// With a join token, the attacker is two members with zones of their own. They fill all trusted nodes except a.
// The honest ordinary members d and e have space.
func TestTwoLyingMembersThatFillTrustedNodesLeaveADrainedBlobOneRealCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, func(_ string, c *blobstore.Config) { c.MaxHosted = mebi })
		honest := f.build("a", "b", "c", "d", "e")
		old := f.open("old", tempDir(t))
		f.openLiars(impostor{}, "eve", "mallory")
		f.distrust("d", "e", "eve", "mallory")
		for _, n := range append(values(honest), old) {
			n.seeAlso(member.Member{ID: "eve", Zone: "x"}, member.Member{ID: "mallory", Zone: "y"})
		}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		f.fill(ctx, t, "b", mebi)
		f.fill(ctx, t, "c", mebi)
		blobs := f.putMany(func(oci.Digest) []*node { return []*node{old} })
		if left, err := old.handOver(ctx); left > 0 {
			t.Fatalf("HandOver = %d, %v; want no blob left", left, err)
		}
		for _, d := range blobs {
			if !honest["a"].has(d) || !old.has(d) {
				t.Errorf("after the drain, %s is on %v; want it on the trusted node a, and still on the drained node", d, f.holders(d))
			}
		}
	})
}

// With a join token, the attacker is four members. They confirm every blob, and hold uploads to the honest nodes open.
func TestIdleUploadsOfFourMembersStopNoRepairFromATrustedNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		honest := f.build("a", "b", "c")
		liars := []member.Member{{ID: "eve", Zone: "x"}, {ID: "mallory", Zone: "y"}, {ID: "trudy", Zone: "z"}, {ID: "oscar", Zone: "w"}}
		f.distrust("eve", "mallory", "trudy", "oscar")
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		for _, m := range liars {
			liar := f.open(m.ID, tempDir(t))
			liar.serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, impostor{}) })
			for id := range honest {
				conn, err := liar.conn(id)
				if err != nil {
					t.Fatal(err)
				}
				for range 8 {
					go holdPlace(ctx, copiespb.NewCopiesClient(conn))
				}
			}
			synctest.Wait()
		}
		for _, n := range honest {
			n.seeAlso(liars...)
		}
		raw := findBlob(mebi+1, func(d oci.Digest) bool { return honest["a"].View().Replicas(d, 1, f.trusted)[0] == "a" })
		d := honest["a"].upload(raw, oci.SHA256)
		if err := honest["a"].Replicate(ctx, d, nil); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Hour)
		if got := holders(values(honest), d); len(got) < 2 {
			t.Errorf("during the attack, the blob is on %v; want two real copies", got)
		}
	})
}
