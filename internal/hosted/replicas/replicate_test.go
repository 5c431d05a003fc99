package replicas

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/blobstoretest"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestReplicateStoresABlobOnItsReplicaNodes(t *testing.T) {
	for _, algorithm := range []string{oci.SHA256, oci.SHA512} {
		for _, size := range []int{0, 1, 1000, offerFrom, mebi, 3*mebi + 5} {
			t.Run(fmt.Sprint(algorithm, size), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					r := newFarm(t, 5, nil, nil)
					data := blobstoretest.Data(uint64(size), size)
					d := oci.FromBytes(algorithm, data)
					order := r.order(d)
					for _, from := range []*node{order[4], order[0], order[2]} { // no place of it, and two that are
						from.upload(data, algorithm)
						if err := from.Replicate(t.Context(), d, []byte("note-of-"+from.id)); err != nil {
							t.Fatalf("Replicate = %v; want nil", err)
						}
						if got, want := r.holders(d), sortedIDs(order[:3]); !slices.Equal(got, want) {
							t.Errorf("pushed by %s: on %v; want %v", from.id, got, want)
						}
					}
					want := r.catalog.MergeNotes([]byte("note-of-"+order[4].id+" note-of-"+order[0].id), []byte("note-of-"+order[2].id))
					for _, n := range order[:3] {
						if got := n.store.Note(d); string(got) != string(want) {
							t.Errorf("note on %s: %q; want %q", n.id, got, want)
						}
						n.checkClean()
					}
				})
			})
		}
	}
}

// The farm has started again with an empty catalog, and a client pushes a layer of an earlier image. The replica nodes are new hosts.
// Their garbage collection deletes the layer once a member has removed the new link.
func TestAPushDemotesNoCopyThatBelongsToAnotherCatalog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 5, nil, nil)
		f.catalog.foreign.Store(true)
		raw := data(1, 1000)
		earlier := f.order(oci.FromBytes(oci.SHA256, raw))[4]
		d := f.put(raw, earlier)
		if err := earlier.Replicate(t.Context(), d, nil); err != nil {
			t.Fatalf("Replicate = %v; want nil", err)
		}
		if got := f.holders(d); !slices.Contains(got, earlier.id) {
			t.Errorf("the blob is on %v; want it on %s too", got, earlier.id)
		}
	})
}

func TestReplicateWithFewerNodesThanCopies(t *testing.T) {
	for _, c := range []struct {
		nodes, up int
		want      error
	}{{1, 1, nil}, {2, 2, nil}, {2, 1, ErrTooFew}, {3, 2, nil}, {3, 1, ErrTooFew}, {5, 2, nil}, {5, 1, ErrTooFew}} {
		t.Run(fmt.Sprint(c.up, "of", c.nodes), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFarm(t, c.nodes, nil, nil)
				data := blobstoretest.Data(1, mebi)
				for _, n := range r.nodes[c.up:] {
					r.setUp(n.id, false)
				}
				d := r.nodes[0].upload(data, oci.SHA256)
				err := r.nodes[0].Replicate(t.Context(), d, nil)
				if !errors.Is(err, c.want) {
					t.Errorf("Replicate = %v; want %v", err, c.want)
				}
				if got := len(r.holders(d)); got != c.up {
					t.Errorf("on %d nodes; want %d", got, c.up)
				}
			})
		})
	}
}

func TestReplicateReplacesANodeThatFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		full := ""
		r := newFarm(t, 5, nil, func(id string, c *blobstore.Config) {
			if id == "n2" {
				c.MaxHosted, full = 2*mebi, id
			}
		})
		data := blobstoretest.Data(1, 4*mebi)
		d := oci.FromBytes(oci.SHA256, data)
		order := slices.DeleteFunc(r.order(d), func(n *node) bool { return n.id == full })
		order[0].disconnect() // it is believed to be up
		from := order[3]
		from.upload(data, oci.SHA256)
		if err := from.Replicate(t.Context(), d, nil); err != nil {
			t.Fatalf("Replicate = %v; want nil", err)
		}
		if got, want := r.holders(d), sortedIDs(order[1:4]); !slices.Equal(got, want) {
			t.Errorf("on %v; want %v", got, want)
		}
		r.node(full).checkClean()
	})
}

