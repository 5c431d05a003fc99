package netfarm

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"runtime"
)

// inside runs the given function on a thread in the host's network namespace. Sockets and processes created by the
// function belong to that namespace, but new goroutines run outside it.
func (h *Host) inside(do func() error) error { return inNamespace(h.file, do) }

func inNamespace(namespace *os.File, do func() error) error {
	done := make(chan error, 1)
	go func() {
		// If restoring the original namespace fails, leave the thread locked so that the runtime terminates it with
		// this goroutine.
		runtime.LockOSThread()
		original, err := os.Open("/proc/thread-self/ns/net")
		if err != nil {
			runtime.UnlockOSThread()
			done <- err
			return
		}
		defer func() { _ = original.Close() }()

		if err := enterNetwork(namespace); err != nil {
			runtime.UnlockOSThread()
			done <- fmt.Errorf("enter network namespace %s: %w", namespace.Name(), err)
			return
		}
		result := do()

		restoreErr := enterNetwork(original)
		if restoreErr == nil {
			runtime.UnlockOSThread()
		}
		done <- errors.Join(result, restoreErr)
	}()
	return <-done
}

// Dial connects from the host to an IP address and port. It does not resolve names.
func (h *Host) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	var conn net.Conn
	err := h.inside(func() (err error) {
		conn, err = new(net.Dialer).DialContext(ctx, network, address)
		return err
	})
	return conn, err
}

// Listen opens a listener in the host's network namespace. The caller must close it.
func (h *Host) Listen(ctx context.Context, network, address string) (net.Listener, error) {
	var listener net.Listener
	err := h.inside(func() (err error) {
		listener, err = new(net.ListenConfig).Listen(ctx, network, address)
		return err
	})
	return listener, err
}

// ListenPacket is like Listen but opens a UDP socket.
func (h *Host) ListenPacket(ctx context.Context, address string) (net.PacketConn, error) {
	var conn net.PacketConn
	err := h.inside(func() (err error) {
		conn, err = new(net.ListenConfig).ListenPacket(ctx, "udp", address)
		return err
	})
	return conn, err
}

// Client returns an HTTP client that connects from the host. It opens a new connection for each request.
func (h *Host) Client() *http.Client {
	return &http.Client{
		Transport: &http.Transport{DialContext: h.Dial, DisableKeepAlives: true, DisableCompression: true},
	}
}
