package upstream

import (
	"context"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/internal/support/recent"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

// moveCheckInterval is how often a moveWatcher looks up the names of the servers that it is connected to.
const moveCheckInterval = 45 * time.Second

// moveWatchTTL is how long a moveWatcher checks a server after the last request that included it.
const moveWatchTTL = time.Hour

// blobStorageKey marks the context of a blob request that the registry has redirected to another server. Such servers
// often change their addresses, and a former one cannot supply outdated content, because blobs are verified.
type blobStorageKey struct{}

// A moveWatcher detects that a connection leads to an address that its server's name no longer resolves to. Regular
// requests, such as those of a keep rule, would otherwise keep a node on a registry's former server indefinitely.
//
// It looks up the names in the background, so requests never wait for it, and only while it has connections to watch.
type moveWatcher struct {
	host  hostnet.Network
	moved func() // must retire all connections
	// included holds the servers to check, by dialTarget.address. See blobStorageKey.
	included *recent.Set[string]

	mu    sync.Mutex
	conns map[net.Conn]peer
	stop  context.CancelFunc // ends the checks; nil if there are no connections
}

// A peer is the other end of a connection.
type peer struct {
	server    string // see dialTarget.address
	name      string
	ip        netip.Addr
	isProxied bool
}

// watch adds a connection to server, which was dialled at address. Both are "host:port", and differ if there is a
// proxy. Call unwatch when the connection is closed.
func (w *moveWatcher) watch(ctx context.Context, conn net.Conn, server, address string) (unwatch func()) {
	isProxied := !strings.EqualFold(address, server)
	name, _, _ := net.SplitHostPort(address)
	remote, _ := netip.ParseAddrPort(conn.RemoteAddr().String())

	w.mu.Lock()
	defer w.mu.Unlock()

	if w.stop == nil {
		w.conns = map[net.Conn]peer{}
		ctx, w.stop = context.WithCancel(context.WithoutCancel(ctx))
		go w.run(ctx)
	}
	w.conns[conn] = peer{server, name, remote.Addr().Unmap().WithZone(""), isProxied}

	return func() { w.forget(conn) }
}

func (w *moveWatcher) forget(conns ...net.Conn) {
	w.mu.Lock()
	defer w.mu.Unlock()

	for _, conn := range conns {
		delete(w.conns, conn)
	}
	if len(w.conns) == 0 && w.stop != nil {
		w.stop()
		w.stop = nil
	}
}

func (w *moveWatcher) run(ctx context.Context) {
	for sleep.For(ctx, moveCheckInterval) == nil {
		w.mu.Lock()
		conns := maps.Clone(w.conns)
		w.mu.Unlock()

		if w.anyMayHaveMoved(ctx, conns) {
			w.moved()
			w.forget(slices.Collect(maps.Keys(conns))...) // a long download must not retire the new connections too
		}
	}
}

// anyMayHaveMoved reports whether a new connection could reach another server than one of conns does. A failed lookup
// does not count, because the existing connections are then the only ones that work.
func (w *moveWatcher) anyMayHaveMoved(ctx context.Context, conns map[net.Conn]peer) bool {
	ctx, cancel := context.WithTimeout(ctx, moveCheckInterval/3)
	defer cancel()

	addresses := map[string][]netip.Addr{}
	for _, p := range conns {
		if !w.included.Has(p.server) {
			continue
		}
		if p.isProxied { // only the proxy knows the server's address
			return true
		}

		current, isKnown := addresses[p.name]
		if !isKnown {
			current, _ = w.host.Resolve(ctx, p.name)
			addresses[p.name] = current
		}

		isPeer := func(ip netip.Addr) bool { return ip.WithZone("") == p.ip }
		if len(current) > 0 && !slices.ContainsFunc(current, isPeer) {
			return true
		}
	}
	return false
}
