package blobstore_test

import (
	"sync"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

func TestOnEvictReportsEveryEvictedBlob(t *testing.T) {
	var mu sync.Mutex
	dropped := make(map[oci.Digest]bool)
	s := openStore(t, func(c *blobstore.Config) {
		c.MaxBytes = 4 * mebi
		c.ScrubRate = 0
		c.OnEvict = func(d oci.Digest) {
			mu.Lock()
			defer mu.Unlock()
			dropped[d] = true
		}
	})
	var all [][]byte
	for k := range uint64(7) {
		all = append(all, blobstoretest.Data(k, mebi))
		blobstoretest.Commit(t, s, all[k])
	}
	mu.Lock()
	defer mu.Unlock()
	if len(dropped) != 3 {
		t.Errorf("OnEvict was called for %d blobs; want 3", len(dropped))
	}
	for _, data := range all {
		if d := blobstoretest.Digest(data); dropped[d] == has(s, data) {
			t.Errorf("%s: here %v, reported as evicted %v", d, has(s, data), dropped[d])
		}
	}
}

func TestPartialDigestsListsClosedPartialBlobs(t *testing.T) {
	s := openStore(t, func(*blobstore.Config) {})
	some, empty := blobstoretest.Data(1, 3*mebi), blobstoretest.Data(2, 3*mebi)
	l := blobstoretest.List(t, some)
	p, err := s.OpenPartial(l)
	if err != nil {
		t.Fatal(err)
	}
	if err := p.WritePiece(1, blobstoretest.Piece(l, some, 1)); err != nil {
		t.Fatal(err)
	}
	q, err := s.OpenPartial(blobstoretest.List(t, empty))
	if err != nil {
		t.Fatal(err)
	}
	if err := s.AddRepoLink(nginx, q.List().Digest()); err != nil { // so that it is kept
		t.Fatal(err)
	}
	if got := s.PartialDigests(); len(got) != 0 {
		t.Errorf("PartialDigests = %v while they are open; want none", got)
	}
	p.Close()
	q.Close()
	if got := s.PartialDigests(); len(got) != 1 || got[0] != blobstoretest.Digest(some) {
		t.Errorf("PartialDigests = %v; want the one that has a piece", got)
	}
}
