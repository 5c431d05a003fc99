package upstream

import (
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

// Requests counts HTTP requests by kind, including retries and redirects.
type Requests struct {
	Ping, Token, ManifestHead, Manifest, BlobHead, Blob, Tags, Referrers int64
}

// Total returns the sum of all kinds.
func (r Requests) Total() int64 {
	return r.Ping + r.Token + r.ManifestHead + r.Manifest + r.BlobHead + r.Blob + r.Tags + r.Referrers
}

// RateLimit is the pull limit that the upstream last sent.
type RateLimit struct {
	Limit, Remaining int64         // number of pulls; -1: not known
	Window           time.Duration // period that Limit applies to; 0: not known
	Source           string        // the IP address or account that the upstream counts
	At               time.Time     // time of the response; zero: none yet
}

// Stats contains one upstream's counters since New.
type Stats struct {
	Bytes           int64 // bytes read from response bodies
	Requests        Requests
	Failures        int64 // requests and bodies that ended with oci.ErrUnavailable
	Retries         int64 // requests repeated after a transient error
	Redirects       int64 // redirects followed
	Resumes         int64 // times that a Stream resumed
	Reread          int64 // unrequested bytes from an upstream without range support
	TooManyRequests int64 // responses with status 429
	RateLimit       RateLimit
	Open            bool // the registry's circuit breaker is open
}

type requestKind int

const (
	kindPing requestKind = iota
	kindToken
	kindManifestHead
	kindManifest
	kindBlobHead
	kindBlob
	kindTags
	kindReferrers
	requestKinds
)

type counters struct {
	requests                                                                 [requestKinds]atomic.Int64
	bytes, failures, retries, redirects, resumes, discarded, tooManyRequests atomic.Int64

	mu        sync.Mutex
	rateLimit RateLimit
}

// Stats returns the client's counters since its start, the state of the registry's circuit breaker, and the latest rate
// limit that the upstream has announced.
func (c *Client) Stats() Stats {
	n := c.counters
	s := Stats{
		Bytes: n.bytes.Load(), Failures: n.failures.Load(), Retries: n.retries.Load(), Redirects: n.redirects.Load(),
		Resumes: n.resumes.Load(), Reread: n.discarded.Load(), TooManyRequests: n.tooManyRequests.Load(), Open: c.breakerOf(c.base).isOpen(),
		Requests: Requests{
			Ping: n.requests[kindPing].Load(), Token: n.requests[kindToken].Load(),
			ManifestHead: n.requests[kindManifestHead].Load(), Manifest: n.requests[kindManifest].Load(),
			BlobHead: n.requests[kindBlobHead].Load(), Blob: n.requests[kindBlob].Load(),
			Tags: n.requests[kindTags].Load(), Referrers: n.requests[kindReferrers].Load(),
		},
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	s.RateLimit = n.rateLimit
	return s
}

// maxSourceBytes limits the length of RateLimit.Source. Docker Hub sends an IP address or a UUID.
const maxSourceBytes = 64

// setRateLimit stores the rate limit headers of a registry's response. It does nothing when there are none.
func (n *counters) setRateLimit(h http.Header) {
	limit, window, ok1 := parseRateLimit(h.Get("Ratelimit-Limit"))
	remaining, window2, ok2 := parseRateLimit(h.Get("Ratelimit-Remaining"))
	if !ok1 && !ok2 {
		return
	}
	if !ok1 {
		limit, window = -1, window2
	}
	if !ok2 {
		remaining = -1
	}
	source := h.Get("Docker-Ratelimit-Source")
	n.mu.Lock()
	defer n.mu.Unlock()
	n.rateLimit = RateLimit{limit, remaining, window, source[:min(len(source), maxSourceBytes)], time.Now()}
}
