package peers

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"runtime"
	"testing"
	"testing/iotest"
	"time"
)

// A fakeConn is a connection that returns predefined input in chunks and records all writes.
type fakeConn struct {
	net.Conn
	in         io.Reader
	chunkSizes []byte
	reads      int
	writes     [][]byte
	failAt     int // 1-based index of the first write that fails; 0 means that all writes succeed
}

var errInjected = errors.New("injected I/O error")

func (s *fakeConn) Read(b []byte) (int, error) {
	if len(s.chunkSizes) > 0 {
		b = b[:min(len(b), 1+int(s.chunkSizes[s.reads%len(s.chunkSizes)])*257)]
		s.reads++
	}
	return s.in.Read(b)
}

func (s *fakeConn) Write(b []byte) (int, error) {
	if s.failAt > 0 && len(s.writes)+1 >= s.failAt {
		return len(b) / 2, errInjected
	}
	s.writes = append(s.writes, bytes.Clone(b))
	return len(b), nil
}

func record(n int, fill byte) []byte {
	return append(binary.BigEndian.AppendUint16([]byte{23, 3, 3}, uint16(n)), bytes.Repeat([]byte{fill}, n)...)
}

// FuzzRecords reads TLS records or arbitrary data using varying chunk and buffer sizes. The data must arrive
// unchanged, and no read may cross a record boundary.
func FuzzRecords(f *testing.F) {
	f.Add(append(record(100, 1), record(20, 2)...), []byte{0, 3}, []byte{1, 2, 255})
	f.Add(bytes.Repeat(record(16401, 3), 40), []byte{255}, []byte{255, 255})
	f.Add(append(record(0, 0), record(65535, 4)...), []byte{}, []byte{200})
	f.Add([]byte{22, 3}, []byte{0}, []byte{0})

	f.Fuzz(func(t *testing.T, stream, cuts, sizes []byte) {
		c := newRecordConn(&fakeConn{in: bytes.NewReader(stream), chunkSizes: cuts}, newIOBuffers(), nil)
		ends := map[int]bool{}
		for at := 0; at+recordHeader <= len(stream); {
			at += recordHeader + int(binary.BigEndian.Uint16(stream[at+3:]))
			ends[at] = true
		}

		var got []byte
		for i := 0; ; i++ {
			size := 600
			if len(sizes) > 0 {
				size = 1 + int(sizes[i%len(sizes)])*99
			}
			b := make([]byte, size)
			n, err := c.Read(b)
			for at := len(got) + 1; at < len(got)+n; at++ {
				if ends[at] {
					t.Fatalf("Read returned bytes %d to %d; want it to stop at the record boundary at %d",
						len(got), len(got)+n, at)
				}
			}

			got = append(got, b[:n]...)
			if err != nil {
				if err != io.EOF {
					t.Fatalf("Read() = %v; want io.EOF", err)
				}
				break
			}
			if n == 0 {
				t.Fatal("Read() = 0, nil; want data or an error")
			}
		}

		if !bytes.Equal(got, stream) {
			t.Fatalf("read %d bytes that differ from the %d input bytes; want identical data", len(got), len(stream))
		}
		if c.read != nil {
			t.Error("read buffer is still held after EOF; want it released")
		}
	})
}

func TestRecordConnBatchesWrites(t *testing.T) {
	full := record(maxPlaintext+recordOverhead, 1)
	last := record(100+recordOverhead, 2)
	s := &fakeConn{}
	c := newRecordConn(s, newIOBuffers(), nil)
	write := func(r []byte) {
		t.Helper()
		if n, err := c.Write(r); n != len(r) || err != nil {
			t.Fatalf("Write = %d, %v; want %d", n, err, len(r))
		}
	}

	write(last) // no batch has been started, so the record is sent immediately
	if len(s.writes) != 1 {
		t.Fatalf("socket writes after an unbatched record = %d; want 1", len(s.writes))
	}

	c.expect(3*maxPlaintext + 100)
	for range 3 {
		write(full)
	}
	if len(s.writes) != 1 {
		t.Fatalf("socket writes before the batch is complete = %d; want 1", len(s.writes))
	}

	write(last)
	if want := append(bytes.Repeat(full, 3), last...); len(s.writes) != 2 || !bytes.Equal(s.writes[1], want) {
		t.Fatalf("batch was sent in %d socket writes; want 1 write containing all 4 records", len(s.writes)-1)
	}

	c.expect(40 * maxPlaintext)
	for range 40 {
		write(full)
	}
	if len(s.writes) != 5 || !bytes.Equal(bytes.Join(s.writes[2:], nil), bytes.Repeat(full, 40)) {
		t.Errorf("40 records were sent in %d socket writes; want 3 writes containing all records", len(s.writes)-2)
	}
	if c.batch != nil || c.flush() != nil {
		t.Error("batch is still pending or flush failed; want all records sent")
	}
}

