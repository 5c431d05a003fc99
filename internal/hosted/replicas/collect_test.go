package replicas

import (
	"bytes"
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestCollectRemovesUnlinkedBlobs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b", "c")
		named := f.put(data(1, 1000), all["a"], all["b"], all["c"])
		old := f.put(data(2, 2000), all["a"], all["b"])
		f.catalog.setLinked(old, false)
		for _, dry := range []bool{true, false} { // the nodes have just been started
			if c, err := all["a"].Collect(t.Context(), dry); err != nil || c != (Collected{Young: 1, Kept: 1}) {
				t.Errorf("Collect(%v) = %+v, %v; want one young, one kept", dry, c, err)
			}
		}
		time.Sleep(time.Hour + 2*time.Second)
		young := f.put(data(3, 500), all["a"])
		all["a"].MarkUsed(young)
		f.catalog.setLinked(young, false)
		want := Collected{Blobs: 1, Bytes: 2000, Young: 1, Kept: 1}
		if c, err := all["a"].Collect(t.Context(), true); err != nil || c != want || !all["a"].local.hosted(old) {
			t.Errorf("Collect(dry) = %+v, %v; want %+v and nothing removed", c, err, want)
		}
		if c, err := all["a"].Collect(t.Context(), false); err != nil || c != want || all["a"].local.hosted(old) || !all["a"].local.hosted(young) {
			t.Errorf("Collect = %+v, %v; want %+v and the blob removed", c, err, want)
		}
		farm, err := all["a"].CollectFarm(t.Context(), false)
		if err != nil || len(farm) != 3 || farm["b"].Blobs != 1 || farm["a"].Blobs != 0 || all["b"].local.hosted(old) {
			t.Errorf("CollectFarm = %+v, %v; want one blob removed on b", farm, err)
		}
		time.Sleep(2 * time.Hour)
		if !all["a"].local.hosted(named) {
			t.Error("a named blob was removed")
		}
		f.catalog.setSilent(true)
		if _, err := all["a"].Collect(t.Context(), false); err == nil || !all["a"].local.hosted(young) {
			t.Errorf("Collect without a catalog = %v; want an error and nothing removed", err)
		}
	})
}

// A blob that is offered, used or pushed again after the catalog was asked stays, however the two are woven.
func TestCollectKeepsABlobThatIsUsedMeanwhile(t *testing.T) {
	raw := data(1, 1000)
	d := oci.FromBytes(oci.SHA256, raw)
	for name, use := range map[string]func(t *testing.T, all map[string]*node){
		"touched": func(t *testing.T, all map[string]*node) {
			if err := all["a"].local.keep(d, ""); err != nil {
				t.Errorf("keep = %v; want nil", err)
			}
		},
		"offered": func(t *testing.T, all map[string]*node) {
			have, err := all["b"].peers.offer(t.Context(), member.Member{ID: "a", PeerAddr: "a"}, []oci.Digest{d})
			if err != nil || !have[d] {
				t.Errorf("offer = %v, %v; want it there", have, err)
			}
		},
		"pushed": func(t *testing.T, all map[string]*node) {
			if err := all["b"].store.Put(t.Context(), d, raw, blobstore.Origin{Hosted: true}); err != nil {
				t.Error(err)
			}
			if err := all["b"].Replicate(t.Context(), d, nil); err != nil {
				t.Errorf("Replicate = %v; want nil", err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFarm(t, 0, nil, nil)
				all := f.build("a", "b")
				f.put(raw, all["a"])
				f.catalog.setLinked(d, false)
				time.Sleep(3 * time.Hour)
				f.catalog.onLinked = func([]oci.Digest) { // the answer is no, and not received yet
					f.catalog.onLinked = nil
					use(t, all)
				}
				c, err := all["a"].Collect(t.Context(), false)
				if err != nil || c != (Collected{Young: 1}) || !all["a"].local.hosted(d) {
					t.Errorf("Collect = %+v, %v; want it kept as young", c, err)
				}
			})
		})
	}
}

