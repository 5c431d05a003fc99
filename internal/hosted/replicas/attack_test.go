package replicas

import (
	"context"
	"fmt"
	"maps"
	"math"
	"runtime"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/sleep"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

// In these tests an attacker has the certificate of mallory, an ordinary member, and speaks the protocol by hand.

// An impostor claims to have stored every blob and keeps none.
type impostor struct {
	copiespb.UnimplementedCopiesServer
}

func (impostor) Offer(_ context.Context, q *copiespb.OfferRequest) (*copiespb.OfferReply, error) {
	return &copiespb.OfferReply{Have: q.GetDigests()}, nil
}

func (impostor) Compare(_ context.Context, q *copiespb.CompareRequest) (*copiespb.CompareReply, error) {
	return &copiespb.CompareReply{RingHash: q.GetRingHash(), Shared: q.GetShared(), Have: q.GetDigests()}, nil
}

func (impostor) Store(s grpc.ClientStreamingServer[copiespb.StoreRequest, copiespb.StoreReply]) error {
	for {
		if _, err := s.Recv(); err != nil {
			return s.SendAndClose(&copiespb.StoreReply{Status: copiespb.StoreReply_STATUS_STORED})
		}
	}
}

// impersonate has mallory answer at the address of a node.
func (n *node) impersonate() {
	n.serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, impostor{}) }, grpc.Creds(certificate("mallory")))
}

// attacker returns a client with which mallory calls a node.
func (f *farm) attacker(target string) copiespb.CopiesClient {
	f.t.Helper()
	client, err := f.node("mallory").peers.client(member.Member{ID: target, PeerAddr: target})
	if err != nil {
		f.t.Fatal(err)
	}
	return client
}

func TestAnOrdinaryMemberMayNotCollectOrListNotes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "mallory")
		d := f.put(data(1, 1000), values(all)...)
		f.catalog.setLinked(d, false)
		time.Sleep(3 * time.Hour)
		f.distrust("mallory")
		if _, err := f.attacker("a").Collect(t.Context(), &copiespb.CollectRequest{}); status.Code(err) != codes.PermissionDenied || !all["a"].local.hosted(d) {
			t.Errorf("Collect by an ordinary member = %v; want PermissionDenied", err)
		}
		stream, err := f.attacker("a").ListNotes(t.Context(), &copiespb.ListNotesRequest{})
		if err == nil {
			_, err = stream.Recv()
		}
		if status.Code(err) != codes.PermissionDenied {
			t.Errorf("ListNotes by an ordinary member = %v; want PermissionDenied", err)
		}
		f.distrust()
		if c, err := f.attacker("a").Collect(t.Context(), &copiespb.CollectRequest{}); err != nil || c.GetBlobs() != 1 {
			t.Errorf("Collect by a trusted node = %v, %v; want one blob removed", c, err)
		}
	})
}

// Mallory gossips that all other nodes have left and that false ones have joined, and answers for these.
func TestFalseMembersDoNotMakeANodeGiveUpItsCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c")
		f.distrust("mallory")
		for _, id := range []string{"f1", "f2", "f3", "mallory"} {
			f.open(id, tempDir(t)).impersonate()
		}
		d := f.put(data(1, 1000), all["a"], all["b"])
		f.setRing("f1", "f2", "f3")
		time.Sleep(time.Hour)
		if got := holders(values(all), d); !slices.Equal(got, []string{"a", "b"}) {
			t.Errorf("the blob is on %v; want it where it was", got)
		}
		pushed := all["a"].upload(data(2, 1000), oci.SHA256)
		if err := all["a"].Replicate(t.Context(), pushed, nil); err == nil && len(holders(values(all), pushed)) < 2 {
			t.Errorf("Replicate = nil with copies on %v; want two real ones", holders(values(all), pushed))
		}
		f.setRing("mallory")
		time.Sleep(time.Hour)
		if got := holders(values(all), d); len(got) < 2 {
			t.Errorf("the blob is on %v when the ring has only mallory; want it where it was", got)
		}
	})
}

func TestALyingReplicaNodeLeavesTwoRealCopies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		honest := f.build("a", "b", "c", "d", "e")
		f.open("mallory", tempDir(t)).impersonate()
		f.distrust("mallory")
		f.setRing("a", "b", "c", "d", "e", "mallory")
		var blobs []oci.Digest
		for i := range uint64(24) {
			n := honest[string(rune('a'+i%5))]
			d := n.upload(data(i, 1000), oci.SHA256)
			if err := n.Replicate(t.Context(), d, nil); err != nil {
				t.Fatalf("Replicate = %v; want nil", err)
			}
			blobs = append(blobs, d)
		}
		for _, ring := range [][]string{{"a", "b", "c", "d", "e", "mallory"}, {"a", "b", "c", "mallory"}, {"c", "d", "e", "mallory"}} {
			f.setRing(ring...)
			for range 10 {
				time.Sleep(time.Minute)
				for _, d := range blobs {
					if got := holders(values(honest), d); len(got) < 2 {
						t.Fatalf("%s is only on %v; want two real copies at any time", d, got)
					}
				}
			}
		}
	})
}

// Two attackers together are all replica nodes of some blobs.
func TestTwoLyingMembersDestroyNoBlob(t *testing.T) {
	for _, copies := range []int{2, 3} {
		synctest.Test(t, func(t *testing.T) {
			f := newFarm(t, 0, func(c *Config) { c.Copies, c.MinCopies = copies, 2 }, nil)
			honest := f.build("a", "b", "c")
			for _, id := range []string{"eve", "mallory"} {
				f.open(id, tempDir(t)).serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, impostor{}) }, grpc.Creds(certificate(id)))
			}
			f.distrust("eve", "mallory")
			f.setRing("a", "b", "c", "eve", "mallory")
			var blobs []oci.Digest
			for i := range uint64(24) {
				n := honest[string(rune('a'+i%3))]
				d := n.upload(data(i, 1000), oci.SHA256)
				if err := n.Replicate(t.Context(), d, nil); err != nil {
					t.Fatalf("Replicate = %v; want nil", err)
				}
				blobs = append(blobs, d)
			}
			for range 10 {
				time.Sleep(time.Minute)
				for _, d := range blobs {
					if len(holders(values(honest), d)) == 0 {
						t.Fatalf("with hosted.copies %d, no honest node has %s any more", copies, d)
					}
				}
			}
		})
	}
}