func TestRecordConnKeepsTLSAlertInOrderWhenBatching(t *testing.T) {
	s := &fakeConn{}
	c := newRecordConn(s, newIOBuffers(), nil)
	full, alert := record(maxPlaintext+recordOverhead, 1), record(2+recordOverhead, 3)

	c.expect(2 * maxPlaintext)
	var want []byte
	for _, r := range [][]byte{full, alert, full} {
		want = append(want, r...)
		if _, err := c.Write(r); err != nil {
			t.Fatal(err)
		}
	}

	if err := c.flush(); err != nil || !bytes.Equal(bytes.Join(s.writes, nil), want) {
		t.Errorf("flushing the batch returned %v; want no error and all records sent in order", err)
	}
}

func TestRecordConnWriteErrorIsPermanent(t *testing.T) {
	s := &fakeConn{failAt: 1}
	c := newRecordConn(s, newIOBuffers(), nil)
	c.expect(2 * maxPlaintext)
	full := record(maxPlaintext+recordOverhead, 1)

	if _, err := c.Write(full); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Write(full); !errors.Is(err, errInjected) {
		t.Errorf("Write = %v; want %v", err, errInjected)
	}

	s.failAt = 0
	if _, err := c.Write(full); !errors.Is(err, errInjected) || len(s.writes) != 0 {
		t.Errorf("Write after a failure returned %v and made %d socket writes; want %v and no writes",
			err, len(s.writes), errInjected)
	}
	if c.batch != nil {
		t.Error("write buffer is still held after a failure; want it released")
	}
}

func TestRecordConnReleasesBufferOnReadError(t *testing.T) {
	c := newRecordConn(&fakeConn{in: iotest.ErrReader(errInjected)}, newIOBuffers(), nil)
	if n, err := c.Read(make([]byte, 10)); n != 0 || !errors.Is(err, errInjected) || c.read != nil || c.gotBytes {
		t.Errorf("Read() = %d, %v; want 0, %v and the buffer released", n, err, errInjected)
	}
}

// A connection must release its buffers when it becomes idle after transferring data.
func TestIdleStreamReleasesBuffers(t *testing.T) {
	const connections = 100
	a := newCA(t)
	l := listenTCP(t)
	accepted := make(chan net.Conn, connections)
	serveTLS(t, a, l, io.Discard, func(c net.Conn) { accepted <- c })
	client := tlsNetwork(t, a, "client", nil)

	before := memoryInUse()
	done := make(chan error, 2*connections)
	payload := make([]byte, 1<<20)
	exchange := func(c net.Conn, writeFirst bool) {
		if writeFirst {
			_, _ = c.Write(payload)
		}
		_, err := io.CopyN(io.Discard, c, int64(len(payload)))
		if !writeFirst {
			_, _ = c.Write(payload)
		}
		done <- err
		_, _ = c.Read(make([]byte, 1)) // blocks until the connection is closed
	}

	for range connections {
		local, err := client.DialStream(t.Context(), l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		remote := <-accepted
		t.Cleanup(func() { _, _ = local.Close(), remote.Close() })

		go exchange(local, true)
		go exchange(remote, false)
		for range 2 {
			if err := <-done; err != nil {
				t.Fatal(err)
			}
		}
	}

	runtime.Gosched()
	perConn := (memoryInUse() - before) / connections
	t.Logf("memory per idle stream (both endpoints): %d KiB", perConn>>10)
	if limit := uint64(128 << 10); perConn > limit {
		t.Errorf("memory per idle stream (both endpoints) = %d bytes; want at most %d", perConn, limit)
	}
}

func TestRecordConnReleasesBufferOnReadTimeout(t *testing.T) {
	a := newCA(t)
	l := listenTCP(t)
	defer func() { _ = l.Close() }()

	conns := make(chan net.Conn, 1)
	server := tlsNetwork(t, a, "there", nil)
	go func() {
		c, err := l.Accept()
		if err != nil {
			return
		}
		secured, _, _, err := server.dialer.server(t.Context(), c, nil)
		if err != nil {
			t.Error(err)
		}
		conns <- secured
	}()

	raw, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	local, err := tlsNetwork(t, a, "here", nil).dialer.client(t.Context(), raw, "", ProtocolStream, nil)
	if err != nil {
		t.Fatal(err)
	}
	remote := <-conns
	defer func() { _, _ = local.Close(), remote.Close() }()

	got := make(chan error, 1)
	go func() {
		_, err := local.Read(make([]byte, 1))
		got <- err
	}()
	_ = local.SetReadDeadline(time.Now().Add(20 * time.Millisecond))
	if err := <-got; !isTimeout(err) || local.records.read != nil {
		t.Errorf("Read() = %v, buffer held = %t; want a timeout and no buffer", err, local.records.read != nil)
	}

	_ = local.SetReadDeadline(time.Time{})
	if _, err := io.WriteString(remote, "hi"); err != nil {
		t.Fatal(err)
	}
	b := make([]byte, 2)
	if _, err := io.ReadFull(local, b); err != nil || string(b) != "hi" {
		t.Errorf("ReadFull after clearing the deadline = %q, %v; want \"hi\"", b, err)
	}
}
