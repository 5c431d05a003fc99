// Package hub implements a mock Docker Hub for tests: a token service, a registry and a CDN. It counts all requests and
// bytes (see Stats) and can inject faults (see Fault). Begin with Start, which creates a Hub from a Config.
//
// The Hub stores the content itself (Put methods, or a push over HTTP), or forwards requests to another registry
// (Config.Backend), such as the program in tools/distribution. Clients see the same features either way: Bearer tokens
// with scopes, private repositories, redirects of blobs to signed URLs that expire, rate-limit headers, and a
// rate-limited network link. Package images creates content.
//
// A Hub is safe for concurrent use.
package hub

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/opencontainers/go-digest"
)

// Hub is a running mock Docker Hub. Close stops it.
type Hub struct {
	cfg         Config
	endpoints   [endpointCount]*endpoint // elements may be equal, see Same
	admin       *http.Server
	backend     http.Handler
	memory      *memory // nil with Config.Backend
	proxy       *proxy  // nil without Config.Backend
	referrers   *referrers
	pulls       *pullLimit
	accounts    *accounts
	faults      faultSet
	stats       *counters
	downloads   atomic.Int64                // blob GETs in progress on the CDN
	networkLink atomic.Pointer[networkLink] // nil: unlimited
	key         []byte                      // signs tokens and redirects

	adminAddr net.Addr
	wg        sync.WaitGroup
	cancel    context.CancelFunc
	closeOnce sync.Once
}

// Start opens the listeners and serves requests until Close. It fails when cfg is invalid or an address is not
// available. Listeners in cfg are closed by Close, and also when Start fails.
func Start(cfg Config) (*Hub, error) {
	h := &Hub{
		cfg: cfg.withDefaults(), referrers: newReferrers(), accounts: newAccounts(cfg), stats: newCounters(),
		key: make([]byte, 32),
	}
	_, _ = rand.Read(h.key) // never fails
	if err := h.open(); err != nil {
		return nil, errors.Join(err, h.Close())
	}
	h.serve()
	return h, nil
}

func (h *Hub) open() error {
	if err := h.cfg.Validate(); err != nil {
		closeListeners(h.cfg)
		return err
	}
	h.pulls = newPullLimit(h.cfg.PullLimit, h.cfg.PullWindow)
	h.SetRate(h.cfg.Rate)
	if h.cfg.Backend == "" {
		h.memory = newMemory(h.cfg.Dir)
		h.backend = h.memory
	} else {
		h.proxy = newProxy(h.cfg.Backend)
		h.backend = h.proxy
	}
	return h.openEndpoints()
}

// closeListeners closes the listeners that the caller passed in cfg.
func closeListeners(cfg Config) {
	for _, ln := range []net.Listener{cfg.RegistryListener, cfg.AuthListener, cfg.CDNListener} {
		if ln != nil {
			_ = ln.Close()
		}
	}
}

func (h *Hub) openEndpoints() error {
	for i, want := range []struct {
		given   net.Listener
		address string
	}{
		{h.cfg.RegistryListener, h.cfg.Listen},
		{h.cfg.AuthListener, h.cfg.AuthListen},
		{h.cfg.CDNListener, h.cfg.CDNListen},
	} {
		name := endpointName(i)
		if want.given == nil && want.address == Same && name != registryEndpoint {
			h.endpoints[registryEndpoint].roles[name] = true
			h.endpoints[name] = h.endpoints[registryEndpoint]
			continue
		}
		e, err := h.newEndpoint(name, want.given, want.address)
		if err != nil {
			closeListeners(h.cfg)
			return err
		}
		h.endpoints[name] = e
	}
	return h.openAdmin()
}

// serve starts the servers. Requests use a separate base context because their lifetime is tied to the Hub, not to the
// caller.
func (h *Hub) serve() {
	ctx, cancel := context.WithCancel(context.Background())
	h.cancel = cancel
	for i, e := range h.endpoints {
		if e.name != endpointName(i) {
			continue
		}
		e.server.BaseContext = func(net.Listener) context.Context { return ctx }
		e.start(e.ln)
	}
}

// Close cancels all requests, closes the listeners and waits for all goroutines. It always returns nil.
func (h *Hub) Close() error {
	h.closeOnce.Do(func() {
		if h.cancel != nil {
			h.cancel()
		}
		for i, e := range h.endpoints {
			if e != nil && e.name == endpointName(i) {
				e.close()
			}
		}
		if h.admin != nil {
			_ = h.admin.Close()
		}
		h.wg.Wait()
		if h.proxy != nil {
			h.proxy.close()
		}
		if h.memory != nil {
			h.memory.close()
		}
	})
	return nil
}

