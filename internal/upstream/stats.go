package upstream

import (
	"slices"
	"sync/atomic"

	"golang.org/x/time/rate"
)

// Stats contains the cumulative counters and current health of one upstream.
type Stats struct {
	Bytes           int64 // read from response bodies
	Requests        int64 // HTTP requests, including retries and redirects
	Responses       int64 // HTTP responses with any status
	Failures        int64 // requests and body reads that failed with oci.ErrUnavailable
	Retries         int64 // including resumes
	Reread          int64 // bytes discarded because the upstream ignored a Range header
	TooManyRequests int64 // responses with status 429
	RateLimit       RateLimit
	Problem         string // description of recent request failures, or ""
	Cause           Cause  // cause of Problem
	Repeated        bool   // whether failures are recurring rather than isolated
	LoginProblem    string // why the farm's credentials are unusable, or ""
}

// A Cause classifies a problem so that an operator knows how to address it.
type Cause string

// Possible values of Cause. They are exposed by the admin API.
const (
	CauseUnknown     Cause = ""
	CauseConnection  Cause = "connection"  // this node cannot connect or gets no response
	CauseCertificate Cause = "certificate" // this node does not trust a certificate
	CauseAddress     Cause = "address"     // this node gets status 403 even for public resources
	CauseOutage      Cause = "outage"      // the upstream responds with errors
	CauseRateLimit   Cause = "rate_limit"
)

type counters struct {
	responses                                                      atomic.Int64
	bytes, requests, failures, retries, discarded, tooManyRequests atomic.Int64
}

// Stats returns the upstream's statistics, summed over all identities.
func (c *Client) Stats() Stats {
	n := c.counters
	s := Stats{
		Bytes:           n.bytes.Load(),
		Requests:        n.requests.Load(),
		Failures:        n.failures.Load(),
		Retries:         n.retries.Load(),
		Reread:          n.discarded.Load(),
		TooManyRequests: n.tooManyRequests.Load(),
		RateLimit:       c.lowestQuota(),
		Responses:       n.responses.Load(),
	}

	if _, sinceLast := c.health.canaryDenialAges(); sinceLast > problemLifetime { // omit login errors during an outage
		s.LoginProblem = c.loginProblem()
	}
	c.health.describe(&s)
	return s
}

// Received returns the total number of bytes downloaded. limited reports whether downloads are currently throttled by a
// configured rate limit or by 429 responses.
func (c *Client) Received() (bytes int64, limited bool) {
	isSpent := func(l *rate.Limiter) bool { return l.Tokens() <= 0 }
	return c.counters.bytes.Load(), c.LimitsDownloads() || slices.ContainsFunc(c.limits, isSpent)
}