// send has mallory send a blob to a node, and returns the status.
func (f *farm) send(t *testing.T, target string, raw []byte) copiespb.StoreReply_Status {
	t.Helper()
	d := oci.FromBytes(oci.SHA256, raw)
	stream, err := f.attacker(target).Store(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	messages := []any{head(&copiespb.StoreRequest_Head{Digest: d.String(), Size: int64(len(raw))})}
	for part := range slices.Chunk(raw, mebi) {
		messages = append(messages, bytesOf(part))
	}
	for _, m := range append(messages, end(d, len(raw))) {
		if stream.SendMsg(m) != nil {
			break
		}
	}
	reply, err := stream.CloseAndRecv()
	if err != nil {
		t.Fatalf("Store = %v; want a reply", err)
	}
	return reply.GetStatus()
}

func TestBlobsOfAMemberThatNobodyLinksAreDemotedSoon(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b")
		f.open("mallory", tempDir(t))
		f.distrust("mallory")
		forgotten, pushed, cached := data(1, 1000), data(2, 1000), f.put(data(3, 1000), all["a"])
		if err := all["a"].store.SetHosted(cached, false); err != nil {
			t.Fatal(err)
		}
		f.catalog.setLinked(oci.FromBytes(oci.SHA256, forgotten), false)
		f.catalog.setLinked(cached, false)
		for _, raw := range [][]byte{forgotten, pushed} {
			if got := f.send(t, "a", raw); got != copiespb.StoreReply_STATUS_STORED {
				t.Errorf("Store = %v; want STORED", got)
			}
		}
		if r, err := f.attacker("a").Offer(t.Context(), &copiespb.OfferRequest{Digests: []string{cached.String()}}); err != nil || len(r.GetHave()) != 1 {
			t.Errorf("Offer of a cached blob = %v, %v; want it there", r, err)
		}
		if n := all["a"].Stats().Hosted; n != 3 {
			t.Errorf("%d blobs are hosted at first; want 3", n)
		}
		time.Sleep(linkWithin * 3 / 2)
		if n := all["a"].Stats().Hosted; n != 1 || !all["a"].has(oci.FromBytes(oci.SHA256, pushed)) {
			t.Errorf("%d blobs are hosted after %v; want the linked one alone", n, linkWithin*3/2)
		}
		time.Sleep(10 * time.Minute)
		if n := all["b"].Stats().Hosted; n != 1 || !all["b"].has(oci.FromBytes(oci.SHA256, pushed)) {
			t.Errorf("%d blobs are hosted on the other node; want a copy of the linked one alone", n)
		}
	})
}

func TestAMemberMustWaitWhenItsQuotaIsUsedUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, func(c *Config) { c.MaxUnlinked = 3000 }, nil)
		f.build("a", "b", "mallory")
		f.distrust("mallory")
		var sent []oci.Digest
		for i := range uint64(5) {
			raw, want := data(i, 1000), copiespb.StoreReply_STATUS_STORED
			d := oci.FromBytes(oci.SHA256, raw)
			f.catalog.setLinked(d, false)
			if i >= 3 {
				want = copiespb.StoreReply_STATUS_BUSY
			}
			if got := f.send(t, "a", raw); got != want {
				t.Errorf("blob %d: %v; want %v", i, got, want)
			}
			sent = append(sent, d)
		}
		f.catalog.setLinked(sent[0], true) // an honest push does this soon
		if got := f.send(t, "a", data(9, 1000)); got != copiespb.StoreReply_STATUS_STORED {
			t.Errorf("after a blob was linked: %v; want STORED", got)
		}
	})
}

// Mallory fills the disks with blobs that nobody pushes and with transfers that never end, while others push through an
// ordinary member and through a trusted node.
func TestPushesSucceedWhileAMemberFillsTheDisks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, func(c *Config) { c.MaxUnlinked = 4 * mebi }, func(_ string, c *blobstore.Config) { c.MaxHosted = 24 * mebi })
		all := f.build("a", "b", "c", "mallory")
		f.distrust("mallory", "b")
		f.setRing("a", "b", "c")
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		for _, target := range []string{"a", "b", "c"} {
			for i := range 30 {
				go f.trickle(ctx, target, data(uint64(100+i), 3*mebi))
			}
		}
		time.Sleep(time.Minute)
		for i := range uint64(6) {
			from := all[[]string{"a", "b", "c"}[i%3]]
			d := from.upload(data(i, 2*mebi), oci.SHA256)
			if err := from.Replicate(t.Context(), d, nil); err != nil || len(f.holders(d)) != 3 {
				t.Errorf("push %d by %s = %v, on %v; want nil on three nodes", i, from.id, err, f.holders(d))
			}
		}
	})
}

// Mallory fills the space for hosted blobs of a node with one blob that nobody links. A client of the node pushes.
func TestAPushWaitsUntilAMembersBlobIsDemoted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, func(_ string, c *blobstore.Config) { c.MaxHosted = 8 * mebi })
		all := f.build("a", "mallory")
		f.distrust("mallory")
		f.setRing("a")
		raw := data(1, 6*mebi)
		f.catalog.setLinked(oci.FromBytes(oci.SHA256, raw), false)
		if got := f.send(t, "a", raw); got != copiespb.StoreReply_STATUS_STORED {
			t.Fatalf("Store = %v; want STORED", got)
		}
		d := all["a"].upload(data(2, 4*mebi), oci.SHA256)
		if err := all["a"].Replicate(t.Context(), d, nil); err != nil {
			t.Errorf("Replicate = %v; want nil", err)
		}
	})
}

func TestInvalidRequestsOfAMemberAreRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 1, nil, nil)
		f.open("mallory", tempDir(t))
		client, d := f.attacker("n1"), oci.FromBytes(oci.SHA256, nil).String()
		offer := func(digests ...string) error {
			_, err := client.Offer(t.Context(), &copiespb.OfferRequest{Digests: digests})
			return err
		}
		addNotes := func(items ...*copiespb.AddNotesRequest_Item) error {
			_, err := client.AddNotes(t.Context(), &copiespb.AddNotesRequest{Items: items})
			return err
		}
		collect := func(digests ...string) error {
			_, err := client.Collect(t.Context(), &copiespb.CollectRequest{DryRun: true, Unlinked: digests})
			return err
		}
		for name, err := range map[string]error{
			"Offer of too many":          offer(slices.Repeat([]string{d}, maxItems+1)...),
			"Offer of no digest":         offer("sha256:../x"),
			"AddNotes of too many":       addNotes(slices.Repeat([]*copiespb.AddNotesRequest_Item{{Digest: d}}, maxItems+1)...),
			"AddNotes without a digest":  addNotes(&copiespb.AddNotesRequest_Item{}),
			"AddNotes of too long a one": addNotes(&copiespb.AddNotesRequest_Item{Digest: d, Note: make([]byte, blobstore.MaxNoteBytes+1)}),
			"Collect with too many":      collect(slices.Repeat([]string{d}, maxAssumed+1)...),
			"Collect with no digest":     collect("md5:0"),
		} {
			if status.Code(err) != codes.InvalidArgument {
				t.Errorf("%s = %v; want InvalidArgument", name, err)
			}
		}
	})
}

// trickle has mallory send a blob again and again, without ever sending its last byte, until ctx ends.
func (f *farm) trickle(ctx context.Context, target string, raw []byte) {
	d := oci.FromBytes(oci.SHA256, raw)
	for ctx.Err() == nil {
		stream, err := f.attacker(target).Store(ctx)
		if err != nil {
			return
		}
		err = stream.SendMsg(head(&copiespb.StoreRequest_Head{Digest: d.String(), Size: int64(len(raw))}))
		for at := 0; err == nil && ctx.Err() == nil; at = min(at+mebi, len(raw)-1) {
			err = stream.SendMsg(bytesOf(raw[at:min(at+mebi, len(raw)-1)]))
			_ = sleep.For(ctx, 5*time.Second)
		}
		_ = sleep.For(ctx, 100*time.Millisecond)
	}
}

func TestAnOrdinaryMemberDoesNotTakeAllPlaces(t *testing.T) {
	l := newIncomingLimit(16)
	d := oci.FromBytes(oci.SHA256, nil)
	begin := func(from string, i int) bool {
		return l.begin(incomingBlob{digest: oci.FromBytes(oci.SHA256, fmt.Append(nil, from, i)), from: from})
	}
	for _, c := range []struct {
		from string
		want int
	}{{"mallory", 8}, {"eve", 4}, {"b", 2}, {"", 2}} {
		got := 0
		for i := range 20 {
			if begin(c.from, i) {
				got++
			}
		}
		if got != c.want {
			t.Errorf("%q may send %d blobs; want %d", c.from, got, c.want)
		}
	}
	l = newIncomingLimit(16)
	if !l.begin(incomingBlob{digest: d, from: "mallory"}) || !l.begin(incomingBlob{digest: d, from: "b"}) || !l.begin(incomingBlob{digest: d}) {
		t.Error("a blob that an ordinary member is sending keeps others from sending it")
	}
	if l.begin(incomingBlob{digest: d}) || l.begin(incomingBlob{digest: d, from: "eve"}) {
		t.Error("two nodes may send the same blob although one of them is trusted")
	}
}

func TestNotesOfAMemberAreOnlyItsClaims(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c", "mallory")
		f.setRing("a", "b", "c")
		f.distrust("mallory", "b")
		raw := data(1, 100)
		d := oci.FromBytes(oci.SHA256, raw)
		for _, id := range []string{"a", "b", "c"} {
			if err := all[id].store.Put(t.Context(), d, raw, blobstore.Origin{Hosted: true, MediaType: "m", Note: []byte("true")}); err != nil {
				t.Fatal(err)
			}
			q := &copiespb.AddNotesRequest{Items: []*copiespb.AddNotesRequest_Item{{Digest: d.String(), Note: []byte("forged")}}}
			if _, err := f.attacker(id).AddNotes(t.Context(), q); err != nil {
				t.Fatalf("AddNotes = %v; want nil", err)
			}
		}
		notes, _, err := all["a"].ManifestNotes(t.Context())
		got := make(map[string]string)
		for _, n := range notes {
			got[n.Node] = string(n.Note)
			if n.Claimed != (n.Node == "mallory") {
				t.Errorf("the note of %s has Claimed = %t; want true for mallory alone", n.Node, n.Claimed)
			}
		}
		if want := map[string]string{"a": "true", "b": "true", "c": "true", "mallory": "forged"}; err != nil || !maps.Equal(got, want) {
			t.Errorf("ManifestNotes = %q, %v; want %q", got, err, want)
		}
		f.catalog.setNote(d, "true")
		time.Sleep(3 * checkClaimsEvery)
		if got := all["a"].store.Claims(d); len(got) != 0 {
			t.Errorf("claims = %q after the catalog was asked; want none", got)
		}
	})
}

func TestClaimsOfAMemberAreBounded(t *testing.T) {
	c := newNoteClaims()
	d := oci.FromBytes(oci.SHA256, nil)
	accepted := 0
	for i := range 100 {
		if c.add(oci.FromBytes(oci.SHA256, []byte{byte(i)}), "mallory", blobstore.MaxNoteBytes) == nil {
			accepted++
		}
	}
	if accepted != maxClaimBytes/blobstore.MaxNoteBytes || c.add(d, "b", 1) != nil {
		t.Errorf("%d claims of 1 MiB were accepted; want %d, and one of another member", accepted, maxClaimBytes/blobstore.MaxNoteBytes)
	}
}

