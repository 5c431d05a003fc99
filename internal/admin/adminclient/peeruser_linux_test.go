//go:build system

package adminclient_test

import (
	"errors"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/pullonce/pullonce/test/needs"
)

// listenAs listens on a new unix socket as the user with the given ID.
func listenAs(t *testing.T, uid int) net.Listener {
	t.Helper()
	dir, err := os.MkdirTemp("/tmp", "p2p")
	if err := errors.Join(err, os.Chmod(dir, 0o777)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })

	var listener net.Listener
	done := make(chan error)
	go func() {
		runtime.LockOSThread() // setuid affects only this thread, which exits with the goroutine
		if _, _, errno := syscall.RawSyscall(syscall.SYS_SETUID, uintptr(uid), 0, 0); errno != 0 {
			done <- errno
			return
		}
		listener, err = net.Listen("unix", filepath.Join(dir, "s"))
		done <- err
	}()
	if err := <-done; err != nil {
		t.Fatal(err)
	}

	return listener
}

func TestSystemClientRejectsUntrustedSocketOwner(t *testing.T) {
	needs.Root(t)
	const otherUID = 54321
	var requests atomic.Int32
	listener := listenAs(t, otherUID)
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		requests.Add(1)
		_, _ = w.Write([]byte(`{"schema_version": 1}`))
	})}
	go func() { _ = server.Serve(listener) }()
	defer func() { _ = server.Close() }()

	c := newClient(t, "unix://"+listener.Addr().String())
	_, err := c.SetUsers(t.Context(), []byte("ann:hash"))
	if err == nil || !strings.Contains(err.Error(), "belongs to user 54321") || requests.Load() > 0 {
		t.Errorf("SetUsers() = %v after %d requests; want no requests and an error that identifies the socket's owner",
			err, requests.Load())
	}

	c.TrustedUsers = []int{otherUID}
	if _, err := c.SetUsers(t.Context(), []byte("ann:hash")); err != nil {
		t.Errorf("SetUsers() with a trusted socket owner = %v; want no error", err)
	}
}
