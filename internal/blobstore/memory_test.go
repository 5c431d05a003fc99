package blobstore_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/blobstoretest"
)

// memoryPartial returns a partial blob that is kept in memory with a window of four pieces.
func memoryPartial(t *testing.T, data []byte, change func(*blobstore.Config)) *blobstore.Partial {
	t.Helper()
	s := openStore(t, func(c *blobstore.Config) {
		c.MinFreeBytes, c.MemoryWindow = 1<<60, 4*blobstoretest.PieceSize
		if change != nil {
			change(c)
		}
	})
	p, err := s.OpenPartial(blobstoretest.List(t, data))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.Close)
	return p
}

// P4.
func TestMemoryKeepsAWindowOfPieces(t *testing.T) {
	data := blobstoretest.Data(4, 12*blobstoretest.PieceSize)
	p := memoryPartial(t, data, nil)
	write := func(i int) error { return p.WritePiece(i, blobstoretest.Piece(p.List(), data, i)) }
	for i := range 4 { // nobody reads yet
		if err := write(i); err != nil {
			t.Fatalf("WritePiece(%d) = %v; want nil", i, err)
		}
	}
	r, err := p.OpenReader()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = r.Close() }()
	ctx := t.Context()
	var out slowWriter
	done := make(chan error, 1)
	go func() { done <- r.WriteRange(ctx, &out, 0, r.Size()) }()
	waitFor(t, func() bool { from, _ := p.Window(); return from == 4 })
	p.SetPeers(2) // another node is slower
	if from, to := p.Window(); from != 2 || to != 6 {
		t.Errorf("Window for a node that needs piece 2 = %d to %d; want 2 to 6", from, to)
	}
	if err := write(6); !errors.Is(err, blobstore.ErrOutsideWindow) {
		t.Errorf("WritePiece(6) outside of the window = %v; want ErrOutsideWindow", err)
	}
	waited := make(chan error, 1)
	go func() { waited <- p.WaitWindow(ctx, 6) }()
	p.SetPeers(3)
	if err := <-waited; err != nil {
		t.Errorf("WaitWindow(6) after the node has got piece 2 = %v; want nil", err)
	}
	p.GiveUp(4)
	if gone, ok := errors.AsType[*blobstore.GoneError](<-done); !ok || gone.Offset != 4*blobstoretest.PieceSize {
		t.Errorf("WriteRange without piece 4 = %v; want a GoneError at its start", gone)
	}
}

// The window can move between the moment at which a reader finds bytes readable and the moment at which it sends them.
func TestAPieceThatHasLeftTheMemoryIsNotReadFromTheFile(t *testing.T) {
	const size = blobstoretest.PieceSize
	data, disk := blobstoretest.Data(4, 12*size), &fault{err: errors.New("the disk fails"), ops: "write"}
	disk.off.Store(true)
	p, err := openFaulty(t, disk, nil).OpenPartial(blobstoretest.List(t, data))
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	r, err := p.OpenReader()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = r.Close() }()
	if err := p.WriteUnchecked(3*size, data[3*size:3*size+10]); err != nil {
		t.Fatal(err)
	}
	for i := range 8 { // pieces 0 and 1 are on disk, 2 and 3 leave the memory again
		disk.off.Store(i < 2)
		p.SetPeers(i)
		if err := p.WritePiece(i, blobstoretest.Piece(p.List(), data, i)); err != nil {
			t.Fatalf("WritePiece(%d) = %v; want nil", i, err)
		}
	}
	for _, off := range []int64{0, 3 * size} {
		var got bytes.Buffer
		if end, err := blobstore.Send(t.Context(), r, &got, off, 6*size); err != nil || !bytes.Equal(got.Bytes(), data[off:end]) {
			t.Errorf("Send from %d = %d, %v; want only bytes of the blob", off, end, err)
		}
	}
}

// A node that reads the upstream in order must not wait forever for a client that reads a range in the middle or at the
// end.
func TestRangesAreServedFromMemoryWhilePiecesArriveInOrder(t *testing.T) {
	data := blobstoretest.Data(6, 40*blobstoretest.PieceSize)
	for _, first := range []int{20, 38, 39} {
		p := memoryPartial(t, data, nil)
		r, err := p.OpenReader()
		if err != nil {
			t.Fatal(err)
		}
		off, n := int64(first)*blobstoretest.PieceSize, int64(blobstoretest.PieceSize)
		var got bytes.Buffer
		done := make(chan error, 1)
		reading, stop := context.WithCancel(t.Context()) // the window no longer moves after the read
		go func() {
			defer stop()
			done <- r.WriteRange(t.Context(), &got, off, n)
		}()
		if first < 39 { // the last piece begins with the chain
			waitFor(t, func() bool { from, _ := p.Window(); return from == first })
		}
		for i := range p.List().Count() {
			if err := p.WaitWindow(reading, i); reading.Err() != nil {
				break // nobody needs the others
			} else if err != nil {
				t.Fatalf("WaitWindow(%d) = %v; want nil", i, err)
			}
			if err := p.WritePiece(i, blobstoretest.Piece(p.List(), data, i)); err != nil {
				t.Fatalf("WritePiece(%d) = %v; want nil", i, err)
			}
		}
		if err := <-done; err != nil || !bytes.Equal(got.Bytes(), data[off:off+n]) {
			t.Errorf("range from piece %d: %d bytes, %v; want its bytes", first, got.Len(), err)
		}
		_ = r.Close()
	}
}