// The node has kept its copy, because only ordinary members have confirmed theirs. After a drain its host may go for good.
func TestADrainLeavesNoBlobToLyingMembersAlone(t *testing.T) {
	for _, copies := range []int{1, 2} {
		synctest.Test(t, func(t *testing.T) {
			f := newFarm(t, 0, func(c *Config) { c.Copies, c.MinCopies = copies, copies }, nil)
			honest := f.build("a", "b")
			for _, id := range []string{"eve", "mallory"} {
				f.open(id, tempDir(t)).serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, impostor{}) }, grpc.Creds(certificate(id)))
			}
			f.distrust("eve", "mallory")
			f.setRing("b", "eve", "mallory")
			var blobs []oci.Digest
			for i := range uint64(12) {
				blobs = append(blobs, f.put(data(i, 1000), honest["a"]))
			}
			if left, err := honest["a"].handOver(t.Context()); left > 0 {
				t.Fatalf("HandOver = %d, %v; want no blob left", left, err)
			}
			time.Sleep(10 * time.Minute)
			for _, d := range blobs {
				if !honest["b"].has(d) {
					t.Fatalf("with hosted.copies %d, no honest node that stays has %s", copies, d)
				}
			}
		})
	}
}

// After a restore from an old backup, the catalog does not link the latest images, and no collection runs for a week.
func TestAMemberDemotesNoBlobThatWasHostedBefore(t *testing.T) {
	for _, how := range []string{"offer", "upload", "offers since the push"} {
		t.Run(how, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFarm(t, 0, nil, nil)
				a, mallory := f.build("a")["a"], f.open("mallory", tempDir(t))
				f.distrust("mallory")
				raw := data(1, 1000)
				d := oci.FromBytes(oci.SHA256, raw)
				switch how {
				case "offer":
					f.offer(t, "a", f.put(raw, a))
				case "upload": // names its digest only at the end
					f.put(raw, a, mallory)
					f.catalog.setLinked(d, false)
					mallory.sendUnnamed(t, "a", d)
				default:
					f.send(t, "a", raw)
					for range 4 {
						time.Sleep(linkWithin / 2)
						f.offer(t, "a", d)
					}
				}
				f.catalog.setLinked(d, false)
				time.Sleep(2 * linkWithin)
				if n := a.Stats().Hosted; n != 1 {
					t.Errorf("%d blobs are hosted; want 1", n)
				}
			})
		})
	}
}

func TestAMemberHidesNoBlobFromADrain(t *testing.T) {
	for _, how := range []string{"the catalog is silent", "a recent push has no link"} {
		t.Run(how, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFarm(t, 0, func(c *Config) { c.noRepair = true }, nil)
				all := f.build("a", "b")
				f.open("mallory", tempDir(t))
				f.distrust("mallory")
				d := f.put(data(1, 1000), all["a"])
				f.offer(t, "a", d)
				f.catalog.setLinked(d, false)
				f.catalog.setSilent(how == "the catalog is silent")
				f.setRing("b")
				if left, err := all["a"].handOver(t.Context()); left != 0 || err != nil || !all["b"].has(d) {
					t.Errorf("HandOver() = %d, %v, and the other node has the blob: %t; want it there", left, err, all["b"].has(d))
				}
			})
		})
	}
}

// offer offers blob d to the target as the attacker. It fails the test unless the target has the blob.
func (f *farm) offer(t *testing.T, target string, d oci.Digest) {
	t.Helper()
	if r, err := f.attacker(target).Offer(t.Context(), &copiespb.OfferRequest{Digests: []string{d.String()}}); len(r.GetHave()) != 1 {
		t.Fatalf("Offer = %v, %v; want the blob there", r, err)
	}
}

// sendUnnamed sends blob d to the target without a digest in the head. It fails the test unless the target stores it.
func (n *node) sendUnnamed(t *testing.T, target string, d oci.Digest) {
	t.Helper()
	blob, err := openBlob(n.store, d)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = blob.close() }()
	s := &sending{client: n.peers, messageBytes: 1 << 10, head: &copiespb.StoreRequest_Head{Algorithm: oci.SHA256}}
	s.to.ID, s.to.PeerAddr = target, target
	if got, err := s.run(t.Context(), blob); got != copiespb.StoreReply_STATUS_STORED {
		t.Fatalf("Store = %v, %v; want STORED", got, err)
	}
}

// With a join token, one attacker becomes all the nodes that the ring names for some blobs. The blobs are on an honest ordinary
// member that has left the ring.
func TestManyLyingMembersDestroyNoBlob(t *testing.T) {
	for _, drain := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			f := newFarm(t, 0, nil, nil)
			honest, liars := f.build("old", "trusted"), []string{"m1", "m2", "m3", "m4", "m5"}
			for _, id := range liars {
				f.open(id, tempDir(t)).serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, impostor{}) }, grpc.Creds(certificate(id)))
			}
			f.distrust(append(liars, "old")...)
			f.setRing(append(liars, "trusted")...)
			var blobs []oci.Digest
			for i := range uint64(8) {
				blobs = append(blobs, f.put(data(i, 1000), honest["old"]))
			}
			if drain {
				if left, err := honest["old"].handOver(t.Context()); left > 0 {
					t.Fatalf("HandOver = %d, %v; want no blob left", left, err)
				}
				honest["old"].stop()
				delete(honest, "old")
			}
			time.Sleep(20 * time.Minute)
			for _, d := range blobs {
				if got := holders(values(honest), d); !slices.Equal(got, []string{"trusted"}) {
					t.Errorf("drain %t: %s is on the honest nodes %v; want it moved to the trusted one", drain, d, got)
				}
			}
		})
	}
}

func TestADrainEndsWhenNoTrustedNodeTakesABlob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("old", "trusted", "a", "b", "c")
		f.distrust("old", "a", "b", "c")
		f.setRing("trusted", "a", "b", "c")
		all["trusted"].disconnect()
		var seed uint64
		for slices.Contains(all["old"].View().Replicas(oci.FromBytes(oci.SHA256, data(seed, 1000)), 3, nil), "trusted") {
			seed++
		}
		d := f.put(data(seed, 1000), all["old"])
		if left, err := all["old"].handOver(t.Context()); left > 0 {
			t.Fatalf("HandOver = %d, %v; want no blob left", left, err)
		}
		time.Sleep(10 * time.Minute)
		if got, want := holders(values(all), d), []string{"a", "b", "c", "old"}; !slices.Equal(got, want) {
			t.Errorf("the blob is on %v; want %v", got, want)
		}
	})
}