func TestReplicateDoesNotSendWhatIsThere(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFarm(t, 3, nil, nil)
		data := blobstoretest.Data(1, 2*mebi)
		var d oci.Digest
		for _, n := range r.nodes {
			d = n.upload(data, oci.SHA256)
			if err := n.store.SetHosted(d, false); err != nil { // cached only
				t.Fatal(err)
			}
		}
		if err := r.nodes[0].Replicate(t.Context(), d, []byte("note")); err != nil {
			t.Fatal(err)
		}
		if got := r.holders(d); len(got) != 3 || r.nodes[0].Stats().Sent != 0 {
			t.Errorf("on %v, %d sent; want all, none sent", got, r.nodes[0].Stats().Sent)
		}
		for _, n := range r.nodes {
			if string(n.store.Note(d)) != "note" {
				t.Errorf("note on %s: %q", n.id, n.store.Note(d))
			}
		}
	})
}

func TestReplicateOfAMissingBlobFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFarm(t, 3, nil, nil)
		d := oci.FromBytes(oci.SHA256, []byte("none"))
		if err := r.nodes[0].Replicate(t.Context(), d, nil); !errors.Is(err, oci.ErrNotFound) {
			t.Errorf("Replicate = %v; want ErrNotFound", err)
		}
		if err := r.nodes[0].local.keep(d, ""); !errors.Is(err, oci.ErrNotFound) {
			t.Errorf("keep of a missing blob = %v; want ErrNotFound", err)
		}
	})
}

func TestConcurrentPushesSendABlobOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFarm(t, 4, nil, nil)
		data := blobstoretest.Data(1, 5*mebi)
		var d oci.Digest
		for _, n := range r.nodes[:2] {
			d = n.upload(data, oci.SHA256)
		}
		var all sync.WaitGroup
		for i := range 20 {
			all.Go(func() {
				if err := r.nodes[i%2].Replicate(t.Context(), d, fmt.Appendf(nil, "note%02d", i)); err != nil {
					t.Errorf("Replicate = %v; want nil", err)
				}
			})
		}
		all.Wait()
		order := r.order(d)
		received := int64(0)
		for _, n := range order[:3] {
			if !n.has(d) || len(n.store.Note(d)) != 20*7-1 {
				t.Errorf("%s: %v, note %q; want the blob and all notes", n.id, n.has(d), n.store.Note(d))
			}
			received += n.Stats().Received
		}
		if received > 3 {
			t.Errorf("%d copies were sent; want 3 at most", received)
		}
	})
}

func TestReplicateTriesABusyNodeAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFarm(t, 3, func(c *Config) { c.MaxIncoming = 1 }, nil)
		data := blobstoretest.Data(1, 2*mebi)
		d := r.nodes[0].upload(data, oci.SHA256)
		other := oci.FromBytes(oci.SHA256, nil)
		r.nodes[1].receiver.limit.begin(incomingBlob{digest: other}) // all places are taken
		r.nodes[2].receiver.limit.begin(incomingBlob{digest: d})     // it comes from elsewhere
		time.AfterFunc(30*time.Second, func() {
			r.nodes[1].receiver.limit.end(incomingBlob{digest: other})
			r.nodes[2].upload(data, oci.SHA256)
			r.nodes[2].receiver.limit.end(incomingBlob{digest: d})
		})
		if err := r.nodes[0].Replicate(t.Context(), d, nil); err != nil || len(r.holders(d)) != 3 {
			t.Errorf("Replicate = %v on %v; want nil on all", err, r.holders(d))
		}
		if got := r.nodes[2].Stats().Received; got != 0 {
			t.Errorf("n3 took %d; want what came from elsewhere", got)
		}
	})
}

