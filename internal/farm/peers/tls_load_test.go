package peers

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"testing"
	"time"
)

func TestStreamCloseOrDeadlineUnblocksWrite(t *testing.T) {
	a := newCA(t)
	for name, interrupt := range map[string]func(net.Conn){
		"Close":            func(c net.Conn) { _ = c.Close() },
		"SetWriteDeadline": func(c net.Conn) { _ = c.SetWriteDeadline(time.Now()) },
	} {
		accepted := make(chan net.Conn, 1)
		l := listenTCP(t)
		serveTLS(t, a, l, io.Discard, func(c net.Conn) { accepted <- c })
		client := tlsNetwork(t, a, "client", nil)
		local, err := client.DialStream(t.Context(), l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		remote := <-accepted

		writeErr := make(chan error, 1)
		wrote := make(chan struct{}, 1)
		go func() {
			for {
				if _, err := local.Write(make([]byte, 1<<20)); err != nil {
					writeErr <- err
					return
				}
				select {
				case wrote <- struct{}{}:
				default:
				}
			}
		}()

		for stuck := false; !stuck; {
			select {
			case <-wrote:
			case <-time.After(200 * time.Millisecond): // the socket buffers are full
				stuck = true
			}
		}

		began := time.Now()
		interrupt(local)
		// tls.Conn.Close would also interrupt the write, but only after its own five-second timeout.
		if err := <-writeErr; err == nil || time.Since(began) >= 5*time.Second {
			t.Errorf("%s: blocked Write returned %v after %v; want an error within 5s", name, err, time.Since(began))
		}
		_, _ = local.Close(), remote.Close()
	}
}

func TestStreamDataIsIntactWhileOthersOpenAndClose(t *testing.T) {
	a := newCA(t)
	l := listenTCP(t)
	accepted := make(chan net.Conn, 64)
	serveTLS(t, a, l, io.Discard, func(c net.Conn) { accepted <- c })
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	// Start the timer after the first echo, so that the test verifies at least one even on a slow machine.
	startTimer := sync.OnceFunc(func() { time.AfterFunc(2*time.Second, cancel) })

	var group sync.WaitGroup
	group.Go(func() { // run an echo server
		var echoes sync.WaitGroup
		defer echoes.Wait()
		for {
			select {
			case c := <-accepted:
				echoes.Go(func() {
					defer func() { _ = c.Close() }()
					_, _ = io.Copy(c, c)
				})
			case <-ctx.Done():
				return
			}
		}
	})

	shared := newIdentity(t, a, "client")
	for i := range 4 {
		group.Go(func() {
			for n := 1; ctx.Err() == nil; n++ {
				p := newClient(t, shared, nil)
				err := echoOnce(ctx, p, l.Addr().String(), n*(i+1)*7919%(600<<10), n%3 == 0)
				if err != nil && ctx.Err() == nil {
					t.Error(err)
				}
				startTimer()
				p.Close()
			}
		})
	}

	group.Wait()
	for len(accepted) > 0 {
		_ = (<-accepted).Close()
	}
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		t.Error("no echo completed within 3m; want at least 1")
	}
}

// echoOnce sends data over a new stream and verifies the echo. If abort is set, it closes the stream halfway instead.
func echoOnce(ctx context.Context, client *Network, address string, size int, abort bool) error {
	c, err := client.DialStream(ctx, address)
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	stop := context.AfterFunc(ctx, func() { _ = c.Close() })
	defer stop()

	sent := bytes.Repeat([]byte{byte(size), byte(size >> 8), 7}, size/3+1)
	wrote := make(chan error, 1)
	go func() {
		_, err := c.Write(sent)
		wrote <- err
	}()

	if abort {
		_, _ = io.ReadFull(c, make([]byte, len(sent)/2))
		_ = c.Close()
		<-wrote
		return nil
	}

	got := make([]byte, len(sent))
	if _, err := io.ReadFull(c, got); err != nil {
		return fmt.Errorf("read %d-byte echo: %w", len(sent), err)
	}
	if err := <-wrote; err != nil || !bytes.Equal(got, sent) {
		return fmt.Errorf("write failed or %d-byte echo differs from the sent data: %w", len(sent), err)
	}
	return nil
}