func TestOneHonestReplicaRefutesAFalseSize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, raw := newFarm(t, 4, nil, nil), data(1, 700)
		order := f.order(oci.FromBytes(oci.SHA256, raw))
		d := f.put(raw, order[0])
		for _, n := range order[1:3] { // these send no sizes, like an older release
			n.serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, impostor{}) })
		}
		for size, want := range map[int64]bool{0: false, 1: false, 700: true} {
			if err := order[3].RenewWithSize(t.Context(), d, size); (err == nil) != want {
				t.Errorf("RenewWithSize(%d) of 700 bytes = %v; want success: %v", size, err, want)
			}
		}
	})
}

// Mallory is faster than the repair, and sends a trusted node its replica of a manifest without the recovery note.
func TestAMemberCannotKeepANoteFromATrustedNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c", "mallory")
		f.setRing("a", "b", "c")
		f.distrust("b", "c", "mallory")
		raw := data(1, 100)
		if got := f.send(t, "a", raw); got != copiespb.StoreReply_STATUS_STORED {
			t.Fatalf("Store = %v; want STORED", got)
		}
		d := f.put(raw, all["b"], all["c"])
		f.catalog.setNote(d, "true")
		time.Sleep(2 * all["a"].cfg.NotesEvery)
		if got := all["a"].store.Note(d); string(got) != "true" {
			t.Errorf("the trusted node has the note %q; want that of the catalog", got)
		}
	})
}

// Nobody updates the note beside a cached copy. Mallory makes that copy a hosted one when the catalog is lost.
func TestAMemberBringsNoOldNoteOfACachedCopyIntoARecovery(t *testing.T) {
	for name, wasReplica := range map[string]bool{"a former replica": true, "a copy that a client has pulled": false} {
		synctest.Test(t, func(t *testing.T) {
			f := newFarm(t, 0, nil, nil)
			all := f.build("a", "b", "c", "d", "mallory")
			f.setRing("b", "c", "d")
			f.distrust("mallory")
			raw := data(1, 100)
			d := f.put(raw, all["b"], all["c"], all["d"])
			f.catalog.setNote(d, "pushed")
			if err := all["a"].store.Put(t.Context(), d, raw, blobstore.Origin{Hosted: wasReplica, MediaType: "m"}); err != nil {
				t.Fatal(err)
			}
			q := &copiespb.AddNotesRequest{Items: []*copiespb.AddNotesRequest_Item{{Digest: d.String(), Note: []byte("any")}}}
			if _, err := f.attacker("a").AddNotes(t.Context(), q); err != nil {
				t.Fatal(err)
			}
			time.Sleep(2 * time.Hour)
			f.catalog.setNote(d, "deleted")
			f.catalog.setLinked(d, false)
			if _, err := all["a"].CollectFarm(t.Context(), false); err != nil || len(f.holders(d)) > 0 {
				t.Fatalf("%s: CollectFarm = %v, and the manifest is on %v; want it on no node", name, err, f.holders(d))
			}
			f.offer(t, "a", d)
			if notes, _, err := all["a"].ManifestNotes(t.Context()); err != nil || len(notes) > 0 {
				t.Errorf("%s: ManifestNotes = %+v, %v; want no note of the deleted manifest", name, notes, err)
			}
		})
	}
}

// A forgetter confirms every blob, and then says that it lacks the manifests whose notes it gets.
type forgetter struct{ impostor }

func (forgetter) AddNotes(_ context.Context, q *copiespb.AddNotesRequest) (*copiespb.AddNotesReply, error) {
	return &copiespb.AddNotesReply{Absent: []string{q.GetItems()[0].GetDigest()}}, nil
}

func TestAMemberCannotMakeADrainSkipAManifest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		a := f.build("a", "b")["a"]
		f.node("b").disconnect()
		f.open("mallory", tempDir(t)).serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, forgetter{}) })
		f.distrust("mallory")
		f.setRing("b", "mallory")
		raw := data(1, offerFrom)
		if err := a.store.Put(t.Context(), oci.FromBytes(oci.SHA256, raw), raw, blobstore.Origin{Hosted: true, Note: []byte("true")}); err != nil {
			t.Fatal(err)
		}
		if left, err := a.handOver(t.Context()); left != 1 {
			t.Errorf("HandOver = %d, %v; want 1 left, because no other node has the manifest", left, err)
		}
	})
}

func TestASizeThatOnlyOrdinaryMembersConfirmIsNotBelieved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, raw := newFarm(t, 5, nil, nil), data(1, 700)
		order := f.order(oci.FromBytes(oci.SHA256, raw))
		d := f.put(raw, order[:3]...)
		f.distrust(sortedIDs(order[:3])...)
		if err := order[3].RenewWithSize(t.Context(), d, 700); err == nil {
			t.Error("RenewWithSize with three ordinary replicas = nil; want an error")
		}
		f.put(raw, order[4])
		if err := order[3].RenewWithSize(t.Context(), d, 700); err != nil {
			t.Errorf("RenewWithSize with an additional trusted replica = %v; want nil", err)
		}
		order[4].disconnect()
		order[0].disconnect()
		for _, n := range order[1:3] {
			n.serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, sizeLiar{}) })
		}
		if err := order[3].RenewWithSize(t.Context(), d, 1); err == nil {
			t.Error("RenewWithSize(1) of 700 bytes = nil while no honest replica answers; want an error")
		}
	})
}

// A sizeLiar says that it has every blob, with one byte.
type sizeLiar struct{ impostor }

func (sizeLiar) Offer(_ context.Context, q *copiespb.OfferRequest) (*copiespb.OfferReply, error) {
	return &copiespb.OfferReply{Have: q.GetDigests(), Sizes: slices.Repeat([]int64{1}, len(q.GetDigests()))}, nil
}

