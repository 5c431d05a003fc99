package blobstore_test

import (
	"bytes"
	"errors"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// The blob may be the only copy, so it must come back when the error ends (P5, P18).
func TestABlobCountsAsMissingOnlyWhileAccessIsDenied(t *testing.T) {
	for cause, wantMissing := range map[syscall.Errno]bool{
		syscall.EACCES: true,
		syscall.EPERM:  true,
		syscall.EMFILE: false,
		syscall.ENOMEM: false,
	} {
		synctest.Test(t, func(t *testing.T) {
			data := blobstoretest.Data(1, 1000)
			d := blobstoretest.Digest(data)
			bad := &fault{err: cause, ops: "open", only: d.Hex()}
			s := openFaulty(t, bad, nil)
			defer running(t, s)()
			if err := s.Put(t.Context(), d, data, pushed); err != nil {
				t.Fatal(err)
			}
			if _, err := s.Open(d); errors.Is(err, oci.ErrNotFound) != wantMissing {
				t.Errorf("%v: Open = %v; want ErrNotFound: %t", cause, err, wantMissing)
			}
			time.Sleep(time.Minute)
			if _, err := s.Stat(d); errors.Is(err, oci.ErrNotFound) != wantMissing {
				t.Errorf("%v: Stat = %v; want ErrNotFound: %t", cause, err, wantMissing)
			}
			if err := s.DeleteCached(d); err != nil { // must skip the blob, which is hosted
				t.Fatal(err)
			}

			bad.off.Store(true)
			time.Sleep(time.Minute)
			if got, err := blobstoretest.Read(t, s, d); err != nil || !bytes.Equal(got, data) {
				t.Errorf("after %v: read %d bytes, %v; want the blob", cause, len(got), err)
			}
			if u := s.Usage(); u.Bytes != 1000 || u.HostedBytes != 1000 {
				t.Errorf("after %v: Usage = %+v; want 1000 bytes, all hosted", cause, u)
			}
		})
	}
}

func TestABlobDeletedWhileAccessIsDeniedDoesNotComeBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		data := blobstoretest.Data(1, 1000)
		d := blobstoretest.Digest(data)
		bad := &fault{err: syscall.EACCES, ops: "open", only: d.Hex()}
		s := openFaulty(t, bad, nil)
		defer running(t, s)()
		if err := s.Put(t.Context(), d, data, pushed); err != nil {
			t.Fatal(err)
		}
		if _, err := s.Open(d); !errors.Is(err, oci.ErrNotFound) {
			t.Fatalf("Open = %v; want ErrNotFound", err)
		}
		if err := s.Delete(d); err != nil {
			t.Fatal(err)
		}
		bad.off.Store(true)
		time.Sleep(time.Minute)
		if _, err := s.Stat(d); !errors.Is(err, oci.ErrNotFound) {
			t.Errorf("Stat after Delete = %v; want ErrNotFound", err)
		}
	})
}

// A hosted blob has no upstream, so its replacement must not become evictable (P5).
func TestTheReplacementOfAHiddenBlobKeepsItsMetadata(t *testing.T) {
	data := blobstoretest.Data(1, 1000)
	d := blobstoretest.Digest(data)
	put := func(t *testing.T, s *blobstore.Store) error { return s.Put(t.Context(), d, data, blobstore.Origin{}) }
	for name, tc := range map[string]struct {
		replace    func(*testing.T, *blobstore.Store) error
		wantHosted bool
	}{
		"put":    {put, true},
		"pulled": {func(t *testing.T, s *blobstore.Store) error { return pull(t, s, data) }, true},
		"deleted first": {
			func(t *testing.T, s *blobstore.Store) error { return errors.Join(s.Delete(d), put(t, s)) }, false,
		},
	} {
		t.Run(name, func(t *testing.T) {
			bad := &fault{err: syscall.EACCES, ops: "open", only: d.Hex()}
			s := openFaulty(t, bad, nil)
			if err := s.Put(t.Context(), d, data, pushed); err != nil {
				t.Fatal(err)
			}
			if _, err := s.Open(d); !errors.Is(err, oci.ErrNotFound) {
				t.Fatalf("Open = %v; want ErrNotFound", err)
			}
			bad.off.Store(true)
			if err := tc.replace(t, s); err != nil {
				t.Fatal(err)
			}
			if info, err := s.Stat(d); err != nil || info.Hosted != tc.wantHosted {
				t.Errorf("Stat = %+v, %v; want Hosted: %t", info, err, tc.wantHosted)
			}
		})
	}
}
