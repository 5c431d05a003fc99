package blobstore_test

import (
	"errors"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// Rewriting a metadata file preserves fields that were added by a newer release (P8).
func TestMetadataPreservesUnknownFields(t *testing.T) {
	const unknown = `"later":{"a":[1,18446744073709551615]}`
	dir := t.TempDir()
	data := blobstoretest.Data(1, 1000)
	d := blobstoretest.Digest(data)
	file := metadataFile(dir, d)

	change := func(do func(*blobstore.Store) error) []byte {
		s, err := blobstore.Open(blobstore.Default(dir), testLogger(t))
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
	if err := os.WriteFile(file, append([]byte("{"+unknown+","), raw[1:]...), 0o600); err != nil {
		t.Fatal(err)
	}

	// The first iteration loads the metadata from the file, and the second loads it from the index.
	for _, hosted := range []bool{false, true} {
		got := string(change(func(s *blobstore.Store) error { return s.SetHosted(d, hosted) }))
		if strings.Count(got, unknown) != 1 || strings.Contains(got, `"hosted"`) != hosted {
			t.Errorf("metadata after SetHosted(%t) = %s; want the hosted flag updated and exactly one copy of %s",
				hosted, got, unknown)
		}
	}
}

func TestSetHostedFailsOnFullDisk(t *testing.T) {
	bad := &fault{err: syscall.ENOSPC, ops: "create", path: ".meta"}
	bad.disabled.Store(true)
	s := openFaulty(t, bad, nil)
	data := blobstoretest.Data(1, 1000)
	d := blobstoretest.Digest(data)
	if err := s.Put(t.Context(), d, data, blobstore.Origin{}); err != nil {
		t.Fatal(err)
	}

	bad.disabled.Store(false)
	if err := s.SetHosted(d, true); !errors.Is(err, blobstore.ErrNotStored) || s.Usage().Hosted != 0 {
		t.Errorf("SetHosted = %v, hosted blob count = %d; want ErrNotStored, 0", err, s.Usage().Hosted)
	}
}

func TestHostedBlobListReflectsChanges(t *testing.T) {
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

	checkHosted := func(digests ...oci.Digest) {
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
			t.Errorf("EachHosted visited %v; want %v", got, digests)
		}
	}
	checkHosted(digests[1:]...)

	before := s.HostedChanges()
	err := errors.Join(s.SetHosted(digests[1], true), s.AddRepoLink(nginx, digests[1]))
	if err != nil || s.HostedChanges() != before {
		t.Errorf("updating an already hosted blob returned %v, change count = %d; want no error and still %d",
			err, s.HostedChanges(), before)
	}

	err = errors.Join(s.SetHosted(digests[0], true), s.SetHosted(digests[1], false), s.Delete(digests[2]))
	if err != nil {
		t.Fatal(err)
	}
	checkHosted(digests[0], digests[3])
	if s.HostedChanges() != before+3 {
		t.Errorf("HostedChanges increased by %d; want 3", s.HostedChanges()-before)
	}
}

// Concurrent readers share one copy of even the largest manifest (P4).
func TestManifestSharedByConcurrentReaders(t *testing.T) {
	data := blobstoretest.Data(1, oci.MaxManifestBytes)
	s, _ := reopenWithBlob(t, data, nil, nil)

	var readers sync.WaitGroup
	copies := make([]*byte, 8)
	for i := range copies {
		readers.Go(func() {
			if _, raw, err := s.Manifest(blobstoretest.Digest(data)); err == nil {
				copies[i] = &raw[0]
			}
		})
	}
	readers.Wait()

	if got := slices.Compact(copies); len(got) != 1 || got[0] == nil {
		t.Errorf("Manifest returned the buffers %v; want one", got)
	}
}
