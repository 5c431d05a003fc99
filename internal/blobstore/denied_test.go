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

// A permission error makes a blob appear missing. The file may be the only copy, so the blob must reappear once it is
// readable again. Other errors do not hide the blob (P5, P18).
func TestPermissionErrorHidesBlobTemporarily(t *testing.T) {
	for cause, wantMissing := range map[syscall.Errno]bool{
		syscall.EACCES: true,
		syscall.EPERM:  true,
		syscall.EMFILE: false,
		syscall.ENOMEM: false,
	} {
		synctest.Test(t, func(t *testing.T) {
			data := blobstoretest.Data(1, 1000)
			d := blobstoretest.Digest(data)
			bad := &fault{err: cause, ops: "open", path: d.Hex()}
			s := openFaulty(t, bad, nil)
			defer runStore(t, s)()
			if err := s.Put(t.Context(), d, data, pushed); err != nil {
				t.Fatal(err)
			}

			if _, err := s.Open(d); errors.Is(err, oci.ErrNotFound) != wantMissing {
				t.Errorf("with injected error %v, Open() = %v; want blob reported as not found = %t",
					cause, err, wantMissing)
			}

			time.Sleep(time.Minute)
			if _, err := s.Stat(d); errors.Is(err, oci.ErrNotFound) != wantMissing {
				t.Errorf("with injected error %v, Stat() = %v; want blob reported as not found = %t",
					cause, err, wantMissing)
			}
			if err := s.DeleteCached(d); err != nil { // DeleteCached must skip hosted blobs
				t.Fatal(err)
			}

			bad.disabled.Store(true)
			time.Sleep(time.Minute)
			if got, err := blobstoretest.Read(t, s, d); err != nil || !bytes.Equal(got, data) {
				t.Errorf("Read after recovering from %v = %d bytes, %v; want the original data", cause, len(got), err)
			}
			if u := s.Usage(); u.Bytes != 1000 || u.HostedBytes != 1000 {
				t.Errorf("Usage after recovering from %v = %+v; want 1000 bytes, all hosted", cause, u)
			}
		})
	}
}

func TestUnreadableBlobDoesNotReappearAfterDelete(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		data := blobstoretest.Data(1, 1000)
		d := blobstoretest.Digest(data)
		bad := &fault{err: syscall.EACCES, ops: "open", path: d.Hex()}
		s := openFaulty(t, bad, nil)
		defer runStore(t, s)()
		if err := s.Put(t.Context(), d, data, pushed); err != nil {
			t.Fatal(err)
		}

		if _, err := s.Open(d); !errors.Is(err, oci.ErrNotFound) {
			t.Fatalf("Open = %v; want ErrNotFound", err)
		}
		if err := s.Delete(d); err != nil {
			t.Fatal(err)
		}

		bad.disabled.Store(true)
		time.Sleep(time.Minute)
		if _, err := s.Stat(d); !errors.Is(err, oci.ErrNotFound) {
			t.Errorf("Stat after Delete = %v; want ErrNotFound", err)
		}
	})
}

// A hosted (pushed) blob must stay exempt from eviction if it is stored again while its file is unreadable, because it
// cannot be downloaded from an upstream (P5).
func TestUnreadableBlobStaysHostedWhenStoredAgain(t *testing.T) {
	data := blobstoretest.Data(1, 1000)
	d := blobstoretest.Digest(data)
	put := func(t *testing.T, s *blobstore.Store) error { return s.Put(t.Context(), d, data, blobstore.Origin{}) }

	for name, tc := range map[string]struct {
		replace    func(*testing.T, *blobstore.Store) error
		wantHosted bool
	}{
		"replaced by Put":  {put, true},
		"replaced by pull": {func(t *testing.T, s *blobstore.Store) error { return pull(t, s, data) }, true},
		"deleted before Put": {
			func(t *testing.T, s *blobstore.Store) error { return errors.Join(s.Delete(d), put(t, s)) }, false,
		},
	} {
		t.Run(name, func(t *testing.T) {
			bad := &fault{err: syscall.EACCES, ops: "open", path: d.Hex()}
			s := openFaulty(t, bad, nil)
			if err := s.Put(t.Context(), d, data, pushed); err != nil {
				t.Fatal(err)
			}

			if _, err := s.Open(d); !errors.Is(err, oci.ErrNotFound) {
				t.Fatalf("Open = %v; want ErrNotFound", err)
			}

			bad.disabled.Store(true)
			if err := tc.replace(t, s); err != nil {
				t.Fatal(err)
			}
			if info, err := s.Stat(d); err != nil || info.Hosted != tc.wantHosted {
				t.Errorf("Stat = %+v, %v; want Hosted: %t", info, err, tc.wantHosted)
			}
		})
	}
}
