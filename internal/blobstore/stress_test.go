package blobstore_test

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
	"github.com/pullonce/pullonce/test/testsize"
)

// Eight goroutines run random operations on twelve blobs in a store that is too small to hold them all. Reads must
// never return corrupt data.
func TestConcurrentOperationsOnSmallStore(t *testing.T) {
	duration := testsize.Pick(time.Second, 3*time.Second)
	s := openStore(t, func(c *blobstore.Config) {
		c.MaxBytes = 3 * mebi
		c.SyncInterval = 5 * time.Millisecond
		c.ScrubRate = 100 * mebi
	})
	stop := runStore(t, s)

	var blobs [][]byte
	for k := range uint64(12) {
		blobs = append(blobs, blobstoretest.Data(k, int(k)*80_000+1))
	}

	begin := time.Now()
	var wg sync.WaitGroup
	for k := range uint64(8) {
		wg.Go(func() {
			r := rand.New(rand.NewPCG(k, 1))
			for time.Since(begin) < duration && !t.Failed() {
				data := blobs[r.IntN(len(blobs))]
				if err := randomOperation(t, s, data, r); err != nil {
					t.Errorf("worker %d: %v", k, err)
				}
			}
		})
	}
	wg.Wait()
	stop()

	if u := s.Usage(); u.Bytes > 3*mebi || s.Stats().Corrupted != 0 {
		t.Errorf("Usage = %+v, Stats = %+v; want at most 3 MiB and no corrupt pieces", u, s.Stats())
	}
}

// randomOperation performs one random operation on a blob. It ignores errors that concurrent operations can cause.
func randomOperation(t *testing.T, s *blobstore.Store, data []byte, r *rand.Rand) error {
	d := blobstoretest.Digest(data)
	ignore := func(err error, expected ...error) error {
		for _, target := range expected {
			if errors.Is(err, target) {
				return nil
			}
		}
		return err
	}

	switch r.IntN(10) {
	case 0:
		return s.Delete(d)
	case 1:
		return ignore(s.AddRepoLink(nginx, d), oci.ErrNotFound)
	case 2:
		return ignore(s.Put(t.Context(), d, data, blobstore.Origin{Repository: nginx}), blobstore.ErrNotStored)
	case 3:
		return s.PutRecord("tag", d.Hex(), data[:1], time.Time{})
	case 4:
		p, err := s.FindPartial(d)
		if err != nil {
			return ignore(err, oci.ErrNotFound)
		}
		defer p.Close()
		if r.IntN(2) == 0 {
			p.Drop()
		}
		return nil
	case 5, 6, 7:
		return ignore(pull(t, s, data), blobstore.ErrAlreadyCommitted, blobstore.ErrListConflict, blobstore.ErrDropped,
			blobstore.ErrIncomplete)
	default:
		got, err := blobstoretest.Read(t, s, d)
		if err == nil && !bytes.Equal(got, data) {
			return errors.New("reading a committed blob returned corrupt data")
		}
		return ignore(err, oci.ErrNotFound)
	}
}
