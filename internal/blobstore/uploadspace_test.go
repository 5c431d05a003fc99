package blobstore_test

import (
	"bytes"
	"errors"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

func withHostedLimit(c *blobstore.Config) { c.MaxHosted = 4 * mebi }

// abandonUpload starts an upload of the given size, closes it and returns its ID.
func abandonUpload(t *testing.T, s *blobstore.Store, size int) string {
	t.Helper()
	u := startUpload(t, s)
	appendAll(t, u, make([]byte, size))
	if err := u.Close(); err != nil {
		t.Fatal(err)
	}
	return u.ID()
}

func TestUploadDiscardedWhenDiskIsFull(t *testing.T) {
	for _, op := range []string{"write", "sync", "create", "rename"} {
		t.Run(op, func(t *testing.T) {
			bad := &fault{err: syscall.ENOSPC, ops: op, path: "uploads"}
			bad.disabled.Store(true)
			var dir string
			s := openFaulty(t, bad, func(c *blobstore.Config) { dir = c.Dir })
			u := startUpload(t, s)
			appendAll(t, u, make([]byte, 1000))

			bad.disabled.Store(false)
			_, err := u.Append(t.Context(), bytes.NewReader(make([]byte, 1000)))
			if !errors.Is(err, blobstore.ErrNotStored) {
				t.Errorf("Append on a full disk = %v; want ErrNotStored", err)
			}
			wantNoUploads(t, s, dir)
		})
	}
}

// An upload that has been idle for more than a minute is deleted if its space is needed. Committed blobs are kept.
func TestIdleUploadYieldsSpace(t *testing.T) {
	for name, needSpace := range map[string]func(*testing.T, *blobstore.Store) error{
		"space check": func(_ *testing.T, s *blobstore.Store) error { return s.CheckHostedSpace() },
		"append": func(t *testing.T, s *blobstore.Store) error {
			u := startUpload(t, s)
			_, err := u.Append(t.Context(), bytes.NewReader(make([]byte, 1000)))
			return errors.Join(err, u.Cancel())
		},
		"peer upload": func(_ *testing.T, s *blobstore.Store) error {
			u, err := s.StartPeerUpload(oci.SHA256, 1000)
			if err != nil {
				return err
			}
			return u.Cancel()
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dir := t.TempDir()
				s := openDir(t, dir, withHostedLimit)
				data := blobstoretest.Data(1, mebi)
				if err := s.Put(t.Context(), blobstoretest.Digest(data), data, pushed); err != nil {
					t.Fatal(err)
				}
				abandonUpload(t, s, 3*mebi)

				time.Sleep(59 * time.Second)
				if err := needSpace(t, s); !errors.Is(err, blobstore.ErrNotStored) {
					t.Errorf("request for space after 59s = %v; want ErrNotStored", err)
				}

				time.Sleep(2 * time.Second)
				if err := needSpace(t, s); err != nil {
					t.Errorf("request for space after 61s = %v; want nil", err)
				}
				wantNoUploads(t, s, dir)
				wantBlob(t, s, blobstoretest.Digest(data), data)
			})
		})
	}
}

// Clients push several layers concurrently. All of them must get the space, although only one deletes the idle upload.
func TestIdleUploadYieldsToConcurrentRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := openStore(t, func(c *blobstore.Config) { c.MaxHosted = 1000 })
		for range 20 {
			abandonUpload(t, s, 1000)
			time.Sleep(2 * time.Minute)

			var requests sync.WaitGroup
			for range 5 {
				requests.Go(func() {
					if err := s.CheckHostedSpace(); err != nil {
						t.Errorf("CheckHostedSpace = %v; want nil", err)
					}
				})
			}
			requests.Wait()
		}
	})
}

func TestIdleUploadKeptIfOnlyHeadroomIsMissing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := openStore(t, withHostedLimit)
		id := abandonUpload(t, s, 4*mebi-2000)
		time.Sleep(time.Hour)

		if err := s.CheckHostedSpace(); err != nil {
			t.Errorf("CheckHostedSpace = %v; want nil", err)
		}
		appendAll(t, startUpload(t, s), make([]byte, 1000))
		reopenUpload(t, s, id)
	})
}

func TestOpenUploadKeepsItsSpace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := openStore(t, withHostedLimit)
		data := blobstoretest.Data(1, 4*mebi)
		u := startUpload(t, s)
		appendAll(t, u, data)
		time.Sleep(time.Hour)

		if err := s.CheckHostedSpace(); !errors.Is(err, blobstore.ErrNotStored) {
			t.Errorf("CheckHostedSpace = %v; want ErrNotStored", err)
		}
		if err := u.Commit(t.Context(), blobstoretest.Digest(data), pushed); err != nil {
			t.Fatalf("Commit = %v; want nil", err)
		}
		wantBlob(t, s, blobstoretest.Digest(data), data)
	})
}