// URL returns the registry's base URL without a trailing slash.
func (h *Hub) URL() string { return h.publicURL(registryEndpoint, nil) }

// Host returns the registry's host and port, as in image names.
func (h *Hub) Host() string {
	_, host, _ := strings.Cut(h.URL(), "://")
	return host
}

// TokenURL returns the URL of the token service, as in challenges.
func (h *Hub) TokenURL() string { return h.publicURL(authEndpoint, nil) + "/token" }

// CDNURL returns the base URL of the CDN, which redirects point to.
func (h *Hub) CDNURL() string { return h.publicURL(cdnEndpoint, nil) }

// publicURL returns the URL that clients use for an endpoint: the configured one, or the listener's address. r may be
// nil.
func (h *Hub) publicURL(name endpointName, r *http.Request) string {
	if set := [endpointCount]string{h.cfg.RegistryURL, h.cfg.AuthURL, h.cfg.CDNURL}[name]; set != "" {
		return strings.TrimSuffix(set, "/")
	}
	e := h.endpoints[name]
	addr := e.addr.String()
	if tcp, ok := e.addr.(*net.TCPAddr); ok && tcp.IP.IsUnspecified() {
		host := "127.0.0.1"
		if r != nil {
			host = hostname(r.Host)
		}
		addr = net.JoinHostPort(host, fmt.Sprint(tcp.Port))
	}
	return e.scheme() + "://" + addr
}

// hostname returns hostport without the port.
func hostname(hostport string) string {
	if host, _, err := net.SplitHostPort(hostport); err == nil {
		return host
	}
	return strings.Trim(hostport, "[]")
}

// Stats returns the counters since the start or the last Reset.
func (h *Hub) Stats() Stats { return h.stats.snapshot() }

// Reset sets all counters to zero, including those of the pull limit.
func (h *Hub) Reset() {
	h.stats.reset()
	h.pulls.reset()
}

// CloseConnections resets all open connections, so that clients must reconnect as they would after an idle period.
func (h *Hub) CloseConnections() {
	for _, e := range h.endpoints {
		e.resetAll()
	}
}

// SetRate limits the combined blob throughput. Zero means no limit.
func (h *Hub) SetRate(bytesPerSecond int64) {
	if bytesPerSecond <= 0 {
		h.networkLink.Store(nil)
		return
	}
	h.networkLink.Store(newNetworkLink(bytesPerSecond))
}

// errBackend is returned by the Put and Delete methods when another registry keeps the content.
var errBackend = errors.New("another registry keeps the content: push to that one")

// PutBlob stores a blob in a repository and returns its digest. It fails if Config.Backend is set.
func (h *Hub) PutBlob(repo string, data []byte) (digest.Digest, error) {
	if h.memory == nil {
		return "", errBackend
	}
	d := digest.FromBytes(data)
	h.memory.addRepoLink(repo, d, &blob{data: data, size: int64(len(data))})
	return d, nil
}

// PutBlobFile adds the file at path as a blob. The file must not change while the Hub runs. The digest is not verified,
// so a mismatch makes the Hub serve corrupt data. It fails if Config.Backend is set or d is malformed.
func (h *Hub) PutBlobFile(repo string, d digest.Digest, path string, size int64) error {
	if h.memory == nil {
		return errBackend
	}
	if err := d.Validate(); err != nil {
		return fmt.Errorf("put blob %q: %w", d, err)
	}
	h.memory.addRepoLink(repo, d, &blob{path: path, size: size})
	return nil
}

// PutManifest stores a manifest and returns its digest. reference is a tag to set, the manifest's digest, or "". It
// does not check that the blobs exist. It fails if Config.Backend is set or the digest does not match.
func (h *Hub) PutManifest(repo, reference, mediaType string, raw []byte) (digest.Digest, error) {
	if h.memory == nil {
		return "", errBackend
	}
	d, err := h.memory.putManifest(repo, reference, mediaType, raw)
	if err != nil {
		return "", err
	}
	h.referrers.record(repo, mediaType, d, raw)
	return d, nil
}

// DeleteTag removes a tag but keeps the manifest. It fails if Config.Backend is set.
func (h *Hub) DeleteTag(repo, tag string) error {
	if h.memory == nil {
		return errBackend
	}
	h.memory.deleteTag(repo, tag)
	return nil
}

// DeleteBlob removes a blob from a repository. It fails if Config.Backend is set.
func (h *Hub) DeleteBlob(repo string, d digest.Digest) error {
	if h.memory == nil {
		return errBackend
	}
	h.memory.unlink(repo, d)
	return nil
}
