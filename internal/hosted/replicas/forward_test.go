package replicas

import (
	"bytes"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/blobstoretest"
	"github.com/pullonce/pullonce/internal/oci"
)

// send sends data as the client of an upload does, in parts.
func send(t *testing.T, u *blobstore.Upload, data []byte, between time.Duration) {
	t.Helper()
	for part := range slices.Chunk(data, mebi) {
		if _, err := u.Append(t.Context(), bytes.NewReader(part)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(between)
	}
}

// commit ends an upload and pushes what it is.
func (n *node) commit(t *testing.T, u *blobstore.Upload, d oci.Digest) error {
	t.Helper()
	id := u.ID()
	if err := u.Commit(t.Context(), d, blobstore.Origin{Repository: u.Repository(), Hosted: true}); err != nil {
		t.Fatal(err)
	}
	n.UploadCommitted(id, d)
	return n.Replicate(t.Context(), d, []byte("note"))
}

func TestStreamUploadForwardsBytesWhileTheyArrive(t *testing.T) {
	for _, algorithm := range []string{oci.SHA256, oci.SHA512} {
		synctest.Test(t, func(t *testing.T) {
			r := newFarm(t, 3, nil, nil)
			n := r.nodes[0]
			data := blobstoretest.Data(1, 5*mebi+1)
			u := n.startUpload(oci.SHA256)
			n.StreamUpload(t.Context(), u.ID())
			send(t, u, data, 20*time.Second) // slower than what counts as a stall
			if got := r.nodes[1].store.Usage().UploadBytes; got != int64(len(data)) {
				t.Errorf("%d bytes there before the end; want all %d", got, len(data))
			}
			d := oci.FromBytes(algorithm, data) // not known before: by sha512 all hash it twice
			if err := n.commit(t, u, d); err != nil {
				t.Fatalf("commit = %v; want nil", err)
			}
			if got := r.holders(d); len(got) != 3 {
				t.Errorf("on %v; want all", got)
			}
			for _, n := range r.nodes[1:] {
				if s := n.Stats(); s.Received != 1 || s.ReceivedBytes != int64(len(data)) || string(n.store.Note(d)) != "note" {
					t.Errorf("%s: %+v, note %q; want it once, with its note", n.id, s, n.store.Note(d))
				}
				n.checkClean()
			}
			synctest.Wait()
			if n.Stats().Forwarding != 0 {
				t.Error("something is still followed after Put")
			}
		})
	}
}

func TestReplicateSendsWhatWasNotForwarded(t *testing.T) {
	data := blobstoretest.Data(1, 3*mebi)
	d := oci.FromBytes(oci.SHA256, data)
	for name, spoil := range map[string]func(t *testing.T, r *farm, u *blobstore.Upload){
		"a client that pauses for long": func(*testing.T, *farm, *blobstore.Upload) { time.Sleep(2 * time.Minute) },
		"a target that was away":        func(_ *testing.T, r *farm, _ *blobstore.Upload) { back(r.nodes[1]) },
		"all targets were away": func(_ *testing.T, r *farm, _ *blobstore.Upload) {
			back(r.nodes[1])
			back(r.nodes[2])
		},
		"a node that has come": func(_ *testing.T, r *farm, _ *blobstore.Upload) { r.setUp("n3", true) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFarm(t, 3, nil, nil)
				if name == "a node that has come" {
					r.setUp("n3", false)
				}
				n := r.nodes[0]
				u := n.startUpload(oci.SHA256)
				n.StreamUpload(t.Context(), u.ID())
				send(t, u, data[:mebi], time.Second)
				spoil(t, r, u)
				send(t, u, data[mebi:], time.Second)
				if err := n.commit(t, u, d); err != nil || len(r.holders(d)) != 3 {
					t.Errorf("commit = %v on %v; want nil on all", err, r.holders(d))
				}
				for _, n := range r.nodes {
					n.checkClean()
				}
			})
		})
	}
}

// back has a node lose all connections, as a restart does.
func back(n *node) {
	n.disconnect()
	n.failAt(-1, nil)
}

func TestACancelledUploadLeavesNothingOnOtherNodes(t *testing.T) {
	for name, end := range map[string]func(n *node, u *blobstore.Upload) error{
		"cancel": func(_ *node, u *blobstore.Upload) error { return u.Cancel() },
		"forget": func(n *node, u *blobstore.Upload) error { n.UploadCancelled(u.ID()); return u.Close() },
		"mismatch": func(n *node, u *blobstore.Upload) error {
			err := u.Commit(n.farm.t.Context(), oci.FromBytes(oci.SHA256, nil), blobstore.Origin{Hosted: true})
			if _, ok := errors.AsType[*oci.MismatchError](err); !ok {
				return err
			}
			return u.Cancel()
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFarm(t, 3, nil, nil)
				n := r.nodes[0]
				u := n.startUpload(oci.SHA256)
				n.StreamUpload(t.Context(), u.ID())
				n.StreamUpload(t.Context(), u.ID()) // twice is once
				send(t, u, make([]byte, 2*mebi), time.Second)
				if err := end(n, u); err != nil {
					t.Fatal(err)
				}
				for _, n := range r.nodes[1:] {
					n.checkClean()
					if n.store.Usage().Blobs != 0 {
						t.Errorf("%s has a blob", n.id)
					}
				}
			})
		})
	}
}

func TestUploadsAreForwardedOnlyInSmallFarms(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, nodes := range []int{1, 4} {
			r := newFarm(t, nodes, nil, nil)
			n := r.nodes[0]
			u := n.startUpload(oci.SHA256)
			n.StreamUpload(t.Context(), u.ID())
			if n.Stats().Forwarding != 0 {
				t.Errorf("an upload is followed in a farm of %d", nodes)
			}
			_ = u.Cancel()
		}
	})
}

func TestForwardedUploadsAreForgottenAfterAWhile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFarm(t, 2, nil, nil)
		n := r.nodes[0]
		data := blobstoretest.Data(1, mebi)
		d := oci.FromBytes(oci.SHA256, data)
		for range 3 { // the same blob, again and again
			u := n.startUpload(oci.SHA256)
			n.StreamUpload(t.Context(), u.ID())
			send(t, u, data, 0)
			id := u.ID()
			if err := u.Commit(t.Context(), d, blobstore.Origin{Hosted: true}); err != nil {
				t.Fatal(err)
			}
			n.UploadCommitted(id, d)
		}
		time.Sleep(2 * keepForwarded)
		if left := n.Stats().Forwarding; left != 0 {
			t.Errorf("%d uploads are still followed; want none", left)
		}
	})
}