type slowWriter struct {
	mu  sync.Mutex
	got bytes.Buffer
}

func (w *slowWriter) Write(b []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.got.Write(b)
}

func waitFor(t *testing.T, what func() bool) {
	t.Helper()
	for end := time.Now().Add(3 * time.Minute); time.Now().Before(end); time.Sleep(time.Millisecond) {
		if what() {
			return
		}
	}
	t.Fatal("waited 3 minutes in vain")
}

// stalledWriter blocks every Write until letGo is closed.
type stalledWriter struct {
	bytes.Buffer
	letGo chan struct{}
}

func (w *stalledWriter) Write(b []byte) (int, error) {
	<-w.letGo
	return w.Buffer.Write(b)
}

func TestAStalledReaderDelaysOthersOnlyBriefly(t *testing.T) {
	data := blobstoretest.Data(5, 30*blobstoretest.PieceSize+7)
	p := memoryPartial(t, data, func(c *blobstore.Config) { c.MemoryStall = 50 * time.Millisecond })
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	feeding := make(chan error, 1)
	go func() { feeding <- feed(ctx, p, data) }()
	stalled, quick := &stalledWriter{letGo: make(chan struct{})}, &slowWriter{}
	var readers [2]*blobstore.PartialReader
	for k := range readers {
		r, err := p.OpenReader()
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = r.Close() }()
		readers[k] = r
	}
	late := make(chan error, 1)
	go func() { late <- readers[0].WriteRange(ctx, stalled, 0, p.Size()) }()
	if err := readers[1].WriteRange(ctx, quick, 0, p.Size()); err != nil || !bytes.Equal(quick.got.Bytes(), data) {
		t.Errorf("reader beside a stalled one: %d bytes, %v; want all", quick.got.Len(), err)
	}
	close(stalled.letGo)
	if err := <-late; err != nil || !bytes.Equal(stalled.Bytes(), data) {
		t.Errorf("reader that stalled and went on: %d bytes, %v; want all", stalled.Len(), err)
	}
	cancel()
	if err := <-feeding; err != nil {
		t.Errorf("WritePiece: %v", err)
	}
}

// feed writes the pieces of the window until ctx is done.
func feed(ctx context.Context, p *blobstore.Partial, data []byte) error {
	for ctx.Err() == nil {
		changed := p.Changed()
		from, to := p.Window()
		for i := from; i < to; i++ {
			if p.Has(i) {
				continue
			}
			if err := p.WritePiece(i, blobstoretest.Piece(p.List(), data, i)); err != nil && !errors.Is(err, blobstore.ErrOutsideWindow) {
				return err
			}
		}
		select {
		case <-changed:
		case <-time.After(10 * time.Millisecond):
		case <-ctx.Done():
		}
	}
	return nil
}

// pull writes the pieces of a blob, reads it at the same time and commits it.
func pull(ctx context.Context, s *blobstore.Store, t *testing.T, data []byte) error {
	p, err := s.OpenPartial(blobstoretest.List(t, data))
	if err != nil {
		return err
	}
	defer p.Close()
	r, err := p.OpenReader()
	if err != nil {
		return err
	}
	defer func() { _ = r.Close() }()
	feedCtx, cancel := context.WithCancel(ctx)
	feeding := make(chan error, 1)
	go func() { feeding <- feed(feedCtx, p, data) }()
	var got bytes.Buffer
	err = r.WriteRange(ctx, &got, 0, r.Size())
	cancel()
	if feedErr := <-feeding; err == nil {
		err = feedErr
	}
	if err == nil && !bytes.Equal(got.Bytes(), data) {
		err = fmt.Errorf("reader got %d bytes that differ", got.Len())
	}
	if commitErr := p.Commit(blobstore.Origin{}); err == nil && !errors.Is(commitErr, blobstore.ErrNotStored) {
		err = commitErr
	}
	return err
}
