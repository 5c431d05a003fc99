package main

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/coreos/go-systemd/v22/activation"
	"github.com/coreos/go-systemd/v22/daemon"

	"github.com/pullonce/pullonce/node"
	"golang.org/x/sys/unix"
)

const (
	// fdStoreName is the name of the registry's sockets in systemd's file descriptor store.
	fdStoreName = "registry"
	// restartTimeout is how long clients may wait for p2pd to restart. After that, their connections are closed, and
	// the clients fall back to the upstream. The limit is shorter than dockerd's 15-second timeout.
	restartTimeout = 10 * time.Second
)

// A serviceManager reports the process state to systemd (see sd_notify(3)) and keeps the registry's listening sockets
// open across restarts. Clients that connect during a restart are served by the next process.
//
// The sockets are preserved in systemd's file descriptor store. A new process removes them from the store and puts them
// back only when its node is ready. If startup fails, the kernel therefore closes the sockets, and clients fall back to
// the upstream immediately. systemd itself empties the store after systemctl stop.
type serviceManager struct {
	socket string // systemd notification socket; empty without systemd
	log    *slog.Logger

	mu      sync.Mutex
	sockets map[string]*net.TCPListener // keyed by listen address
	timer   *time.Timer                 // closes inherited sockets if startup takes too long
}

// newServiceManager returns a serviceManager that inherits the previous process's listening sockets from systemd. The
// manager closes these sockets unless m.listen is called within restartTimeout.
func newServiceManager(log *slog.Logger) *serviceManager {
	m := &serviceManager{socket: os.Getenv("NOTIFY_SOCKET"), log: log, sockets: make(map[string]*net.TCPListener)}
	for _, file := range activation.Files(true) {
		l, err := net.FileListener(file)
		_ = file.Close()
		if tcp, ok := l.(*net.TCPListener); ok && err == nil {
			m.sockets[l.Addr().String()] = tcp
		}
	}

	m.send("FDSTOREREMOVE=1\nFDNAME=" + fdStoreName)
	m.timer = time.AfterFunc(restartTimeout, m.closeSockets)
	return m
}

// listen is like net.Listen, but reuses an existing socket for address if m has one. It returns a duplicate of the
// socket, so the port stays open when the caller closes the listener. It also stops the timer that closes inherited
// sockets.
func (m *serviceManager) listen(ctx context.Context, network, address string) (net.Listener, error) {
	m.mu.Lock()
	defer m.mu.Unlock()

	m.timer.Stop()
	if m.sockets[address] == nil {
		l, err := m.newListener(ctx, network, address)
		if err != nil {
			return nil, err
		}

		// On a host without IPv6, listening on [::] actually binds 0.0.0.0. If an inherited socket already has that
		// address, use it instead of the new socket. Keeping both would make the kernel split connections between them.
		if actual := l.Addr().String(); m.sockets[actual] != nil {
			_ = l.Close()
			l = m.sockets[actual]
			delete(m.sockets, actual)
		}
		m.sockets[address] = l.(*net.TCPListener)
	}

	duplicate, err := m.sockets[address].File()
	if err != nil {
		return nil, err
	}
	defer func() { _ = duplicate.Close() }()
	return net.FileListener(duplicate)
}

// newListener is like net.Listen, but also works on a port that "p2pd reserve" has reserved.
func (m *serviceManager) newListener(ctx context.Context, network, address string) (net.Listener, error) {
	return (&net.ListenConfig{Control: m.setReusePort}).Listen(ctx, network, address)
}

// setReusePort enables SO_REUSEPORT, so that the socket can bind to a port held by "p2pd reserve". It does nothing
// without systemd, where ports are never reserved and the option could let two nodes share a port by accident.
func (m *serviceManager) setReusePort(_, _ string, socket syscall.RawConn) (err error) {
	if m.socket == "" {
		return nil
	}

	closed := socket.Control(func(fd uintptr) {
		err = errors.Join(
			unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEPORT, 1),
			// Disable SO_REUSEADDR, so that startup fails if another user has bound the port. That user could otherwise
			// take over the port when the node stops.
			unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEADDR, 0),
		)
	})
	return errors.Join(closed, err)
}