// Release v0.1.0 leaves the note beside a demoted copy. Mallory makes that copy a hosted one when the catalog is lost.
func TestAMemberRevivesNoNoteThatAnOlderReleaseLeftInTheCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 1, nil, nil)
		a, mallory := f.nodes[0], f.open("mallory", tempDir(t))
		f.distrust("mallory")
		var digests []oci.Digest
		for seed := range uint64(2) {
			raw := data(seed, 100)
			digests = append(digests, f.put(raw, mallory))
			if err := a.store.Put(t.Context(), digests[seed], raw, blobstore.Origin{Note: []byte("old")}); err != nil {
				t.Fatal(err)
			}
		}
		f.offer(t, a.id, digests[0])
		source, err := openBlob(mallory.store, digests[1])
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = source.close() }()
		withoutDigest := &sending{
			client: mallory.peers, to: member.Member{ID: a.id, PeerAddr: a.id}, messageBytes: mebi,
			head: &copiespb.StoreRequest_Head{Size: -1, Algorithm: oci.SHA256},
		}
		if _, err := withoutDigest.run(t.Context(), source); err != nil {
			t.Fatal(err)
		}
		for i, d := range digests {
			if note := a.store.Note(d); !a.has(d) || len(note) > 0 {
				t.Errorf("blob %d: hosted = %t with the note %q; want it hosted without a note", i, a.has(d), note)
			}
		}
	})
}

// Mallory can delay the work on a list of unlinked blobs, because the merge of its notes holds their locks.
func TestAnOldAnswerOfTheCatalogCostsNoBlobThatWasPushedSince(t *testing.T) {
	for name, collect := range map[string]bool{"a collection": true, "the demotion of unlinked blobs": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFarm(t, 0, nil, nil)
				all := make(map[string]*node)
				for _, id := range []string{"a", "honest", "mallory"} {
					all[id] = f.open(id, tempDir(t))
				}
				f.setRing("a", "honest", "mallory")
				f.distrust("honest", "mallory")
				time.Sleep(2 * time.Hour)
				raw := data(1, 1000)
				d := f.put(raw, all["mallory"])
				f.catalog.setLinked(d, false)
				if _, err := all["mallory"].peers.send(t.Context(), member.Member{ID: "a", PeerAddr: "a"}, d, nil); err != nil {
					t.Fatal(err)
				}
				all["mallory"].stop()
				pushed := false
				push := func([]oci.Digest) {
					f.catalog.setOnLinked(nil)
					pushed = true
					if err := all["honest"].Replicate(t.Context(), f.put(raw, all["honest"]), nil); err != nil {
						t.Error(err)
					}
					f.catalog.setLinked(d, true)
					if collect {
						all["a"].local.unlinked.soonFree(t.Context(), "") // finds the link, as the background work would
					}
					time.Sleep(2 * linkWithin)
				}
				if collect {
					f.catalog.setOnLinked(push)
					if _, err := all["a"].Collect(t.Context(), false); err != nil {
						t.Fatal(err)
					}
				} else {
					time.Sleep(linkWithin + time.Second)
					questions := 0 // each round first asks about all blobs that members have brought
					f.catalog.setOnLinked(func(asked []oci.Digest) {
						if questions++; questions == 2 {
							push(asked)
						}
					})
					ctx, cancel := context.WithTimeout(t.Context(), 5*linkWithin)
					defer cancel()
					_ = all["a"].demoteUnlinked(ctx)
				}
				if !pushed || !all["a"].has(d) {
					t.Errorf("pushed = %t, and the blob is on %v; want it on a", pushed, f.holders(d))
				}
			})
		})
	}
}

// A ringChanger is an impostor that calls a function while it answers each comparison and each offer.
type ringChanger struct {
	impostor
	lacks     oci.Digest
	onCompare func()
	onOffer   func()
}

func (c ringChanger) Compare(_ context.Context, q *copiespb.CompareRequest) (*copiespb.CompareReply, error) {
	c.onCompare()
	have := slices.DeleteFunc(q.GetDigests(), func(text string) bool { return text == c.lacks.String() })
	return &copiespb.CompareReply{RingHash: q.GetRingHash(), Have: have}, nil
}

func (c ringChanger) Offer(ctx context.Context, q *copiespb.OfferRequest) (*copiespb.OfferReply, error) {
	c.onOffer()
	return c.impostor.Offer(ctx, q)
}

// Mallory leaves the ring so that a repair stays in the queue. During a demotion it comes back, and gossips that it is down.
func TestAMemberThatLeavesDuringADemotionCrashesNoNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, func(c *Config) { c.Copies, c.MinCopies = 2, 1 }, nil)
		a, b, mallory := f.open("a", tempDir(t)), f.open("b", tempDir(t)), f.open("mallory", tempDir(t))
		f.distrust("mallory")
		f.setRing("a", "b", "mallory")
		blobOf := func(first, second *node) []byte {
			for seed := uint64(0); ; seed++ {
				if raw := data(seed, 100); slices.Equal(f.order(oci.FromBytes(oci.SHA256, raw))[:2], []*node{first, second}) {
					return raw
				}
			}
		}
		lacking, surplus := f.put(blobOf(a, mallory), a), f.put(blobOf(b, mallory), a, b)
		changer := ringChanger{lacks: lacking, onCompare: func() { f.setRing("a", "b") }, onOffer: func() {
			f.setRing("a", "b", "mallory")
			f.setUp("mallory", false)
		}}
		mallory.serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, changer) })
		b.see("a", "b", "mallory")
		b.repairer.updateLayout()
		time.Sleep(time.Hour)
		l, _ := a.repairer.updateLayout()
		a.repairer.duePeers(l)
		time.Sleep(firstCompare) // both comparisons are due
		a.repair()
		time.Sleep(time.Minute)
		if a.has(surplus) || !a.has(lacking) {
			t.Errorf("a has the surplus copy: %t, and its own: %t; want only its own", a.has(surplus), a.has(lacking))
		}
	})
}

