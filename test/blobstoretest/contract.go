package blobstoretest

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

// Run runs the blob store contract tests. Each subtest calls open to obtain an empty store and closes the store when
// done.
func Run(t *testing.T, open func(*testing.T) *blobstore.Store) {
	tests := []struct {
		name string
		test func(*testing.T, *blobstore.Store)
	}{
		{"ConcurrentReadersAndWriters", testConcurrentReadWrite},
		{"FirstPieceStreamsImmediately", testFirstPieceStreams},
		{"LastPieceWithheldUntilComplete", testLastPieceWithheld},
		{"RangeReadsDuringWrite", testRangeReads},
		{"FailurePropagatesToReaders", testFailurePropagates},
		{"ReadHonorsCancellation", testReadCancellation},
		{"EmptyAndSinglePieceBlobs", testSmallBlobs},
		{"OnePartialPerDigest", testOnePartialPerDigest},
		{"InvalidPieceRejected", testInvalidPiece},
		{"CommittedBlobIsReadable", testCommit},
		{"CommitRejectsIncompleteBlob", testCommitIncomplete},
		{"ReaderSurvivesCommitAndDelete", testReaderSurvivesDelete},
		{"PiecesSurviveClose", testPiecesSurviveClose},
		{"PutVerifiesAndStores", testPut},
		{"RepositoryLinks", testRepoLinks},
	}

	for _, tc := range tests {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			s := open(t)
			defer func() {
				if err := s.Close(); err != nil {
					t.Errorf("Close() = %v; want nil", err)
				}
			}()
			tc.test(t, s)
		})
	}
}

var repo = oci.Repository{Upstream: "docker.io", Path: "library/nginx"}

// fill writes all pieces of data to p, in the sequence returned by order(pieceCount).
func fill(p *blobstore.Partial, data []byte, order func(n int) []int) error {
	for _, i := range order(p.List().Count()) {
		if err := p.WritePiece(i, Piece(p.List(), data, i)); err != nil {
			return err
		}
	}
	return nil
}

func inOrder(n int) []int {
	order := make([]int, n)
	for i := range order {
		order[i] = i
	}
	return order
}

func open(t *testing.T, s *blobstore.Store, data []byte) *blobstore.Partial {
	t.Helper()
	p, err := s.OpenPartial(List(t, data))
	if err != nil {
		t.Fatalf("OpenPartial: %v", err)
	}
	t.Cleanup(p.Close)
	return p
}

func read(ctx context.Context, p *blobstore.Partial, off, n int64) ([]byte, error) {
	r, err := p.OpenReader()
	if err != nil {
		return nil, err
	}
	defer func() { _ = r.Close() }()

	var got bytes.Buffer
	err = r.WriteRange(ctx, &got, off, n)
	return got.Bytes(), err
}

func timeoutContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

func testConcurrentReadWrite(t *testing.T, s *blobstore.Store) {
	data := Data(1, 40*PieceSize+17)
	p := open(t, s, data)
	ctx := timeoutContext(t)

	var readers, writers sync.WaitGroup
	for k := range 8 {
		readers.Go(func() {
			got, err := read(ctx, p, 0, p.Size())
			if err != nil || !bytes.Equal(got, data) {
				t.Errorf("reader %d: read %d bytes (match: %v), error %v; want %d matching bytes",
					k, len(got), bytes.Equal(got, data), err, len(data))
			}
		})
	}

	for range 3 {
		writers.Go(func() {
			if err := fill(p, data, rand.Perm); err != nil {
				t.Errorf("WritePiece: %v", err)
			}
		})
	}

	readers.Wait()
	writers.Wait()
}

func testFirstPieceStreams(t *testing.T, s *blobstore.Store) {
	data := Data(2, 3*PieceSize)
	p := open(t, s, data)
	r, err := p.OpenReader()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = r.Close() }()

	ctx, cancel := context.WithCancel(timeoutContext(t))
	pr, pw := io.Pipe()
	done := make(chan error, 1)
	go func() { done <- r.WriteRange(ctx, pw, 0, p.Size()) }()

	if err := p.WritePiece(0, data[:PieceSize]); err != nil {
		t.Fatal(err)
	}
	got := make([]byte, PieceSize)
	if _, err := io.ReadFull(pr, got); err != nil || !bytes.Equal(got, data[:PieceSize]) {
		t.Errorf("reading piece 0 before piece 1 is written: wrong data or error %v; want the content of piece 0", err)
	}

	cancel()
	_ = pr.Close()
	if err := <-done; !errors.Is(err, context.Canceled) {
		t.Errorf("cancelled WriteRange of an incomplete blob = %v; want context.Canceled", err)
	}
}

func testLastPieceWithheld(t *testing.T, s *blobstore.Store) {
	data := Data(3, 3*PieceSize+5)
	p := open(t, s, data)
	l := p.List()
	write := func(i int) {
		t.Helper()
		if err := p.WritePiece(i, Piece(l, data, i)); err != nil {
			t.Fatalf("WritePiece(%d) = %v; want nil", i, err)
		}
	}

	write(0)
	write(2)
	write(3)

	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if end, err := p.Readable(ctx, 3*PieceSize); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Readable(last piece) with a piece missing = %d, %v; want context.DeadlineExceeded", end, err)
	}
	if end, err := p.Readable(timeoutContext(t), 2*PieceSize); err != nil || end != 3*PieceSize {
		t.Errorf("Readable(piece 2) = %d, %v; want %d (the end of piece 2)", end, err, 3*PieceSize)
	}

	write(1)
	if end, err := p.Readable(timeoutContext(t), 0); err != nil || end != int64(len(data)) {
		t.Errorf("Readable(0) of a complete blob = %d, %v; want %d", end, err, len(data))
	}
}

