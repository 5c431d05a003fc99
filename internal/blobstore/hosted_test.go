package blobstore_test

import (
	"errors"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// P8.
func TestMetadataKeepsTheFieldsOfALaterRelease(t *testing.T) {
	const later = `"later":{"a":[1,18446744073709551615]}`
	dir, data := t.TempDir(), blobstoretest.Data(1, 1000)
	d := blobstoretest.Digest(data)
	file := metadataFile(dir, d)
	change := func(do func(*blobstore.Store) error) []byte {
		s, err := blobstore.Open(blobstore.Default(dir), quiet(t))
		if err != nil {
			t.Fatal(err)
		}
		err = errors.Join(do(s), s.Close())
		raw, readErr := os.ReadFile(file)
		if err := errors.Join(err, readErr); err != nil {
			t.Fatal(err)
		}
		return raw
	}
	raw := change(func(s *blobstore.Store) error { return s.Put(t.Context(), d, data, pushed) })
	if err := os.WriteFile(file, append([]byte("{"+later+","), raw[1:]...), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, hosted := range []bool{false, true} { // the store reads the file first, and then its index
		got := string(change(func(s *blobstore.Store) error { return s.SetHosted(d, hosted) }))
		if strings.Count(got, later) != 1 || strings.Contains(got, `"hosted"`) != hosted {
			t.Errorf("metadata after SetHosted(%t) = %s; want that change, and %s once", hosted, got, later)
		}
	}
}

func TestSetHostedReportsAFullDisk(t *testing.T) {
	bad := &fault{err: syscall.ENOSPC, ops: "create", only: ".meta"}
	bad.off.Store(true)
	s := openFaulty(t, bad, nil)
	data := blobstoretest.Data(1, 1000)
	d := blobstoretest.Digest(data)
	if err := s.Put(t.Context(), d, data, blobstore.Origin{}); err != nil {
		t.Fatal(err)
	}
	bad.off.Store(false)
	if err := s.SetHosted(d, true); !errors.Is(err, blobstore.ErrNotStored) || s.Usage().Hosted != 0 {
		t.Errorf("SetHosted = %v, with %d hosted blobs; want ErrNotStored and none", err, s.Usage().Hosted)
	}
}

func TestEachHostedSeesWhatIsHostedNow(t *testing.T) {
	s := openStore(t, nil)
	var digests []oci.Digest
	for k := range uint64(4) {
		data := blobstoretest.Data(k, 1000)
		o := blobstore.Origin{Repository: nginx}
		if k > 0 {
			o = pushed
		}
		if err := s.Put(t.Context(), blobstoretest.Digest(data), data, o); err != nil {
			t.Fatal(err)
		}
		digests = append(digests, blobstoretest.Digest(data))
	}
	want := func(digests ...oci.Digest) {
		t.Helper()
		var got []oci.Digest
		s.EachHosted(func(d oci.Digest, size int64) bool {
			if size != 1000 {
				t.Errorf("size of %s = %d; want 1000", d, size)
			}
			got = append(got, d)
			return true
		})
		order := func(a, b oci.Digest) int { return strings.Compare(a.String(), b.String()) }
		slices.SortFunc(got, order)
		digests = slices.SortedFunc(slices.Values(digests), order)
		if !slices.Equal(got, digests) {
			t.Errorf("hosted: %v; want %v", got, digests)
		}
	}
	want(digests[1:]...)
	before := s.HostedChanges()
	if err := errors.Join(s.SetHosted(digests[1], true), s.AddRepoLink(nginx, digests[1])); err != nil ||
		s.HostedChanges() != before {
		t.Errorf("what changed nothing counts as a change (%v)", err)
	}
	if err := errors.Join(s.SetHosted(digests[0], true), s.SetHosted(digests[1], false),
		s.Delete(digests[2])); err != nil {
		t.Fatal(err)
	}
	want(digests[0], digests[3])
	if s.HostedChanges() != before+3 {
		t.Errorf("%d changes; want 3", s.HostedChanges()-before)
	}
}