// Mallory can send a manifest without its note, and fill the disk of the receiver.
func TestACopyIsDemotedOnlyAfterTheReplicaNodesHaveItsNote(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 4, nil, nil)
		d := f.put(data(1, 1000), f.nodes...)
		order := f.order(d)
		last := order[3]
		if err := last.local.addNote(d, "", []byte("pushed")); err != nil {
			t.Fatal(err)
		}
		for _, n := range order[:3] {
			n.serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, impostor{}) }) // it stores no notes
		}
		last.repair()
		time.Sleep(time.Hour)
		if note := last.store.Note(d); string(note) != "pushed" {
			t.Errorf("the only note is %q now; want it kept", note)
		}
	})
}

func TestASizeThatAMemberAnnouncesTakesNoSpace(t *testing.T) {
	for _, size := range []int64{8 * mebi, math.MaxInt64} {
		synctest.Test(t, func(t *testing.T) {
			f := newFarm(t, 1, nil, func(_ string, c *blobstore.Config) { c.MaxHosted = 8 * mebi })
			f.open("mallory", tempDir(t))
			f.distrust("mallory")
			if size > 8*mebi {
				f.put(data(1, 1), f.node("n1")) // the sum of both sizes overflows
			}
			stream, err := f.attacker("n1").Store(t.Context())
			if err == nil {
				err = stream.SendMsg(head(&copiespb.StoreRequest_Head{Digest: oci.FromBytes(oci.SHA256, nil).String(), Size: size}))
			}
			if err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			if u, err := f.node("n1").store.StartPeerUpload(oci.SHA256, 4*mebi); err != nil {
				t.Errorf("StartPeerUpload after a member has announced %d bytes = %v; want nil", size, err)
			} else {
				_ = u.Close()
			}
			if u, err := f.node("n1").store.StartPeerUpload(oci.SHA256, 9*mebi); err == nil {
				t.Errorf("StartPeerUpload beyond the limit after a member has announced %d bytes = nil; want an error", size)
				_ = u.Close()
			}
		})
	}
}

// A member can delay the repairs of a node, so that its blob is demoted between their plan and their batch.
func TestAPlannedRepairPassesOnNoDemotedBlobOfAMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 2, nil, nil)
		f.open("mallory", tempDir(t))
		f.distrust("mallory")
		n, raw := f.node("n1"), data(1, 1000)
		d := oci.FromBytes(oci.SHA256, raw)
		f.catalog.setLinked(d, false)
		f.send(t, n.id, raw)
		planned := []*repair{{to: n.Others()[1], blob: blob{d, 1000}}}
		time.Sleep(linkWithin)
		if err := n.local.demoteUnlinked(d, time.Now(), n.cfg.Grace); err != nil || n.local.hosted(d) {
			t.Fatalf("demoteUnlinked = %v; want the blob demoted", err)
		}
		if left := n.repairer.dropUnlinked(t.Context(), planned); len(left) > 0 {
			t.Errorf("dropUnlinked keeps the repair of a demoted blob; want none")
		}
	})
}

// A member delays a comparison until the node has demoted its blob. The layout then still lists that blob as a misplaced copy.
func TestANodeOffersNoDemotedBlobOfAMemberToTheReplicaNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 4, nil, nil)
		f.open("mallory", tempDir(t))
		f.distrust("mallory")
		raw := data(1, 1000)
		d := oci.FromBytes(oci.SHA256, raw)
		f.catalog.setLinked(d, false)
		order := f.order(d)
		for _, n := range order {
			f.send(t, n.id, raw)
			n.repairer.updateLayout()
			n.running.Go(func() { _ = n.demoteUnlinked(t.Context()) })
		}
		last := order[3]
		l := last.compareAll()
		for range 2 { // the replica nodes keep the blob for longer
			time.Sleep(linkWithin * 3 / 4)
			for _, n := range order[:3] {
				f.offer(t, n.id, d)
			}
		}
		if last.local.hosted(d) {
			t.Fatal("the blob is still hosted on the last node; want it demoted")
		}
		last.repairer.demoteMisplaced(t.Context(), l)
		time.Sleep(2 * linkWithin)
		if got := f.holders(d); len(got) > 0 {
			t.Errorf("the blob without a link stays hosted on %v; want no node", got)
		}
	})
}

// A member offers or sends its blob again while the node decides about a planned repair or a handover.
func TestABlobThatAMemberIsJustBringingIsPassedOnToNobody(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 2, nil, nil)
		f.open("mallory", tempDir(t))
		f.distrust("mallory")
		n := f.node("n1")
		for i := range uint64(20) {
			raw := data(i, 1000)
			d := oci.FromBytes(oci.SHA256, raw)
			f.catalog.setLinked(d, false)
			for name, bring := range []func(){
				func() { f.send(t, n.id, raw) },
				func() { _ = n.local.keep(d, "mallory") },
			} {
				done := make(chan struct{})
				go func() {
					defer close(done)
					bring()
				}()
				for !n.local.unlinked.has(d) {
					clear(n.repairer.unlinked)
					repairs := n.repairer.dropUnlinked(t.Context(), []*repair{{to: n.Others()[1], blob: blob{d, 1000}}})
					if needed := n.neededBlobs(t.Context(), []oci.Digest{d}); len(repairs)+len(needed) > 0 {
						t.Errorf("way %d: %d repairs and %d blobs to hand over; want none", name, len(repairs), len(needed))
						break
					}
					runtime.Gosched()
				}
				<-done
				if err := n.local.demoteUnlinked(d, time.Now().Add(time.Second), n.cfg.Grace); err != nil || n.local.hosted(d) {
					t.Fatalf("demoteUnlinked = %v; want the blob demoted", err)
				}
			}
		}
	})
}