func TestReplicateReplacesANodeThatStaysBusy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFarm(t, 4, func(c *Config) { c.MaxIncoming = 1 }, nil)
		data := blobstoretest.Data(1, 2*mebi)
		d := oci.FromBytes(oci.SHA256, data)
		order := r.order(d)
		order[0].upload(data, oci.SHA256)
		order[1].receiver.limit.begin(incomingBlob{digest: oci.FromBytes(oci.SHA256, nil)}) // for ever
		began := time.Now()
		if err := order[0].Replicate(t.Context(), d, nil); err != nil || len(r.holders(d)) != 3 {
			t.Errorf("Replicate = %v on %v; want nil on three others", err, r.holders(d))
		}
		if took := time.Since(began); took > 3*time.Minute {
			t.Errorf("Replicate took %v; want little more than twice the time for a commit", took)
		}
	})
}

func TestANoteBesideACachedCopyDoesNotCount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFarm(t, 4, nil, nil)
		data := []byte("manifest")
		d := oci.FromBytes(oci.SHA256, data)
		order := r.order(d)
		order[3].upload(data, oci.SHA256) // no place of it
		if err := order[3].Replicate(t.Context(), d, []byte("a")); err != nil {
			t.Fatal(err)
		}
		for _, n := range order[1:3] {
			if err := n.store.Delete(d); err != nil {
				t.Fatal(err)
			}
		}
		if err := order[3].AddNote(t.Context(), d, []byte("b")); !errors.Is(err, ErrTooFew) {
			t.Errorf("Note with one copy and a cached one = %v; want ErrTooFew", err)
		}
	})
}

func TestUsesOfMissingBlobsAreNotRemembered(t *testing.T) {
	n := newFarm(t, 1, nil, nil).nodes[0]
	for i := range 1000 {
		d := oci.FromBytes(oci.SHA256, fmt.Append(nil, i))
		if err := n.local.keep(d, ""); !errors.Is(err, oci.ErrNotFound) {
			t.Fatalf("keep(%s) = %v; want ErrNotFound", d, err)
		}
		if last := n.local.usage.last(d); last != n.local.usage.started {
			t.Fatalf("a use of %s at %v is remembered, although this node does not have it", d, last)
		}
	}
}

func TestAddNoteReachesAllReplicaNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFarm(t, 3, nil, nil)
		d := r.nodes[0].upload([]byte("manifest"), oci.SHA256)
		if err := r.nodes[0].AddNote(t.Context(), d, []byte("a")); !errors.Is(err, ErrTooFew) {
			t.Errorf("Note with one copy = %v; want ErrTooFew", err)
		}
		if err := r.nodes[0].Replicate(t.Context(), d, []byte("b")); err != nil {
			t.Fatal(err)
		}
		for _, step := range []struct {
			note, want string
		}{{"c", "a b c"}, {"", "a b c"}, {"e", "a b c e"}} {
			if err := r.nodes[1].AddNote(t.Context(), d, []byte(step.note)); err != nil {
				t.Fatal(err)
			}
			for _, n := range r.nodes {
				if got := string(n.store.Note(d)); got != step.want {
					t.Errorf("after %+v: %q on %s", step, got, n.id)
				}
			}
		}
		r.nodes[1].disconnect()
		r.nodes[2].disconnect()
		if err := r.nodes[0].AddNote(t.Context(), d, []byte("f")); !errors.Is(err, ErrTooFew) {
			t.Errorf("Note with two nodes away = %v; want ErrTooFew", err)
		}
	})
}

func TestSmallBlobsDoNotWaitForLargeOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFarm(t, 3, func(c *Config) { c.MaxIncoming = 2 }, nil)
		for _, n := range r.nodes {
			for i := range 2 {
				n.receiver.limit.begin(incomingBlob{digest: oci.FromBytes(oci.SHA256, []byte{byte(i)})})
			}
		}
		d := r.nodes[0].upload([]byte("manifest"), oci.SHA256)
		begin := time.Now()
		if err := r.nodes[0].Replicate(t.Context(), d, nil); err != nil || time.Since(begin) > time.Second {
			t.Errorf("Replicate = %v after %v; want nil at once", err, time.Since(begin))
		}
	})
}
