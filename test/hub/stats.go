package hub

import (
	"maps"
	"net/http"
	"sync"
	"sync/atomic"
)

// ManifestStats counts the requests for one tag or manifest.
type ManifestStats struct {
	Gets  int64 `json:"gets"`
	Heads int64 `json:"heads"`
}

func newCounters() *counters {
	c := &counters{}
	c.reset()
	return c
}

func (c *counters) reset() {
	c.connections.Store(0)
	c.read.Store(0)
	c.blobBytes.Store(0)
	for i := range c.written {
		c.written[i].Store(0)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.s = Stats{Blobs: map[string]BlobStats{}, Manifests: map[string]ManifestStats{}, ByUser: map[string]UserStats{}}
	c.s.ByUserAgent = map[string]int64{}
}

func (c *counters) byUser(user string, f func(u *UserStats)) {
	c.change(func(s *Stats) {
		u := s.ByUser[user]
		f(&u)
		s.ByUser[user] = u
	})
}

func (c *counters) countManifestRequest(s *Stats, q request) {
	m := s.Manifests[q.reference()]
	switch q.method {
	case http.MethodGet:
		m.Gets++
		s.ManifestGets++
	case http.MethodHead:
		m.Heads++
		s.ManifestHeads++
	default:
		return
	}
	s.Manifests[q.reference()] = m
}

func (c *counters) snapshot() Stats {
	c.mu.Lock()
	defer c.mu.Unlock()

	s := c.s
	s.Blobs = make(map[string]BlobStats, len(c.s.Blobs))
	maps.Copy(s.Blobs, c.s.Blobs)
	s.Manifests = make(map[string]ManifestStats, len(c.s.Manifests))
	maps.Copy(s.Manifests, c.s.Manifests)
	s.ByUser = maps.Clone(c.s.ByUser)
	s.ByUserAgent = maps.Clone(c.s.ByUserAgent)

	s.Sockets = map[string]int64{}
	for i := range c.written {
		n := c.written[i].Load()
		s.Sockets[endpointName(i).String()] = n
		s.SocketBytes += n
	}

	s.SocketBytesRead = c.read.Load()
	s.Connections = c.connections.Load()
	s.BlobBytes = c.blobBytes.Load()
	return s
}

// Stats holds the counters accumulated since Start or the last Reset.
type Stats struct {
	// SocketBytes counts all bytes written to clients, including headers and TLS overhead. Admin API traffic is
	// excluded. Sockets breaks the total down by "registry", "auth" and "cdn".
	SocketBytes int64            `json:"socket_bytes"`
	Sockets     map[string]int64 `json:"sockets"`
	// SocketBytesRead counts all bytes read from clients.
	SocketBytesRead int64 `json:"socket_bytes_read"`
	// Connections is the number of connections accepted.
	Connections int64 `json:"connections"`
	// BlobBytes is the total number of blob bytes sent.
	BlobBytes int64 `json:"blob_bytes"`
	// Blobs is keyed by digest.
	Blobs map[string]BlobStats `json:"blobs"`
	// Manifests is keyed by reference, such as "library/app:1" or "library/app@sha256:…".
	Manifests map[string]ManifestStats `json:"manifests"`
	// ByUser is keyed by user name; "" stands for anonymous requests.
	ByUser map[string]UserStats `json:"by_user"`
	// ByUserAgent counts authorized requests by their User-Agent header. It excludes token requests, which an engine
	// sends itself even if it pulls a private image through a mirror.
	ByUserAgent map[string]int64 `json:"by_user_agent"`
	// ManifestGets is the number of manifest GETs. Unlike HEAD requests, they count towards the pull limit.
	ManifestGets  int64 `json:"manifest_gets"`
	ManifestHeads int64 `json:"manifest_heads"`
	Redirects     int64 `json:"redirects"`
	TokenRequests int64 `json:"token_requests"`
	Pings         int64 `json:"pings"`
	TagLists      int64 `json:"tag_lists"`
	Referrers     int64 `json:"referrers"`
	// Challenges is the number of 401 responses sent by the registry.
	Challenges int64 `json:"challenges"`
	// FailedLogins is the number of token requests with invalid credentials.
	FailedLogins int64 `json:"failed_logins"`
	// RateLimited is the number of requests rejected for exceeding Config.PullLimit or Config.MaxDownloads.
	RateLimited int64 `json:"rate_limited"`
	// Faulted is the number of requests and connections that a fault was applied to.
	Faulted int64 `json:"faulted"`
}

// BlobStats counts the requests for one blob, excluding redirects. Range requests are counted in both Gets and Ranges.
type BlobStats struct {
	Gets   int64 `json:"gets"`
	Heads  int64 `json:"heads"`
	Ranges int64 `json:"ranges"`
	Bytes  int64 `json:"bytes"`
}

// UserStats counts the requests of one user.
type UserStats struct {
	Requests int64 `json:"requests"` // authorized requests to the registry
	Tokens   int64 `json:"tokens"`   // token requests, including those with a wrong password
}

// counters holds the live values reported in Stats. Frequently updated values are atomic, and mu guards the rest.
type counters struct {
	connections atomic.Int64
	read        atomic.Int64
	written     [endpointCount]atomic.Int64
	blobBytes   atomic.Int64

	mu sync.Mutex
	s  Stats
}

// change calls f with c.mu held, so that f can update the non-atomic counters.
func (c *counters) change(f func(s *Stats)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f(&c.s)
}

func (c *counters) countRequest(q request, r *http.Request) {
	c.change(func(s *Stats) {
		if q.kind != Token {
			s.ByUserAgent[r.UserAgent()]++
		}

		switch q.kind {
		case Manifest:
			c.countManifestRequest(s, q)
		case Blob:
			b := s.Blobs[q.ref]
			switch {
			case q.method == http.MethodHead:
				b.Heads++
			case q.method == http.MethodGet:
				b.Gets++
				if r.Header.Get("Range") != "" {
					b.Ranges++
				}
			}
			s.Blobs[q.ref] = b
		case Redirect:
			s.Redirects++
		case Token:
			s.TokenRequests++
		case Ping:
			s.Pings++
		case Tags:
			s.TagLists++
		case Referrers:
			s.Referrers++
		}
	})
}

// blobWritten adds n to the bytes sent for a blob. A negative n corrects the count after a short write.
func (c *counters) blobWritten(digest string, n int64) {
	if n == 0 {
		return
	}
	c.blobBytes.Add(n)
	c.change(func(s *Stats) {
		b := s.Blobs[digest]
		b.Bytes += n
		s.Blobs[digest] = b
	})
}