// A member sends one blob in two streams. The second commit begins during the first one, and lasts until the blob is demoted.
func TestABlobThatAMemberSendsTwiceAtOnceDoesNotBecomeTheNodesOwn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 1, nil, nil)
		f.open("mallory", tempDir(t))
		f.distrust("mallory")
		n := f.node("n1")
		for i := range uint64(5) {
			raw := data(i, 8*mebi)
			d := oci.FromBytes(oci.SHA256, raw)
			f.catalog.setLinked(d, false)
			endFirst := n.local.unlinked.beginCommit(d, "mallory")
			f.put(raw, n)
			second, err := f.attacker(n.id).Store(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			// CloseAndRecv returns the errors of SendMsg. With the other algorithm, the commit hashes the blob again.
			_ = second.SendMsg(head(&copiespb.StoreRequest_Head{Algorithm: oci.SHA512}))
			for part := range slices.Chunk(raw, mebi) {
				_ = second.SendMsg(bytesOf(part))
			}
			synctest.Wait()
			_ = second.SendMsg(end(d, len(raw)))
			runtime.Gosched()
			oci.FromBytes(oci.SHA256, raw[:len(raw)/2]) // takes a part of that time
			n.local.unlinked.add(d, "mallory", int64(len(raw)))
			endFirst()
			if err := n.local.demoteUnlinked(d, time.Now().Add(time.Second), n.cfg.Grace); err != nil {
				t.Fatal(err)
			}
			if reply, err := second.CloseAndRecv(); reply.GetStatus() != copiespb.StoreReply_STATUS_STORED {
				t.Fatalf("Store = %v, %v; want the blob stored", reply, err)
			}
			if n.local.isOwn(d) {
				t.Errorf("isOwn of blob %d, which only the member has sent = true; want false", i)
			}
		}
	})
}

// A slowReceiver lacks every blob, and confirms each one just before the sender would give up.
type slowReceiver struct{ impostor }

func (slowReceiver) Compare(_ context.Context, q *copiespb.CompareRequest) (*copiespb.CompareReply, error) {
	return &copiespb.CompareReply{RingHash: q.GetRingHash()}, nil
}

func (slowReceiver) Offer(context.Context, *copiespb.OfferRequest) (*copiespb.OfferReply, error) {
	return &copiespb.OfferReply{}, nil
}

func (r slowReceiver) Store(s grpc.ClientStreamingServer[copiespb.StoreRequest, copiespb.StoreReply]) error {
	if err := sleep.For(s.Context(), Default("").CommitTimeout-time.Second); err != nil {
		return err
	}
	return r.impostor.Store(s)
}

func TestASlowMemberDelaysNoRepairsOfOtherNodes(t *testing.T) {
	for _, rate := range []int64{0, mebi} {
		synctest.Test(t, func(t *testing.T) {
			f := newFarm(t, 0, func(c *Config) { c.RepairRate = rate }, nil)
			all := f.build("a", "b")
			f.open("mallory", tempDir(t)).serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, slowReceiver{}) })
			f.distrust("mallory")
			f.setRing("a", "b", "mallory")
			for round := range uint64(2) { // the second blobs arrive while a batch for mallory runs
				for i := range uint64(40) {
					f.put(data(100*round+i, 1000), all["a"])
				}
				time.Sleep(2 * all["a"].cfg.CompareEvery)
				if got, want := all["b"].Stats().Hosted, 40*int(round+1); got != want {
					t.Fatalf("at rate %d, the honest node has %d blobs; want %d", rate, got, want)
				}
			}
		})
	}
}

// A noteFlood lists tiny recovery notes without end.
type noteFlood struct{ impostor }

func (noteFlood) ListNotes(_ *copiespb.ListNotesRequest, s grpc.ServerStreamingServer[copiespb.ListNotesReply]) error {
	for n := 0; ; {
		reply := &copiespb.ListNotesReply{}
		for range 1000 {
			n++
			reply.Items = append(reply.Items, &copiespb.ListNotesReply_Item{Digest: fmt.Sprintf("sha256:%064x", n), Note: []byte{1}})
		}
		if err := s.Send(reply); err != nil {
			return err
		}
	}
}

// Each note takes about 1 KiB of memory in ManifestNotes, and only 80 bytes in a message.
func TestTinyNotesOfAMemberCannotFillTheMemoryOfARecovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 1, nil, nil)
		f.open("mallory", tempDir(t)).serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, noteFlood{}) })
		f.distrust("mallory")
		notes, mallory := 0, member.Member{ID: "mallory", PeerAddr: "mallory"}
		err := f.nodes[0].readNotes(t.Context(), mallory, func(*copiespb.ListNotesReply_Item, oci.Digest) { notes++ })
		if most := maxNotesOfNode >> 10; err == nil || notes == 0 || notes > most {
			t.Errorf("readNotes gives %d notes, %v; want at most %d and an error", notes, err, most)
		}
	})
}

// A silentMember sends no recovery notes, and never ends the call.
type silentMember struct{ impostor }

func (silentMember) ListNotes(_ *copiespb.ListNotesRequest, s grpc.ServerStreamingServer[copiespb.ListNotesReply]) error {
	<-s.Context().Done()
	return s.Context().Err()
}

// The silent members are called before the honest node n2.
func TestFewerThan17SilentMembersBlockNoRecovery(t *testing.T) {
	const changeTimeout = 10 * time.Minute // as in package adminapi
	for silent, blocked := range map[int]bool{16: false, 17: true} {
		synctest.Test(t, func(t *testing.T) {
			f := newFarm(t, 2, nil, nil)
			for i := range silent {
				id := fmt.Sprint("mallory", i)
				f.open(id, tempDir(t)).serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, silentMember{}) })
				f.distrust(id)
			}
			began := time.Now()
			_, answered, err := f.nodes[0].ManifestNotes(t.Context())
			if took := time.Since(began); (took >= changeTimeout) != blocked {
				t.Errorf("with %d silent members, ManifestNotes takes %v; want %v or more: %t", silent, took, changeTimeout, blocked)
			}
			if failed := len(NodeErrors(err)); failed != silent || !slices.Contains(answered, "n2") {
				t.Errorf("ManifestNotes has answers of %v and %d errors; want n2 and %d errors", answered, failed, silent)
			}
		})
	}
}