func testRangeReads(t *testing.T, s *blobstore.Store) {
	data := Data(4, 20*PieceSize+99)
	p := open(t, s, data)
	ctx := timeoutContext(t)

	var writer sync.WaitGroup
	writer.Go(func() {
		if err := fill(p, data, inOrder); err != nil {
			t.Errorf("WritePiece: %v", err)
		}
	})

	size := int64(len(data))
	for _, r := range [][2]int64{
		{0, 1},
		{PieceSize - 1, 2},
		{5, 7 * PieceSize},
		{size - 1, 1},
		{19 * PieceSize, PieceSize + 99},
		{3, 0},
		{0, size},
	} {
		got, err := read(ctx, p, r[0], r[1])
		if err != nil || !bytes.Equal(got, data[r[0]:r[0]+r[1]]) {
			t.Errorf("read(offset and length %v) = %d bytes, %v; want the blob's content in that range",
				r, len(got), err)
		}
	}

	for _, r := range [][2]int64{{-1, 1}, {0, size + 1}, {size, 1}, {1, -1}} {
		if got, err := read(ctx, p, r[0], r[1]); err == nil || len(got) > 0 {
			t.Errorf("read(offset and length %v) = %d bytes, %v; want 0 bytes and an error", r, len(got), err)
		}
	}

	writer.Wait()
}

func testFailurePropagates(t *testing.T, s *blobstore.Store) {
	data := Data(5, 4*PieceSize)
	p := open(t, s, data)
	for i := range 3 {
		if err := p.WritePiece(i, Piece(p.List(), data, i)); err != nil {
			t.Fatal(err)
		}
	}

	type result struct {
		data []byte
		err  error
	}
	done := make(chan result, 1)
	go func() {
		got, err := read(timeoutContext(t), p, 0, p.Size())
		done <- result{got, err}
	}()
	if _, err := p.Readable(timeoutContext(t), 0); err != nil {
		t.Fatal(err)
	}

	p.Fail(oci.ErrUnavailable)
	got := <-done
	if !errors.Is(got.err, oci.ErrUnavailable) || len(got.data) > 3*PieceSize || !bytes.HasPrefix(data, got.data) {
		t.Errorf("read of a failed blob = %d bytes, %v; want at most the first 3 pieces and oci.ErrUnavailable",
			len(got.data), got.err)
	}

	if err := p.WritePiece(3, Piece(p.List(), data, 3)); !errors.Is(err, oci.ErrUnavailable) {
		t.Errorf("WritePiece after Fail = %v; want oci.ErrUnavailable", err)
	}
	if _, err := p.Readable(timeoutContext(t), 0); !errors.Is(err, oci.ErrUnavailable) {
		t.Errorf("Readable after Fail = %v; want oci.ErrUnavailable", err)
	}
}

func testReadCancellation(t *testing.T, s *blobstore.Store) {
	p := open(t, s, Data(6, 2*PieceSize))
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() {
		_, err := read(ctx, p, 0, p.Size())
		done <- err
	}()

	cancel()
	if err := <-done; !errors.Is(err, context.Canceled) {
		t.Errorf("WriteRange with a cancelled context = %v; want %v", err, context.Canceled)
	}
}

func testSmallBlobs(t *testing.T, s *blobstore.Store) {
	for _, size := range []int{0, 1, PieceSize} {
		data := Data(7, size)
		p := open(t, s, data)
		if err := p.WritePiece(0, data); err != nil {
			t.Fatalf("WritePiece of %d bytes: %v", size, err)
		}

		got, err := read(timeoutContext(t), p, 0, int64(size))
		if err != nil || !bytes.Equal(got, data) || !p.Complete() {
			t.Errorf("read of a %d-byte blob = %d bytes, %v, and Complete() = %v; want the full content and true",
				size, len(got), err, p.Complete())
		}
	}
}

func testOnePartialPerDigest(t *testing.T, s *blobstore.Store) {
	data := Data(8, 4*PieceSize)
	l := List(t, data)

	first, err := s.OpenPartial(l)
	if err != nil {
		t.Fatal(err)
	}
	second, err := s.OpenPartial(l)
	if err != nil || first != second {
		t.Fatalf("second OpenPartial = %p, %v; want %p, as returned by the first call", second, err, first)
	}

	if _, err := s.OpenPartial(List(t, data)); !errors.Is(err, blobstore.ErrListConflict) {
		t.Errorf("OpenPartial with a different piece list = %v; want ErrListConflict", err)
	}

	found, err := s.FindPartial(l.Digest())
	if err != nil || found != first {
		t.Errorf("FindPartial = %p, %v; want %p", found, err, first)
	}

	for range 3 {
		first.Close()
	}
	if _, err := s.FindPartial(Digest([]byte("nothing"))); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("FindPartial(unknown digest) = %v; want oci.ErrNotFound", err)
	}
}

func testInvalidPiece(t *testing.T, s *blobstore.Store) {
	data := Data(9, 2*PieceSize)
	p := open(t, s, data)

	for _, bad := range []struct{ i, n int }{{-1, PieceSize}, {2, PieceSize}, {0, PieceSize - 1}, {1, 0}} {
		if err := p.WritePiece(bad.i, make([]byte, bad.n)); err == nil {
			t.Errorf("WritePiece(%d, %d bytes) = nil; want an error", bad.i, bad.n)
		}
	}

	if _, err := p.ReadPiece(0, make([]byte, PieceSize)); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("ReadPiece of a missing piece = %v; want oci.ErrNotFound", err)
	}
}