// release closes the sockets and removes them from systemd's store. It is called when the node has failed.
func (m *serviceManager) release() {
	m.send("FDSTOREREMOVE=1\nFDNAME=" + fdStoreName)
	m.closeSockets()
}

// stopping tells systemd that the process is shutting down. Without systemd, it closes the sockets, because no other
// process will take them over.
func (m *serviceManager) stopping() {
	m.send(daemon.SdNotifyStopping)
	if m.socket == "" {
		m.closeSockets()
	}
}

func (m *serviceManager) closeSockets() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, l := range m.sockets {
		_ = l.Close()
	}
	clear(m.sockets)
}

// monitor waits until n is ready, then notifies systemd and passes it the registry sockets. If the systemd watchdog is
// enabled, monitor sends heartbeats until ctx is done. It skips heartbeats while the registry is unresponsive, so that
// systemd restarts the process.
func (m *serviceManager) monitor(ctx context.Context, n *node.Node) {
	if m.socket == "" {
		return
	}

	select {
	case <-n.Ready():
	case <-ctx.Done():
		return
	}
	m.ready(append(n.RegistryAddresses(), n.ContainerAddress()))

	limit, err := daemon.SdWatchdogEnabled(false)
	if err != nil {
		m.log.Warn("cannot enable the systemd watchdog", slog.Any("error", err))
	}
	if limit == 0 {
		return
	}

	tick := time.NewTicker(limit / 4)
	defer tick.Stop()
	for {
		if isResponsive(ctx, clientAddress(n.RegistryAddresses()[0]), limit/4) {
			m.send(daemon.SdNotifyWatchdog)
		}

		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// ready notifies systemd that the node is ready. It saves the sockets that listen on the given addresses in systemd's
// file descriptor store, and closes all other sockets.
func (m *serviceManager) ready(addresses []string) {
	m.mu.Lock()
	defer m.mu.Unlock()

	var kept []int
	for name, l := range m.sockets {
		if !slices.Contains(addresses, l.Addr().String()) {
			_ = l.Close()
			delete(m.sockets, name)
			continue
		}
		if raw, err := l.SyscallConn(); err == nil {
			_ = raw.Control(func(fd uintptr) { kept = append(kept, int(fd)) })
		}
	}

	m.send(daemon.SdNotifyReady+"\nFDSTORE=1\nFDNAME="+fdStoreName, kept...)
}

// reload calls f to reload credentials, notifying systemd before and after.
func (m *serviceManager) reload(n *node.Node, f func()) {
	select {
	case <-n.Ready():
		m.send(daemon.SdNotifyReloading)
		defer m.send(daemon.SdNotifyReady)
	default: // do not notify systemd before the node is ready
	}
	f()
}

// send sends state and any file descriptors to systemd. Errors are logged rather than returned, because the node can
// run without systemd.
func (m *serviceManager) send(state string, files ...int) {
	if m.socket == "" {
		return
	}
	if err := notify(m.socket, state, files...); err != nil {
		m.log.Warn("cannot notify systemd", slog.String("state", state), slog.Any("error", err))
	}
}

// notify sends state and the file descriptors to systemd's socket in one datagram.
func notify(socket, state string, files ...int) error {
	c, err := net.DialUnix("unixgram", nil, &net.UnixAddr{Name: socket, Net: "unixgram"})
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()

	raw, err := c.SyscallConn() // net.UnixConn cannot send descriptors on a connected datagram socket
	if err != nil {
		return err
	}

	var rights []byte
	if len(files) > 0 {
		rights = syscall.UnixRights(files...)
	}
	sent := raw.Control(func(fd uintptr) { err = syscall.Sendmsg(int(fd), []byte(state), rights, nil, 0) })
	return errors.Join(sent, err)
}

// isResponsive reports whether the registry at address responds to GET /v2/ within the given time. Any status code is
// accepted. A closed or reset connection is also accepted, because it means that the node is running but has reached
// its connection limit.
func isResponsive(ctx context.Context, address string, within time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()

	q, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/v2/", nil)
	if err != nil {
		return false
	}

	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	r, err := client.Do(q)
	if err != nil {
		return errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET)
	}
	_ = r.Body.Close()
	return true
}
