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

// openTestStream dials a stream, checks that data reaches the accepting side, and returns both endpoints.
func openTestStream(t *testing.T, dial func() (net.Conn, error), accepted <-chan net.Conn) (local, remote net.Conn) {
	t.Helper()
	local, err := dial()
	if err != nil {
		t.Fatal(err)
	}

	go func() { _, _ = io.WriteString(local, "hello") }()
	remote = <-accepted
	got := make([]byte, len("hello"))
	if _, err := io.ReadFull(remote, got); err != nil || string(got) != "hello" {
		t.Fatalf("ReadFull() = %q, %v; want \"hello\"", got, err)
	}
	return local, remote
}

// checkStream checks that the accepting side of a stream can send data, set a deadline and close the stream.
func checkStream(t *testing.T, local, remote net.Conn) {
	t.Helper()
	go func() { _, _ = io.WriteString(remote, "back") }()
	back := make([]byte, 4)
	if _, err := io.ReadFull(local, back); err != nil || string(back) != "back" {
		t.Errorf("ReadFull() = %q, %v; want \"back\"", back, err)
	}

	if err := remote.SetDeadline(time.Now().Add(30 * time.Millisecond)); err != nil {
		t.Fatal(err)
	}
	began := time.Now()
	if _, err := remote.Read(back); !errors.Is(err, os.ErrDeadlineExceeded) || time.Since(began) > timing.IdleTimeout {
		t.Errorf("Read() = %v after %v; want ErrDeadlineExceeded within %v", err, time.Since(began), timing.IdleTimeout)
	}

	if err := remote.SetDeadline(time.Time{}); err != nil {
		t.Fatal(err)
	}
	if err := remote.Close(); err != nil {
		t.Error(err)
	}
	if _, err := local.Read(back); !errors.Is(err, io.EOF) {
		t.Errorf("Read after the peer closed the stream = %v; want io.EOF", err)
	}
	_ = local.Close()
}
