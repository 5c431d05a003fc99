package peers

import (
	"errors"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"
)

// echoed opens a stream, and wants the taker to read what is written to it.
func echoed(t *testing.T, dial func() (net.Conn, error), taken <-chan net.Conn) (here, there net.Conn) {
	t.Helper()
	here, err := dial()
	if err != nil {
		t.Fatal(err)
	}
	go func() { _, _ = io.WriteString(here, "hello") }()
	there = <-taken
	front := make([]byte, len("hello"))
	if _, err := io.ReadFull(there, front); err != nil || string(front) != "hello" {
		t.Fatalf("ReadFull = %q, %v; want what was written", front, err)
	}
	return here, there
}

// checkStream wants both directions, deadlines and the end to be the connection's own.
func checkStream(t *testing.T, here, there net.Conn) {
	t.Helper()
	go func() { _, _ = io.WriteString(there, "back") }()
	back := make([]byte, 4)
	if _, err := io.ReadFull(here, back); err != nil || string(back) != "back" {
		t.Errorf("ReadFull = %q, %v; want what the taker wrote", back, err)
	}
	if err := there.SetDeadline(time.Now().Add(30 * time.Millisecond)); err != nil {
		t.Fatal(err)
	}
	began := time.Now()
	if _, err := there.Read(back); !errors.Is(err, os.ErrDeadlineExceeded) || time.Since(began) > timing.IdleTimeout {
		t.Errorf("Read past its deadline = %v after %v; want it exceeded in time", err, time.Since(began))
	}
	if err := there.SetDeadline(time.Time{}); err != nil {
		t.Fatal(err)
	}
	if err := there.Close(); err != nil {
		t.Error(err)
	}
	if _, err := here.Read(back); !errors.Is(err, io.EOF) {
		t.Errorf("Read after the taker's Close = %v; want the end", err)
	}
	_ = here.Close()
}
