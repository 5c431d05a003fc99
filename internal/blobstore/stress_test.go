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

// Eight goroutines use twelve blobs in all ways at once, in a store that is too small for them. No read may return
// wrong bytes.
func TestConcurrentUseOfATinyStore(t *testing.T) {
	span := testsize.Pick(time.Second, 3*time.Second)
	s := openStore(t, func(c *blobstore.Config) {
		c.MaxBytes = 3 * mebi
		c.SyncInterval = 5 * time.Millisecond
		c.ScrubRate = 100 * mebi
	})
	stop := running(t, s)
	var blobs [][]byte
	for k := range uint64(12) {
		blobs = append(blobs, blobstoretest.Data(k, int(k)*80_000+1))
	}
	begin := time.Now()
	var all sync.WaitGroup
	for k := range uint64(8) {
		all.Go(func() {
			r := rand.New(rand.NewPCG(k, 1))
			for time.Since(begin) < span && !t.Failed() {
				data := blobs[r.IntN(len(blobs))]
				if err := disturb(t, s, data, r); err != nil {
					t.Errorf("worker %d: %v", k, err)
				}
			}
		})
	}
	all.Wait()
	stop()
	if u := s.Usage(); u.Bytes > 3*mebi || s.Stats().Corrupted != 0 {
		t.Errorf("at the end: %+v, %+v; want the budget kept and nothing corrupt", u, s.Stats())
	}
}

// disturb does one random operation on one blob. Errors that other workers can cause are ignored.
func disturb(t *testing.T, s *blobstore.Store, data []byte, r *rand.Rand) error {
	d := blobstoretest.Digest(data)
	allowed := func(err error, may ...error) error {
		for _, m := range may {
			if errors.Is(err, m) {
				return nil
			}
		}
		return err
	}
	switch r.IntN(10) {
	case 0:
		return s.Delete(d)
	case 1:
		return allowed(s.AddRepoLink(nginx, d), oci.ErrNotFound)
	case 2:
		return allowed(s.Put(t.Context(), d, data, blobstore.Origin{Repository: nginx}), blobstore.ErrNotStored)
	case 3:
		return s.PutRecord("tag", d.Hex(), data[:1], time.Time{})
	case 4:
		p, err := s.FindPartial(d)
		if err != nil {
			return allowed(err, oci.ErrNotFound)
		}
		defer p.Close()
		if r.IntN(2) == 0 {
			p.Drop()
		}
		return nil
	case 5, 6, 7:
		return allowed(pull(t, s, data), blobstore.ErrAlreadyCommitted, blobstore.ErrListConflict, blobstore.ErrDropped,
			blobstore.ErrIncomplete)
	default:
		got, err := blobstoretest.Read(t, s, d)
		if err == nil && !bytes.Equal(got, data) {
			return errors.New("a whole blob was read wrong")
		}
		return allowed(err, oci.ErrNotFound)
	}
}
