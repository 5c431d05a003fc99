// Package hub implements a mock Docker Hub for tests: a token service, a registry and a CDN. It counts all requests and
// bytes (see Stats) and can inject faults (see Fault). Begin with Start, which creates a Hub from a Config.
//
// By default, a Hub stores content itself. Create images with package images, and add them with the Put methods or push
// them over HTTP. If Config.Backend is set, the Hub instead forwards requests to another registry, such as
// tools/distribution. Both modes support scoped Bearer tokens, private repositories, redirects to expiring signed URLs,
// rate-limit headers and bandwidth limits.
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
	endpoints   [endpointCount]*endpoint // services configured with Same share an endpoint
	admin       *http.Server
	backend     http.Handler
	memory      *memory // nil if Config.Backend is set
	proxy       *proxy  // nil unless Config.Backend is set
	referrers   *referrers
	pulls       *pullLimit
	accounts    *accounts
	faults      faultSet
	stats       *counters
	downloads   atomic.Int64                // blob GETs in progress on the CDN
	networkLink atomic.Pointer[networkLink] // nil if the rate is unlimited
	key         []byte                      // signs tokens and redirects

	adminAddr net.Addr
	wg        sync.WaitGroup
	cancel    context.CancelFunc
	closeOnce sync.Once
}

// Start creates a Hub that serves requests in the background until Close is called. It returns an error if cfg is
// invalid or an address is unavailable. Start takes ownership of any listeners in cfg and closes them if it fails.
func Start(cfg Config) (*Hub, error) {
	h := &Hub{
		cfg:       cfg.withDefaults(),
		referrers: newReferrers(),
		accounts:  newAccounts(cfg),
		stats:     newCounters(),
		key:       make([]byte, 32),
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

func closeListeners(cfg Config) {
	for _, ln := range []net.Listener{cfg.RegistryListener, cfg.AuthListener, cfg.CDNListener} {
		if ln != nil {
			_ = ln.Close()
		}
	}
}

func (h *Hub) openEndpoints() error {
	for i, spec := range []struct {
		listener net.Listener
		address  string
	}{
		{h.cfg.RegistryListener, h.cfg.Listen},
		{h.cfg.AuthListener, h.cfg.AuthListen},
		{h.cfg.CDNListener, h.cfg.CDNListen},
	} {
		name := endpointName(i)
		if spec.listener == nil && spec.address == Same && name != registryEndpoint {
			h.endpoints[registryEndpoint].roles[name] = true
			h.endpoints[name] = h.endpoints[registryEndpoint]
			continue
		}

		e, err := h.newEndpoint(name, spec.listener, spec.address)
		if err != nil {
			closeListeners(h.cfg)
			return err
		}
		h.endpoints[name] = e
	}

	return h.openAdmin()
}

// serve starts the HTTP servers. All request contexts derive from a base context that Close cancels.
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

// Host returns the registry's host and port, for use in image names.
func (h *Hub) Host() string {
	_, host, _ := strings.Cut(h.URL(), "://")
	return host
}

// TokenURL returns the token service URL that the registry advertises in authentication challenges.
func (h *Hub) TokenURL() string { return h.publicURL(authEndpoint, nil) + "/token" }

// CDNURL returns the base URL of the CDN that serves redirected requests.
func (h *Hub) CDNURL() string { return h.publicURL(cdnEndpoint, nil) }

// publicURL returns an endpoint's configured URL or, by default, a URL for its listener. A wildcard listen address is
// replaced with the host from r, or with 127.0.0.1 if r is nil.
func (h *Hub) publicURL(name endpointName, r *http.Request) string {
	if configured := [endpointCount]string{h.cfg.RegistryURL, h.cfg.AuthURL, h.cfg.CDNURL}[name]; configured != "" {
		return strings.TrimSuffix(configured, "/")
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

func hostname(hostport string) string {
	if host, _, err := net.SplitHostPort(hostport); err == nil {
		return host
	}
	return strings.Trim(hostport, "[]")
}

// Stats returns a snapshot of the counters accumulated since Start or the last Reset.
func (h *Hub) Stats() Stats { return h.stats.snapshot() }

// Reset clears the statistics and every client's pull count.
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

// errBackend is returned by the Put and Delete methods when Config.Backend is set.
var errBackend = errors.New("cannot modify content directly when Config.Backend is set: use the registry API instead")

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

// PutManifest stores a manifest and returns its digest. The reference argument may be a tag, the manifest's digest, or
// empty. The manifest's blobs do not have to exist. PutManifest fails if Config.Backend is set or if reference is a
// digest that does not match raw.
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
