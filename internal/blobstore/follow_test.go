package blobstore_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/upload"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// readAll reads from a Follower until io.EOF.
func readAll(ctx context.Context, f *blobstore.Follower) ([]byte, error) {
	var all []byte
	buf := make([]byte, 100_000)
	for {
		n, err := f.Read(ctx, buf)
		all = append(all, buf[:n]...)
		if err == io.EOF {
			return all, nil
		}
		if err != nil {
			return all, err
		}
	}
}

func TestFollowUploadReadsDataAsItArrives(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := openStore(t, nil)
		u := startUpload(t, s)
		data := blobstoretest.Data(1, 3*mebi+17)
		f, err := s.FollowUpload(u.ID())
		if err != nil {
			t.Fatal(err)
		}
		if f.Algorithm() != oci.SHA256 {
			t.Errorf("Algorithm = %q; want sha256", f.Algorithm())
		}

		var got []byte
		var readErr error
		done := make(chan struct{})
		go func() {
			defer close(done)
			got, readErr = readAll(t.Context(), f)
		}()

		for part := range slices.Chunk(data, mebi) {
			appendAll(t, u, part)
			synctest.Wait()
		}
		if err := u.Commit(t.Context(), blobstoretest.Digest(data), pushed); err != nil {
			t.Fatal(err)
		}

		<-done
		if readErr != nil || !bytes.Equal(got, data) || f.Digest() != blobstoretest.Digest(data) {
			t.Errorf("read %d bytes with digest %s from the upload (error: %v); want %d bytes with digest %s",
				len(got), f.Digest(), readErr, len(data), blobstoretest.Digest(data))
		}
		if err := f.Close(); err != nil {
			t.Error(err)
		}

		if _, err := s.FollowUpload(u.ID()); !errors.Is(err, oci.ErrNotFound) {
			t.Errorf("FollowUpload after the commit = %v; want ErrNotFound", err)
		}
	})
}

func TestFollowUploadReadsAllDataAfterCommit(t *testing.T) {
	s := openStore(t, nil)
	u := startUpload(t, s)
	data := blobstoretest.Data(1, mebi)
	f, err := s.FollowUpload(u.ID())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = f.Close() }()

	appendAll(t, u, data)
	if err := u.Commit(t.Context(), blobstoretest.Digest(data), pushed); err != nil {
		t.Fatal(err)
	}
	if got, err := readAll(t.Context(), f); err != nil || !bytes.Equal(got, data) {
		t.Errorf("read %d bytes from the committed upload (error: %v); want all of the uploaded data", len(got), err)
	}
}

func TestFollowUploadStopsOnCancellation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := openStore(t, nil)
		u := startUpload(t, s)
		f, err := s.FollowUpload(u.ID())
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = f.Close() }()

		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if _, err := f.Read(ctx, make([]byte, 1)); !errors.Is(err, context.Canceled) {
			t.Errorf("Read with a cancelled context = %v; want context.Canceled", err)
		}

		readErr := make(chan error)
		go func() {
			_, err := f.Read(t.Context(), make([]byte, 1))
			readErr <- err
		}()
		synctest.Wait()
		if err := u.Cancel(); err != nil {
			t.Fatal(err)
		}
		if err := <-readErr; !errors.Is(err, upload.ErrCancelled) {
			t.Errorf("Read of a cancelled upload = %v; want ErrCancelled", err)
		}
	})
}

// A reader of an upload in progress must get an error if a failed disk sync discards data that it has already read.
func TestFollowUploadFailsAfterRollback(t *testing.T) {
	bad := &fault{err: errors.New("bad"), ops: "sync", path: ".data"}
	bad.disabled.Store(true)
	s := openFaulty(t, bad, nil)
	u := startUpload(t, s)
	appendAll(t, u, blobstoretest.Data(1, 1000))

	f, err := s.FollowUpload(u.ID())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = f.Close() }()

	body := &blockingReader{data: blobstoretest.Data(2, 700_000), release: make(chan struct{})}
	go func() {
		defer close(body.release)
		buf := make([]byte, mebi)
		for n := 0; n < 1000+512<<10; {
			k, err := f.Read(t.Context(), buf)
			if err != nil {
				t.Error(err)
				return
			}
			n += k
		}
	}()

	bad.disabled.Store(false)
	if _, err := u.Append(t.Context(), body); !errors.Is(err, blobstore.ErrNotStored) || u.Offset() != 1000 {
		t.Fatalf("Append with a failing sync = %v, leaving offset %d; want ErrNotStored and offset 1000",
			err, u.Offset())
	}
	if _, err := f.Read(t.Context(), make([]byte, 1)); !errors.Is(err, upload.ErrCancelled) {
		t.Errorf("Read after the upload was rolled back = %v; want ErrCancelled", err)
	}
}

// A blockingReader returns its data, then waits for release to be closed before it returns io.EOF.
type blockingReader struct {
	data    []byte
	release chan struct{}
}

func (h *blockingReader) Read(buf []byte) (int, error) {
	if len(h.data) == 0 {
		<-h.release
		return 0, io.EOF
	}
	n := copy(buf, h.data)
	h.data = h.data[n:]
	return n, nil
}
