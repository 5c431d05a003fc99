package hub

import (
	"fmt"
	"net/http"
	"sync"
	"time"
)

type pullCount struct {
	used    int
	expires time.Time
}

func newPullLimit(limit int, window time.Duration) *pullLimit {
	return &pullLimit{limit: limit, window: window, count: map[string]*pullCount{}}
}

func (p *pullLimit) reset() {
	p.mu.Lock()
	defer p.mu.Unlock()
	clear(p.count)
}

// pullLimit limits the number of manifest GETs per source (a user or an IP address). Each source has its own time
// window, which starts with its first manifest request.
type pullLimit struct {
	limit  int // 0 means unlimited
	window time.Duration

	mu    sync.Mutex
	count map[string]*pullCount
}

// take counts a GET request against the pull limit of source and returns the number of pulls remaining. Other methods
// are not counted. ok is false if the request would exceed the limit.
func (p *pullLimit) take(source, method string) (remaining int, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()

	now := time.Now()
	c := p.count[source]
	if c == nil || now.After(c.expires) {
		c = &pullCount{expires: now.Add(p.window)}
		p.count[source] = c
	}

	if method == http.MethodGet {
		if c.used >= p.limit {
			return 0, false
		}
		c.used++
	}
	return p.limit - c.used, true
}

// admit applies the pull limit to a request and sets the rate-limit headers. If the limit is exceeded, it writes a 429
// response and returns false.
func (p *pullLimit) admit(w http.ResponseWriter, r *http.Request, user, method string) bool {
	if p.limit == 0 {
		return true
	}

	source := user
	if source == "" {
		source = hostname(r.RemoteAddr)
	}
	remaining, ok := p.take(source, method)

	window := int(p.window / time.Second)
	w.Header().Set("Ratelimit-Limit", fmt.Sprintf("%d;w=%d", p.limit, window))
	w.Header().Set("Ratelimit-Remaining", fmt.Sprintf("%d;w=%d", remaining, window))
	w.Header().Set("Docker-Ratelimit-Source", source)
	if ok {
		return true
	}

	// Omit the Retry-After header, as Docker Hub does.
	writeError(w, http.StatusTooManyRequests, "TOOMANYREQUESTS",
		"You have reached your pull rate limit. You may increase the limit by authenticating and upgrading.")
	return false
}
