package blobstore_test

import (
	"sync"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

func TestEvictCallsOnEvictForEachBlob(t *testing.T) {
	var mu sync.Mutex
	evicted := make(map[oci.Digest]bool)
	s := openStore(t, func(c *blobstore.Config) {
		c.MaxBytes = 4 * mebi
		c.ScrubRate = 0
		c.OnEvict = func(d oci.Digest) {
			mu.Lock()
			defer mu.Unlock()
			evicted[d] = true
		}
	})

	var all [][]byte
	for k := range uint64(7) {
		all = append(all, blobstoretest.Data(k, mebi))
		blobstoretest.Commit(t, s, all[k])
	}

	mu.Lock()
	defer mu.Unlock()
	if len(evicted) != 3 {
		t.Errorf("OnEvict was called for %d blobs; want 3", len(evicted))
	}
	for _, data := range all {
		if d := blobstoretest.Digest(data); evicted[d] == hasBlob(s, data) {
			t.Errorf("blob %s: stored = %v, passed to OnEvict = %v; want exactly one to be true",
				d, hasBlob(s, data), evicted[d])
		}
	}
}

func TestPartialDigestsListsClosedPartialBlobs(t *testing.T) {
	s := openStore(t, func(*blobstore.Config) {})
	started := blobstoretest.Data(1, 3*mebi)
	empty := blobstoretest.Data(2, 3*mebi)
	l := blobstoretest.List(t, started)
	p, err := s.OpenPartial(l)
	if err != nil {
		t.Fatal(err)
	}
	if err := p.WritePiece(1, blobstoretest.Piece(l, started, 1)); err != nil {
		t.Fatal(err)
	}

	q, err := s.OpenPartial(blobstoretest.List(t, empty))
	if err != nil {
		t.Fatal(err)
	}
	// Link the empty partial blob to a repository, because Close would otherwise delete it.
	if err := s.AddRepoLink(nginx, q.List().Digest()); err != nil {
		t.Fatal(err)
	}

	if got := s.PartialDigests(); len(got) != 0 {
		t.Errorf("PartialDigests = %v while both partial blobs are open; want none", got)
	}

	p.Close()
	q.Close()
	if got := s.PartialDigests(); len(got) != 1 || got[0] != blobstoretest.Digest(started) {
		t.Errorf("PartialDigests after Close = %v; want only the non-empty partial blob", got)
	}
}