// TestCollectionsDuringPushesLoseNothing pushes a few blobs again and again, links and unlinks them, while all nodes collect. A
// blob that was pushed and linked must stay on two nodes.
func TestCollectionsDuringPushesLoseNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 3, func(c *Config) { c.Grace, c.Copies, c.MinCopies = 200*time.Millisecond, 2, 2 }, nil)
		ctx, cancel := context.WithTimeout(t.Context(), 4*time.Second)
		defer cancel()
		var running sync.WaitGroup
		var pushed, removed atomic.Int64
		for _, n := range f.nodes {
			running.Go(func() {
				for ctx.Err() == nil {
					got, err := n.Collect(t.Context(), false)
					if err != nil {
						t.Errorf("Collect = %v; want nil", err)
					}
					removed.Add(got.Blobs)
					time.Sleep(3 * time.Millisecond)
				}
			})
		}
		for i := range uint64(8) {
			running.Go(func() {
				r := rand.New(rand.NewPCG(i, 1))
				for ctx.Err() == nil {
					raw := data(100*i+r.Uint64N(2), 2000)
					n := f.nodes[r.IntN(3)]
					d := f.put(raw, n)
					if err := n.Replicate(t.Context(), d, nil); err != nil {
						continue // the blob was collected before Replicate began; a client sends it again
					}
					f.catalog.setLinked(d, true)
					if time.Sleep(time.Duration(r.IntN(40)) * time.Millisecond); len(f.holders(d)) < 2 {
						t.Errorf("%s is on %v after its push; want two nodes", d, f.holders(d))
					}
					pushed.Add(1)
					f.catalog.setLinked(d, false)
					time.Sleep(time.Duration(100+r.IntN(300)) * time.Millisecond)
				}
			})
		}
		running.Wait()
		if pushed.Load() == 0 || removed.Load() == 0 {
			t.Errorf("%d pushes, %d blobs removed; want both", pushed.Load(), removed.Load())
		}
	})
}

func TestRecoveryNotesAreUpdatedFromTheCatalog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("a", "b")
		manifest := func(seed uint64, note string) oci.Digest {
			raw := data(seed, 100)
			d := oci.FromBytes(oci.SHA256, raw)
			for _, c := range all {
				if err := c.store.Put(t.Context(), d, raw, blobstore.Origin{Hosted: true, MediaType: "m", Note: []byte(note)}); err != nil {
					t.Fatal(err)
				}
			}
			return d
		}
		without, older, newer := manifest(1, ""), manifest(2, "1"), manifest(3, "7")
		for _, d := range []oci.Digest{without, older, newer} {
			f.catalog.setNote(d, "5")
		}
		time.Sleep(time.Minute)
		for d, want := range map[oci.Digest]string{without: "5", older: "1 5", newer: "5 7"} {
			if got := string(all["b"].store.Note(d)); got != want {
				t.Errorf("note on %s = %q; want %q", d, got, want)
			}
		}
		f.catalog.setNote(older, "6")
		time.Sleep(16 * time.Minute)
		if got := string(all["a"].store.Note(older)); got != "1 5 6" {
			t.Errorf("note = %q after a while; want 1 5 6", got)
		}
	})
}

func TestManifestNotesAreThoseOfEachNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, func(c *Config) { c.noRepair = true }, nil)
		all := f.build("a", "b", "c")
		type holder struct {
			digest oci.Digest
			node   string
		}
		want := make(map[holder][]byte)
		for i := range uint64(40) {
			raw := data(i, 100)
			d := oci.FromBytes(oci.SHA256, raw)
			for n, id := range []string{"a", "b"} {
				note := append([]byte{'0' + byte(n)}, bytes.Repeat([]byte{'5'}, 100_000)...)
				if err := all[id].store.Put(t.Context(), d, raw, blobstore.Origin{Hosted: true, MediaType: "m", Note: note}); err != nil {
					t.Fatal(err)
				}
				want[holder{d, id}] = note
			}
		}
		f.put(data(100, 100), all["c"]) // no manifest
		got, _, err := all["c"].ManifestNotes(t.Context())
		if err != nil || len(got) != len(want) {
			t.Fatalf("ManifestNotes = %d, %v; want %d", len(got), err, len(want))
		}
		for _, n := range got {
			if n.MediaType != "m" || n.Size != 100 || !bytes.Equal(n.Note, want[holder{n.Digest, n.Node}]) {
				t.Errorf("note of %s on %s: %q, %d bytes, note of %d", n.Digest, n.Node, n.MediaType, n.Size, len(n.Note))
			}
		}
		all["a"].stop()
		f.setUp("a", true) // nobody has noticed
		if got, answered, err := all["c"].ManifestNotes(t.Context()); err == nil || len(got) != len(want)/2 || slices.Contains(answered, "a") {
			t.Errorf("ManifestNotes with a gone = %d, %v, %v; want those of the other, and an error", len(got), answered, err)
		}
	})
}
